"""A real nginx in front of nodes, on a free loopback port. It needs no privileges and writes only to its own folder."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.support.processes import STOP_SECONDS, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.deploy.tools import leave_out, need

PLAIN = "location / { proxy_pass http://falconq; }"

CONFIGURATION = """
daemon off;
master_process off;
{user}
pid nginx.pid;
events {{ worker_connections 1024; }}
http {{
    access_log access.log;
    {temporary_paths}
    {upstream}
    {http}
    server {{
        listen 127.0.0.1:{port};
        {locations}
    }}
}}
"""


@contextmanager
def nginx(directory: Path, upstreams: Iterable[str], locations: str = PLAIN, *, http: str = "") -> Iterator[str]:
    """Runs nginx and yields its URL.

    `upstreams` are the nodes' URLs, which `locations` reaches as `http://falconq`. `locations` is the body of the
    `server` block, and `http` is added to the `http` block. The logs are in a new folder below `directory`.
    """
    program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if program is None:
        leave_out("nginx is not installed")
    need("setpriv")
    directory.mkdir(parents=True, exist_ok=True)
    home = Path(tempfile.mkdtemp(prefix="nginx-", dir=directory))
    (port,) = free_ports(1)
    servers = " ".join(f"server {url.removeprefix('http://')};" for url in upstreams)
    kinds = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
    (home / "nginx.conf").write_text(
        CONFIGURATION.format(
            user="user root;" if os.geteuid() == 0 else "",
            temporary_paths=" ".join(f"{kind}_temp_path {kind};" for kind in kinds),
            upstream=f"upstream falconq {{ {servers} }}" if servers else "",
            http=http,
            port=port,
            locations=locations,
        )
    )
    log = home / "error.log"
    command = ["setpriv", "--pdeathsig", "KILL", program, "-p", f"{home}/", "-c", "nginx.conf", "-e", "stderr"]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not _is_listening(port):
            assert process.poll() is None, f"nginx did not start:\n{log.read_text()}"
            assert time.monotonic() < deadline, f"nginx does not listen:\n{log.read_text()}"
            time.sleep(0.01)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait(STOP_SECONDS)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
