"""The production installation with systemd, on loopback addresses, and an operator who runs the pages' commands.

Each machine is a folder with an address of its own. The commands run as written, except for addresses and absolute
paths. `ssh`, `systemctl` and `pip` are stand-ins, and files keep their owner.
"""

import os
import re
import shutil
import subprocess
import sys
import textwrap
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from falconq_cluster.client import Client
from falconq_cluster.server.machine.versions import FIRST_VERSION
from tests.cluster.support.pages import DOCS, put_program
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ROOT = DOCS.parent
INDENTED = re.compile(r"(?:^ {4}.*\n(?:\n+(?= {4}))?)+", re.MULTILINE)
ABSOLUTE = re.compile(r"(?<![\w.-])/(?:etc|opt|var/lib)/falconq")


def blocks(page, words):
    """Returns the page's indented blocks that have these words."""
    return [textwrap.dedent(each) for each in INDENTED.findall(page) if words in each]


def block(page, words):
    (found,) = blocks(page, words)
    return found


def page(name, heading=""):
    """Returns a page for operators, from this heading on."""
    text = (DOCS / "operate" / name).read_text()
    return text[text.index(heading) :]


class Systemctl(BaseHTTPRequestHandler):
    """Takes `/NUMBER/VERB` from the stand-in, so that the nodes are children of the test."""

    def do_GET(self):
        _, number, verb = self.path.split("/")
        machine = self.server.machines[int(number) - 1]
        code = machine.stop() if verb in ("stop", "restart") else 0
        if verb != "stop":
            machine.start()
        self.send_response(500 if code else 200)
        self.end_headers()

    def log_message(self, *_):
        pass


class Machine:
    def __init__(self, installation, number):
        self.installation, self.number, self.process = installation, number, None
        self.root = installation.folder / f"machine-{number}"
        self.url = f"https://127.0.0.{number}:{installation.http_port}"
        self.data = self.root / "var/lib/falconq/data"
        source = self.root / "installed"
        command = f'PYTHONPATH=$(cat {source}) exec {sys.executable} -P -m falconq_cluster "$@"'
        put_program(self.root / "opt/falconq/bin/falconq", f"#!/bin/sh\n{command}\n")
        source.write_text(str(ROOT))

    def localize(self, text):
        text = self.installation.localize(text).replace("0.0.0.0:", f"127.0.0.{self.number}:")
        return ABSOLUTE.sub(lambda found: f"{self.root}{found[0]}", text)

    def run(self, commands):
        return self.installation.shell(self.localize(commands), self.root, MACHINE=str(self.number))

    def start(self):
        """Starts the shipped unit's command with the unit's variables."""
        unit = dict(
            re.findall(r"(?m)^(\w+)=(.*)$", self.localize((ROOT / "deploy/systemd/falconq.service").read_text()))
        )
        lines = [unit["Environment"], *Path(unit["EnvironmentFile"]).read_text().splitlines()]
        with (self.root / "log").open("ab") as log:
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *unit["ExecStart"].split()],
                env=dict(line.split("=", 1) for line in lines) | {"PATH": os.environ["PATH"]},
                stdout=log,
                stderr=log,
            )

    def stop(self):
        """Returns the exit code, or 0 if the node was not running."""
        if self.process is None:
            return 0
        self.process.terminate()
        code, self.process = self.process.wait(DEADLINE_SECONDS), None
        return code

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


class Installation:
    def __init__(self, folder, systemctl_port):
        self.folder, self.files = folder, folder / "falconq-production"
        self.http_port, self.raft_port = free_ports(2)
        self.all_machines = [Machine(self, number) for number in (1, 2, 3)]
        self.machines = []
        """The machines that are members."""
        # What arrives at a machine gets that machine's paths and address.
        ssh = f"""root={folder}/machine-${{1##*.}}
            sh -c "$(printf %s "$2" | sed "s|/etc/falconq|$root&|")"
            sed -i "s|/etc/falconq|$root&|; s|0\\.0\\.0\\.0:|${{1#*@}}:|" $root/etc/falconq/falconq.*"""
        systemctl = f"exec curl -sSf http://127.0.0.1:{systemctl_port}/$MACHINE/$1"
        # A new environment gets a `pip`, which installs this source's command beside itself.
        new = folder / "new-release"
        put_program(new / "falconq", f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} -P -m falconq_cluster "$@"\n')
        put_program(new / "pip", f'#!/bin/sh\ncp {new}/falconq "$(dirname "$0")"\n')
        python = f'test "$1 $2" = "-m venv"; mkdir -p "$3/bin"; cp {new}/pip "$3/bin"'
        scripts = {"ssh": ssh, "systemctl": systemctl, "python3.14": python, "chgrp": "", "chown": ""}
        for name, script in scripts.items():
            put_program(folder / "bin" / name, f"#!/bin/sh -e\n{script}\n")
        # The installed script names this source's entry point, which the release on the PYTHONPATH may lack.
        put_program(folder / "bin/falconq", f'#!/bin/sh\nexec {sys.executable} -P -m falconq_cluster "$@"\n')

    def localize(self, text):
        text = text.replace("10.0.0.", "127.0.0.")
        return text.replace(":8080", f":{self.http_port}").replace(":7000", f":{self.raft_port}")

    def shell(self, commands, folder, **variables):
        path = f"{self.folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-ec", commands],
            cwd=folder,
            env={"PATH": path, "HOME": str(self.folder), "PYTHONPATH": str(ROOT), **variables},
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def run(self, commands):
        """Runs commands on the operator's own machine, with the variables of the page about production."""
        exports = self.localize(block(page("production.md"), "export FALCONQ_URL"))
        for absent in self.all_machines[len(self.machines) :]:
            exports = exports.replace(f",{absent.url}", "")
        return self.shell(exports + self.localize(commands), self.files)

    def client(self, token_file):
        urls, ca_file = [machine.url for machine in self.machines], str(self.files / "certs/ca.crt")
        return Client(urls, token=self.files / token_file, ca_file=ca_file, timeout_s=DEADLINE_SECONDS)

    def set_peers(self, line):
        file = self.files / "falconq.toml"
        file.write_text(re.sub(r"(?m)^peers = .*\n", self.localize(line), file.read_text()))

    def install(self, count, source=ROOT):
        """Follows the page about production. The nodes and `tokens.sh` are of the release in `source`."""
        production = page("production.md")
        self.shell(block(production, "cp -R"), ROOT)
        settings = self.files / "falconq.toml"
        settings.write_text(self.localize(settings.read_text()))
        if count == 1:
            self.set_peers(blocks(page("one-node.md"), "peers")[0])
        self.machines = self.all_machines[:count]
        self.run(block(production, "certs init") + block(production, "./configure.sh"))
        for machine in self.machines:
            (machine.root / "installed").write_text(str(source))
            machine.run(block(production, "systemctl enable"))
        with self.client("admin-token") as admin:
            wait_for("the cluster has formed", lambda: (admin.cluster().cluster_version or 0) > FIRST_VERSION)
        self.wait_until_ready()
        self.declare_tokens(source)

    def declare_tokens(self, source=ROOT):
        """Runs the page's commands for tokens and topics, with the script and `falconq` of the release in `source`."""
        shutil.copy(source / "deploy/production/tokens.sh", self.files)
        self.run(f"export PYTHONPATH={source}\n" + block(page("production.md"), "./tokens.sh"))

    def get(self, machine, path):
        """Requests the path with the token `metrics`, if it exists yet, until the node responds with success."""
        token = '-H "Authorization: Bearer $(cat metrics.token)"' if (self.files / "metrics.token").exists() else ""
        retries = f"--retry {DEADLINE_SECONDS:.0f} --retry-delay 1 --retry-all-errors"
        return self.run(f"curl -sSf --cacert certs/ca.crt {token} {retries} {machine.url}{path}")

    def wait_until_ready(self):
        for machine in self.machines:
            self.get(machine, "/readyz")


@contextmanager
def installation_in(folder):
    with HTTPServer(("127.0.0.1", 0), Systemctl) as server:
        installation = Installation(folder, server.server_port)
        server.machines = installation.all_machines
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield installation
        finally:
            for machine in installation.all_machines:
                machine.kill()
                if (log := machine.root / "log").exists():
                    print(log.read_text()[-3000:])
                shutil.rmtree(machine.root / "var", ignore_errors=True)
            server.shutdown()
            thread.join()
