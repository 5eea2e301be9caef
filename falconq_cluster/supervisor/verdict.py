"""Decides what becomes of a dead child's jobs, and whether another child takes its place. It has no I/O and no state.

| the job | its lease |
|---|---|
| has succeeded | is acknowledged. |
| has hung while an older job hung too, perhaps for that one's lock | is released, and runs alone next time. |
| was given up by the child | gets the outcome that the child has reported. |
| was the only one that ran when the child exited with code 0, as by `os._exit` | becomes a dead letter. |
| was the only one that ran when the child crashed or froze | fails, and counts toward `maxCrashes`. |
| was one of several that ran then | is released, and the job runs alone next time. |
| is any other | is released. |
"""

import math
import signal
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from falconq_cluster.client.tracebacks import Frame
from falconq_cluster.client.workers.handlers.watch import CANCEL_S, time_limit_failure
from falconq_cluster.client.workers.leasing.outcomes import Crashed, Exited, Failed
from falconq_cluster.common import exit_codes
from falconq_cluster.supervisor.shared import RUNNING, SUCCEEDED, Entry, Report

FLUSH_FAILED = 120
"""Python exits with this code if it can't write its last output, as when the reader of a pipe has gone."""


Outcomes = Mapping[str, Failed | Exited | None]
"""The outcome of each job by lease id, with None for an acknowledgement. A lease that is not listed is released."""


class End(NamedTuple):
    """How a child has ended."""

    code: int | None
    """Its own exit code, which is negative for a signal. It is None if the supervisor has killed it."""
    at: float
    frozen_s: float = 0.0
    is_at_limit: bool = False
    """Whether it was killed because it stayed frozen beyond a job's time limit."""
    must_stop: bool = False
    stack: Sequence[Frame] = ()


class Verdict(NamedTuple):
    outcomes: Outcomes
    exit_code: int | None
    """The exit code for the supervisor to end with, or None if the child is to be replaced."""
    crash: str = ""


def judge(report: Report | None, entries: Sequence[Entry], end: End) -> Verdict:
    code = exit_codes.FAILED if end.code is not None and end.code < 0 else end.code or 0
    if report is None:
        return Verdict({}, 0 if end.code == -signal.SIGTERM else code)
    crash = _fate(end.code) if end.code is not None and report.exit_code is None else ""
    outcomes: dict[str, Failed | Exited | None] = {each.id: None for each in entries if each.state == SUCCEEDED}
    running = [each for each in entries if each.state == RUNNING]
    hung = {each: failure for each in running if (failure := report.given_up.get(each.id))}
    for each, (error, traceback) in hung.items():
        failed = Failed(error, traceback=traceback)
        outcomes[each.id] = Crashed(failed, is_alone=False) if any(one.at < each.at for one in hung) else failed
    unjudged = [each for each in running if each.id not in report.given_up]
    if crash and end.code == 0 and len(running) == 1:
        outcomes |= {each.id: Exited() for each in unjudged}
    elif (cause := _cause(report, unjudged, end, crash)) is not None:
        outcomes |= {each.id: Crashed(cause, is_alone=len(running) == 1) for each in unjudged}
    code = (0 if code == FLUSH_FAILED and not crash else code) or report.exit_code or 0
    is_worn = not code and (end.is_at_limit or report.is_retiring or report.is_spent)
    return Verdict(outcomes, None if is_worn or (crash and running and not end.must_stop) else code, crash)


def _cause(report: Report, unjudged: Sequence[Entry], end: End, crash: str) -> Failed | None:
    """Returns the failure to charge to the `unjudged` jobs, which were still running when the child ended.

    Returns None unless the child has crashed, passed a job's time limit, or was killed while frozen.
    """
    if crash:
        return Failed(f"the worker's process {crash}")
    if late := next((each for each in unjudged if end.at > limit_at(report, each)), None):
        return time_limit_failure(report.queues[late.queue].time_limit_s or 0, list(end.stack))
    if end.code is None and end.frozen_s > CANCEL_S:
        return Failed(f"the worker's process was killed after it had been frozen for {end.frozen_s:.0f} s")
    return None


def limit_at(report: Report, entry: Entry) -> float:
    return entry.at + (report.queues[entry.queue].time_limit_s or math.inf)


def _fate(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    name = next((each.name for each in signal.Signals if each == -code), f"signal {-code}")
    return f"was ended by {name}" + (", which often means a lack of memory" if name == "SIGKILL" else "")
