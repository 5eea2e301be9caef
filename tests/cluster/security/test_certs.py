"""The example of docs/operate/security.md makes a cluster with TLS everywhere, word for word but for its ports."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.cluster.support.processes import free_ports, node_environment

ROOT = Path(__file__).parents[3]
COMMAND = 'falconq() { "$PYTHON" -m falconq_cluster "$@"; }\n'
SECONDS = 240


def example() -> str:
    """The indented lines from `certs init` to the end of their section, with free ports."""
    text = (ROOT / "docs/operate/security.md").read_text()
    text = text[text.index("    falconq certs init") :]
    lines = text[: text.index("\nOn machines of their own")].splitlines()
    text = "\n".join(line.removeprefix("    ") for line in lines)
    ports = free_ports(6)
    http, raft = ports[:3], ports[3:]
    text = text.replace("127.0.0.1:808$n", "127.0.0.1:${HTTP[$n]}")
    for number, (http_port, raft_port) in enumerate(zip(http, raft, strict=True), start=1):
        text = text.replace(f"localhost:808{number}", f"localhost:{http_port}")
        text = text.replace(f"127.0.0.1:700{number}", f"127.0.0.1:{raft_port}")
    return f"HTTP=(0 {' '.join(map(str, http))})\n{text}"


def test_the_example_of_three_nodes_with_certificates_of_their_own_works(tmp_path: Path) -> None:
    script = re.sub(r"^falconq publish .*", r"\g<0> --timeout 180", example(), flags=re.MULTILINE)
    environment = node_environment({}) | {"PYTHON": sys.executable, "PYTHONPATH": str(ROOT)}
    del environment["FALCONQ_CLUSTER_SECRET"]
    with (tmp_path / "log").open("w+b") as log:
        shell = subprocess.Popen(
            ["bash", "-ec", COMMAND + script],
            cwd=tmp_path,
            env=environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            code = shell.wait(SECONDS)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)  # The nodes of the example.
        said = (tmp_path / "log").read_text()
    assert code == 0, said
    assert "signed by CN=FalconQ authority" in said
