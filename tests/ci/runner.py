"""Runs steps side by side as far as the slots allow, shows their output one after the other, and times them."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.ci.plan import environment_of
from tests.ci.stages import SLOTS, Stage

PASSED, FAILED, STOPPED, LEFT_OUT = "passed", "FAILED", "stopped", "left out"
POLL_SECONDS = 0.05
STOP_SECONDS = 90.0
"""A step has this long to clean up after an interrupt, before it is killed."""


@dataclass(slots=True)
class Run:
    """One step within a run."""

    step: Stage
    log: Path
    verdict: str = ""
    """It is empty until the step has ended."""
    reason: str = ""
    process: subprocess.Popen[bytes] | None = None
    started_at: float = 0.0
    wall_seconds: float = 0.0
    cpu_seconds: float = 0.0
    """This includes each descendant that its parent has waited for."""
    shown_bytes: int | None = None
    """It is None until the step's heading is shown."""

    def send(self, number: signal.Signals) -> None:
        assert self.process
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, number)


class Runner:
    """Runs steps once. After a failure it stops, unless it `keeps_going` with the steps that don't need that one."""

    def __init__(self, steps: Sequence[Stage], root: Path, *, seed: int, keeps_going: bool) -> None:
        self.runs = {step.name: Run(step, root / f"build/ci/{step.name}.log") for step in steps}
        self._root, self._keeps_going = root, keeps_going
        self._seed = seed
        self._unshown: list[Run] = []
        self._stop_reason = ""
        self._kill_at = float("inf")

    @property
    def has_passed(self) -> bool:
        return not self._stop_reason and all(run.verdict != FAILED for run in self.runs.values())

    def run(self) -> None:
        try:
            while not all(run.verdict for run in self.runs.values()):
                self._start_what_fits()
                time.sleep(POLL_SECONDS)
                for run in self._running():
                    self._poll(run)
                self._show_output()
        finally:
            for run in self._running():  # There are none, unless this program has failed, as on a closed pipe.
                run.send(signal.SIGINT)

    def stop(self, reason: str) -> None:
        """Starts no further step, and has the running ones interrupted. A signal handler may call this."""
        self._stop_reason = self._stop_reason or reason
        self._kill_at = min(self._kill_at, time.monotonic() + STOP_SECONDS)

    def _running(self) -> list[Run]:
        return [run for run in self.runs.values() if run.process and not run.verdict]

    def _start_what_fits(self) -> None:
        """Steps start in their order. Only those in the background may overtake one that waits."""
        is_blocked = False
        for run in self.runs.values():
            if run.process or run.verdict:
                continue
            earlier = [self.runs[name] for name in run.step.after if name in self.runs]
            missing = [each for each in earlier if each.step.is_setup and each.verdict not in ("", PASSED)]
            if self._stop_reason or missing:
                run.verdict, run.reason = LEFT_OUT, self._stop_reason or f"it needs {missing[0].step.name}"
                continue
            room = 0 if is_blocked else SLOTS - sum(each.step.slots for each in self._running())
            if run.step.slots <= room and all(each.verdict for each in earlier):
                self._start(run)
            elif run.step.slots:
                is_blocked = True

    def _start(self, run: Run) -> None:
        step, root = run.step, self._root
        variables = environment_of(step, root) | {"SEED": str(self._seed), "MAXFAIL": "0" if self._keeps_going else "1"}
        if step.precondition:
            checked = subprocess.run(
                step.precondition, shell=True, cwd=root, env=variables, capture_output=True, text=True, check=False
            )
            if checked.returncode:
                run.reason = f"this machine can't run it: {checked.stderr.strip()}"
                self._conclude(run, FAILED)
                return
        run.started_at = time.monotonic()
        run.log.parent.mkdir(parents=True, exist_ok=True)
        with run.log.open("wb") as log:
            # Each step has a process group, but no session: Linux shares CPU time equally among sessions, whatever
            # the priorities of their processes are.
            run.process = subprocess.Popen(
                ["bash", "-c", step.shell_command],
                cwd=root,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        if step.slots:
            self._unshown.append(run)

    def _poll(self, run: Run) -> None:
        assert run.process
        pid, status, usage = os.wait4(run.process.pid, os.WNOHANG)
        if not pid:
            # An installation may finish, because an interrupted dpkg would need a repair by hand.
            if self._stop_reason and not run.reason and run.step.name not in ("prerequisites", "packages"):
                run.reason = self._stop_reason
                run.send(signal.SIGINT)
            elif run.reason and time.monotonic() > self._kill_at:
                run.send(signal.SIGKILL)
            return
        code = run.process.returncode = os.waitstatus_to_exitcode(status)
        run.wall_seconds, run.cpu_seconds = time.monotonic() - run.started_at, usage.ru_utime + usage.ru_stime
        if run.reason:
            run.send(signal.SIGKILL)  # Some of its children may have ignored the interrupt.
            run.verdict = STOPPED
            return
        if not run.step.slots:
            self._unshown.append(run)
        if code:
            run.reason = f"exit code {code}; see {run.log.relative_to(self._root)}"
        self._conclude(run, FAILED if code else PASSED)

    def _conclude(self, run: Run, verdict: str) -> None:
        run.verdict = verdict
        if verdict == FAILED and not self._keeps_going:
            self.stop(f"{run.step.name} has failed")

    def _show_output(self) -> None:
        """Follows the log of one step until that has ended, so that the lines of two steps never mix."""
        while self._unshown:
            run = self._unshown[0]
            if run.shown_bytes is None:
                print(f"\n== {run.step.name}: {run.step.shell_command}", flush=True)
            with run.log.open("rb") as log:
                log.seek(run.shown_bytes or 0)
                sys.stdout.buffer.write(log.read())
                run.shown_bytes = log.tell()
            sys.stdout.flush()
            if not run.verdict:
                return
            print(f"== {run.step.name} {run.verdict} after {run.wall_seconds:.0f} s", flush=True)
            del self._unshown[0]
