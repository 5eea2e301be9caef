"""The way to a response stays short. Its length is counted in bytecodes, which the machine's load does not change.

`python -m bench.cost.response_counts NODES --functions` shows where a count comes from.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PYTHON = (3, 14)
"""The figures are those of this version. Another one compiles the same source to other bytecodes."""
TOLERANCE = 0.03
RECORDED = {
    1: {
        "from a lone publish to its response": 11_600,
        "from a publish to the waiting pull's response": 26_400,
        "from a result to its response": 14_700,
        "a plain publish, in all": 10_950,
        "a job on an idle queue, in all until it is removed": 45_150,
    },
    3: {
        "from a lone publish to its response": 22_450,
        "from a publish to the waiting pull's response": 39_200,
        "from a result to its response": 27_300,
        "a plain publish, in all": 27_850,
        "a job on an idle queue, in all until it is removed": 119_450,
    },
}
"""By the number of nodes. A change that moves a count beyond the tolerance records it here, and says why."""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != PYTHON or sys.platform != "linux", reason="counted on another Python")
@pytest.mark.parametrize("node_count", RECORDED)
def test_a_lone_publish_and_an_idle_job_take_the_recorded_bytecodes(node_count: int) -> None:
    command = [sys.executable, "-m", "bench.cost.response_counts", str(node_count)]
    done = subprocess.run(command, cwd=ROOT, env={"PYTHONHASHSEED": "0"}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == pytest.approx(RECORDED[node_count], rel=TOLERANCE)
