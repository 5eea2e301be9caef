"""The stage `first-run`: `make run` takes a newcomer from nothing to a cluster, on free ports.

These tests install the product without the tools for tests: once with the locked versions, as `make run` does,
and once with those of the image. Unlike `make test-all`, they need the package index.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name

from tests import readme_job
from tests.cluster.guides.reader import SQS_URL, STRICT_CURL, is_part_of, with_local_aws
from tests.cluster.support.make_run import DEMO_END, FRESH, LEADER, NODES, ROOT, curl, ports_in_a_row
from tests.cluster.support.pages import FENCED
from tests.cluster.support.processes import LIKE_MACOS
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import built, leave_out, run, tool
from tests.interpreters import PROMISED
from tests.lowest import LOCK, locked_versions

NOBODY = "65534"
INSTALL_SECONDS = 600
PINS = ROOT / "deploy/docker/requirements.txt"
MACS = ("aarch64-apple-darwin", "x86_64-apple-darwin")
README = (ROOT / "README.md").read_text()
OF_AWS = f"""
aws --endpoint-url {SQS_URL} sqs create-queue --queue-name inbox
aws --endpoint-url {SQS_URL} sqs send-message --queue-url inbox --message-body hello
aws --endpoint-url {SQS_URL} sqs receive-message --queue-url inbox
"""
"""The README says that SQS clients work with these nodes."""
ALL_HELP = """
import json, typer
from typer.testing import CliRunner
from falconq_cluster.cli.main import app

def helps(command, *words):
    done = CliRunner().invoke(app, [*words, "--help"], catch_exceptions=False)
    yield " ".join(words), (done.exit_code, done.stdout)
    for name in getattr(command, "commands", ()):
        yield from helps(command.get_command(None, name), *words, name)

print(json.dumps(dict(helps(typer.main.get_command(app)))))
"""
"""Prints every command's help in one process, which is a hundred times faster than one for each."""


@pytest.fixture
def home() -> Iterator[Path]:
    """A fresh copy that anybody may use; pytest's own folders are closed to other users."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file in ("Makefile", "pyproject.toml", LOCK.name, "README.md", "LICENSE"):
            shutil.copy(ROOT / file, folder)
        shutil.copytree(
            ROOT / "falconq_cluster", folder / "falconq_cluster", ignore=shutil.ignore_patterns("__pycache__")
        )
        hand_over(folder)
        usable = "import ensurepip, sys; sys.exit(sys.version_info[:2] != (3, 14))"
        if subprocess.run(as_newcomer(folder, "python3.14", "-c", usable), check=False).returncode:
            leave_out("the system has no Python 3.14 with venv")
        yield folder


def hand_over(home: Path) -> None:
    if os.geteuid() == 0:
        run("chown", "-R", "--no-dereference", NOBODY, home)


def as_newcomer(home: Path, *command: str) -> list[str]:
    """Without root, without caches, and with the programs of the system alone."""
    user = ["setpriv", "--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"] if os.geteuid() == 0 else []
    return [*user, "env", f"--chdir={home}", f"HOME={home}", "PATH=/usr/local/bin:/usr/bin:/bin", *command]


def output_of(home: Path, *words: str) -> str:
    return subprocess.check_output(as_newcomer(home, *words), text=True, timeout=INSTALL_SECONDS, env=FRESH)


@contextmanager
def until_ctrl_c(home: Path, output: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    with output.open("wb") as file, readme_job.until_ctrl_c(as_newcomer(home, *words), home, file, FRESH) as process:
        yield process


def wait_for_text(process: subprocess.Popen[bytes], output: Path, text: str, timeout: float = DEADLINE_SECONDS) -> None:
    wait_for(f"it prints {text!r}", lambda: process.poll() is not None or text in output.read_text(), timeout=timeout)
    assert process.poll() is None, output.read_text()


@contextmanager
def make_run(home: Path, *variables: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Yields the process and the first of its ports, which are those for HTTP, Raft and SQS in this order."""
    output, port = home / "up.log", ports_in_a_row(3 * NODES)
    ports = f"ARGS=--http-port {port} --raft-port {port + NODES} --sqs-port {port + 2 * NODES}"
    with until_ctrl_c(home, output, "make", "run", ports, *variables) as up:
        wait_for_text(up, output, DEMO_END, INSTALL_SECONDS)
        yield up, port
    assert "All nodes have stopped" in output.read_text()


def follow_readme(home: Path, port: int) -> None:
    """Runs the README's commands word for word, but for the ports."""
    text = re.sub(r"localhost:808(\d)", lambda found: f"localhost:{port + int(found[1]) - 1}", README)
    *_, program, of_curl, _ = (block for _, block in FENCED.findall(text))
    work, publish = re.findall(r"^ {4}((?:FALCONQ_URL=\S+ )?\.venv/bin/falconq .*)", text, re.MULTILINE)
    (home / "builder.py").write_text(program)
    printed = output_of(home, ".venv/bin/python", "builder.py").strip()
    assert f"`.venv/bin/python builder.py` prints `{printed}`" in text
    with until_ctrl_c(home, home / "worker.log", "env", *work.split()):
        result = output_of(home, "bash", "-ec", f"{publish} --url http://localhost:{port}")
    assert f"prints the job's result, `{result.strip()}`" in text
    assert '"status":"message committed"' in output_of(home, "bash", "-ec", STRICT_CURL + of_curl)
    aws = with_local_aws(OF_AWS, f"http://127.0.0.1:{port + 2 * NODES}")
    assert '"Body": "hello"' in output_of(home, "bash", "-ec", aws)


def follow_broker(home: Path, port: int, kill_leader: Callable[[], object]) -> None:
    """Runs the README's first commands, and kills the leader where it says so."""
    text = re.sub(r"localhost:808(\d)", lambda found: f"localhost:{port + int(found[1]) - 1}", README)
    publish, of_billing, shown, of_audit, shown_later, *_ = (block for _, block in FENCED.findall(text))
    output_of(home, "bash", "-ec", STRICT_CURL + publish)
    assert is_part_of(json.loads(shown), json.loads(output_of(home, "bash", "-ec", of_billing)))
    kill_leader()
    assert is_part_of(json.loads(shown_later), json.loads(output_of(home, "bash", "-ec", of_audit)))


def check_help(home: Path) -> None:
    helps = json.loads(output_of(home, ".venv/bin/python", "-I", "-c", ALL_HELP))
    assert {"", "publish", "token create", "serve"} <= helps.keys()
    assert {name: text for name, (code, text) in helps.items() if code or "Usage: " not in text} == {}
    assert "--heartbeat-ms" in output_of(home, ".venv/bin/falconq", "serve", "--help-all")


def installed(home: Path) -> dict[str, str]:
    listed = run(tool("uv"), "pip", "list", "--quiet", "--format", "json", "--python", home / ".venv")
    return {canonicalize_name(package["name"]): package["version"] for package in json.loads(listed)}


def test_a_newcomer_gets_from_nothing_to_a_message_that_survives_the_leader_and_installs_no_tools(home: Path) -> None:
    output = home / "up.log"
    *_, publish = re.findall(r"^curl .*", README, re.MULTILINE)
    replay = "curl 'localhost:8081/v1/topics/deploys/messages?consistency=linearizable'"
    with make_run(home) as (up, port):
        follow_readme(home, port)
        leader = LEADER.search(output.read_text())
        follow_broker(home, port, lambda: run(*as_newcomer(home, "kill", "-9", leader["pid"])))
        other = str(port + (leader["port"] == str(port)))
        curl(publish.replace("8081", other).replace("17}", "19}") + " --retry 9")
        wait_for_text(up, output, "was started again")
        replayed = curl(replay.replace("8081", leader["port"]) + " --retry 9 --retry-connrefused")
        assert {each["message"]["build"] for each in json.loads(replayed)["messages"]} == {17, 19}
    check_help(home)
    assert "  aiohttp" in output.read_text().splitlines(), "the installation shows no progress"
    versions = installed(home)
    packages = versions.keys()
    unlocked = {name for name in packages if versions[name] != locked_versions().get(name)}
    assert unlocked == {"falconq-cluster", "pip"}
    assert {"falconq-cluster", "pysyncobj"} <= packages
    assert not packages & {"pytest", "mypy", "ruff", "hypothesis", "schemathesis", "playwright"}
    assert output_of(home, "make", "--dry-run", "run").split()[:3] == [".venv/bin/falconq", "dev", "up"]
    words = "bench publish --dev --duration 1 --json"
    measured = json.loads(output_of(home, ".venv/bin/falconq", *words.split()))
    assert (measured["operations"][0]["requests"] > 0, measured["errors"]) == (True, {})


def install_versions_of_the_image(home: Path, scratch: Path) -> None:
    wheel, _ = built(scratch)
    output_of(home, "python3.14", "-m", "venv", "--without-pip", ".venv")
    # The files are copied, because handing over a link would change the owner of the file in uv's cache.
    install = (tool("uv"), "pip", "install", "--quiet", "--no-deps", "--link-mode=copy", "--python", home / ".venv")
    run(*install, "--require-hashes", "--requirement", PINS, timeout=INSTALL_SECONDS)
    run(*install, wheel)
    for stamp in ("bin/pip3", ".build", ".runtime"):
        (home / ".venv" / stamp).touch()
    hand_over(home)


def test_the_readme_works_without_what_only_linux_has(home: Path, tmp_path: Path) -> None:
    install_versions_of_the_image(home, tmp_path)
    [packages] = home.glob(".venv/lib/*/site-packages")
    shutil.copy(LIKE_MACOS / "sitecustomize.py", packages / "like_macos.py")
    (packages / "like_macos.pth").write_text("import like_macos\n")
    with make_run(home) as (_, port):
        follow_readme(home, port)
    assert "system_for_development" in next(home.glob("falconq-data/**/n1.log")).read_text()


def test_the_readme_and_all_help_work_with_the_versions_of_the_image(home: Path, tmp_path: Path) -> None:
    install_versions_of_the_image(home, tmp_path)
    check_help(home)
    with make_run(home) as (_, port):
        follow_readme(home, port)
    assert f"\ntyper=={installed(home)['typer']} " in PINS.read_text()


@pytest.mark.parametrize("machine", ["x86_64-manylinux_2_34", "aarch64-manylinux_2_34", *MACS])
@pytest.mark.parametrize("python", PROMISED)
def test_the_lock_file_needs_no_compiler(python: str, machine: str, tmp_path: Path) -> None:
    """The Linux is that of Debian 12 and Ubuntu 22.04. PySyncObj has no wheel, and nothing to compile."""
    platform = "--python-version", python, "--python-platform", machine
    wheels = "--only-binary", ":all:", "--no-binary", "pysyncobj"
    # A Mac needs only the product, since the tests run on Linux.
    wanted = "--constraint", LOCK, "--requirements", ROOT / "pyproject.toml" if machine in MACS else LOCK
    run(tool("uv"), "pip", "install", "--dry-run", "--target", tmp_path, *platform, *wheels, *wanted)
