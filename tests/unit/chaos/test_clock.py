"""The wall clock of a process is off by what the control file says, at once; its other clocks are right."""

import os
import struct
import subprocess
import sys
import time
from pathlib import Path

import pytest

from chaos.cluster.pods import CLOCK_POSITION, build_shim

SHOW = """
import datetime, sys, time
for _ in sys.stdin:
    print(time.time(), datetime.datetime.now().timestamp(), time.monotonic(), flush=True)
"""


@pytest.mark.needs("gcc")
def test_only_the_wall_clock_is_off_and_at_once(tmp_path: Path) -> None:
    control = tmp_path / "control"
    control.write_bytes(bytes(64))
    environment = os.environ | {"LD_PRELOAD": str(build_shim(tmp_path, "clock")), "DISK_SHIM_CONTROL": str(control)}
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", SHOW], stdin=pipe, stdout=pipe, env=environment, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for seconds in (0, 3600, -3600, 0):
            with control.open("r+b") as file:
                file.seek(CLOCK_POSITION)
                file.write(struct.pack("<q", seconds * 10**9))
            begin = time.monotonic()
            process.stdin.write("\n")
            process.stdin.flush()
            wall, today, monotonic = (float(word) for word in process.stdout.readline().split())
            for shown in (wall, today):
                assert seconds - 60 < shown - time.time() < seconds + 60
            assert begin <= monotonic <= time.monotonic()
