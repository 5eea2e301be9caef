"""Runs in which workers report how long their handlers ran."""

from falconq_cluster.server.machine.commands.deliver import ReportRuns
from tests.unit.server.machine.mixed.run import OutcomeRun


class TimedRun(OutcomeRun):
    def _set_up(self):
        super()._set_up()
        self.weights[ReportRuns] = 6
