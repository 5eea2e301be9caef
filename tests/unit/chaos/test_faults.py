"""Local faults have the strength that Chaos Mesh gives to the same file."""

import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.cluster.pods import Pod
from chaos.experiment import load
from chaos.faults.faults import Injector, NotInForceError, bytes_per_second

MESH = Path(__file__).parents[3] / "chaos" / "mesh"


@pytest.mark.parametrize(
    ("name", "expected"),
    [("pod-kill", signal.SIGTERM), ("pod-failure", signal.SIGTERM), ("container-kill", signal.SIGKILL)],
)
def test_a_kill_sends_the_signal_that_kubernetes_sends(name, expected, tmp_path):
    sandbox = SimpleNamespace(addresses={"n1": "127.0.0.1"}, directory=tmp_path)
    pod = Pod("n1", sandbox, "", [], {})
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"]) as pod.process:
        (fault,) = load(MESH / f"{name}.yaml").steps
        Injector(sandbox, {"n1": pod}, 1).begin(fault)
    assert pod.process.returncode == -expected


@pytest.mark.parametrize("rate", ["1mbit", "1000kbit", "125kbps", "0.125Mbps", "125000bps"])
def test_bit_counts_bits_and_bps_counts_bytes(rate):
    assert bytes_per_second(rate) == 125_000


def test_a_rate_without_a_unit_is_refused():
    with pytest.raises(ValueError, match="not a rate"):
        bytes_per_second("100")


def test_a_partition_that_has_dropped_no_packet_does_not_count():
    addresses = {"n1": "10.77.0.1", "n2": "10.77.0.2"}
    listed = "".join(f" 0 0 DROP all -- * * 0.0.0.0/0 {address}\n" for address in addresses.values())
    injector = Injector(SimpleNamespace(addresses=addresses, inside=lambda *_: listed), dict.fromkeys(addresses), 1)
    injector.leader = "n1"
    _, end = injector.begin(*load(MESH / "partition-leader.yaml").steps)
    with pytest.raises(NotInForceError):
        end()
