"""Runs in which a few unique keys are published all the time, while their flows run, ask, fail and are retried."""

from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from falconq_cluster.server.broker.upkeep import flow_trails
from falconq_cluster.server.machine.commands.append import AppendUnique, ReleaseDelayed
from falconq_cluster.server.machine.commands.capacity import UseReserve
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.server.machine.commands.consumers import Expire, RedriveToFailed
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, SettleItem, SettleJobs, SettleKind
from falconq_cluster.server.machine.commands.edit import ChangeMessage
from falconq_cluster.server.machine.commands.flows import (
    AnswerFlow,
    CancelFlow,
    CancelKeyFlow,
    ForwardFlow,
    ForwardSteps,
    ReopenQuestion,
)
from falconq_cluster.server.machine.format.job_rows import NO_RESULT
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, read_headers
from falconq_cluster.server.machine.versions import LATEST_VERSION, WHOLE_FLOWS_VERSION
from tests.unit.server.machine.mixed.circle import Circle
from tests.unit.server.machine.mixed.moved import MovedFlowRun
from tests.unit.server.machine.mixed.operations import forward_of, later_settling, reopening
from tests.unit.server.machine.mixed.pipeline import RESERVE_PERCENT
from tests.unit.server.machine.mixed.run import FlowRun, Run


class WholeFlowRun(FlowRun):
    WORK_SHARE = 0.7

    def run(self):
        with patch.multiple(flow_trails, ROUNDS_MIN=1, ROUNDS_MAX=2):
            super().run()
        self.replicas.effects += self.model.held_keys.counts
        self.replicas.effects["notices"] += self.model.notices.count
        self.replicas.effects["moved starts"] += len(self.model.flows.starts)

    def _set_up(self):
        w = self.workload
        w.has_whole_flows = True
        w.keys, w.consumer_names = w.keys[:2], w.consumer_names[: w.pick(1, 1, 2)]
        for option in ("queues", "consumers in turns", "expected offsets", "explicit consumers", "reused keys"):
            w.set_rate(option, 0)
        for option in ("quotas", "retention", "shards", "times to live", "producers"):
            w.set_rate(option, w.pick(0, 0, 0.2))
        super()._set_up()
        w.set_rate("questions", w.pick(0.5, 1))
        w.backlog_max = 20
        share = w.pick(0.05, 0.2, 0.5)
        self.weights = {kind: weight * share for kind, weight in self.weights.items()}
        self.weights |= {AppendUnique: 8, AnswerFlow: 3, ChangeMessage: 1, RedriveToFailed: 0.5, ReopenQuestion: 0.3}
        self.weights |= {CancelFlow: w.pick(0, 0.2), CancelKeyFlow: w.pick(0.1, 0.5), Expire: 1, ReleaseDelayed: 1}

    def _work(self):
        """Most first jobs begin a flow. Some stay with their workers, so that later jobs overtake them."""
        w = self.workload
        results = self._apply(*(LeasePull(0, *owed, 8, 1 << 20, 2000, 0, w.nonce(), 0) for owed in self._owed()))
        for leased in (each for each in results if isinstance(each, Leased) and each.ranges):
            for message in self.model.topics[leased.topic].at([each.messages for each in leased.ranges]):
                w.topic = leased.topic
                if operations := self._handle(leased.consumer, message, (*message.position, leased.nonce)):
                    self._apply(*operations)

    def _handle(self, consumer, message, lease):
        w, topic = self.workload, self.workload.topic
        job, chance = self.model.topics[topic].jobs[message.id], w.random.random()
        is_first, claim = UNIQUE_KEY in read_headers(message.headers), UseReserve(RESERVE_PERCENT, topic)
        if self.model.questions.has_answer(job) and self._is_supported(ReopenQuestion) and chance < 0.5:
            return [claim, reopening(w, consumer, message, lease)]
        if is_first and chance > 0.7:
            return []
        if chance < (0.55 if is_first else 0.15):
            kind = ForwardFlow if self._is_supported(ForwardFlow) else ForwardSteps
            return [claim, forward_of(w, consumer, [lease], kind)]
        item, result = SettleItem(SettleKind.ACK, *lease), w.pick(*[b"1"] * 15, NO_RESULT + b"it is too large")
        if w.random.random() < 0.2:
            item, result = replace(item, kind=SettleKind.REJECT), b""
        return [SettleJobs(0, topic, consumer, [item], [result], {}, **later_settling(w))]

    def _delete_everything(self):
        for first in self.model.notices.blocked():
            self._apply(CancelFlow(0, first.topic.state.name, first.topic.state.receipt_number, *first.message.id))
        super()._delete_everything()

    def _judge_pipeline(self):
        """A circle takes the place of the pipeline."""
        Circle(self, partial(Run._apply, self)).judge()


class UpgradedWholeFlowRun(WholeFlowRun):
    """A `WholeFlowRun` that begins at cluster version 14, and leaves it while keys have jobs and flows."""

    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, WHOLE_FLOWS_VERSION)))
        self._steps_left = self.workload.pick(10, 25)

    def _set_up(self):
        super()._set_up()
        self.weights[RaiseVersion] = 0

    def _step(self):
        super()._step()
        self._steps_left -= 1
        if not self._steps_left:
            self._apply(*map(RaiseVersion, range(WHOLE_FLOWS_VERSION, LATEST_VERSION + 1)))


class MovedWholeFlowRun(MovedFlowRun, WholeFlowRun):
    """A `WholeFlowRun` whose families keep moving, with their held keys and their notices."""
