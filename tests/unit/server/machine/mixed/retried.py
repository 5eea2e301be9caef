"""Runs in which dead letters are retried all the time, while consumers seek, come and go."""

from falconq_cluster.server.machine.commands.append import Append, AppendMany
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.server.machine.commands.consumers import (
    ConfigureConsumer,
    DeleteConsumer,
    Expire,
    Redrive,
    RedriveToFailed,
    Seek,
    SeekPartitions,
    SetConsumer,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, ApplyRetention, RemoveSettled, SetFairTopic
from falconq_cluster.server.machine.stored_settings import EARLIEST, LATEST, REJECT, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.unit.server.machine.mixed.moved import MovedRun
from tests.unit.server.machine.mixed.run import Run


class RetriedRun(Run):
    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))

    def _set_up(self):
        w = self.workload
        self._form()
        w.topic_names, w.topic = ["orders"], "orders"
        w.consumer_names = w.consumer_names[: w.pick(1, 2)]
        w.set_rate("nacks", 1)
        given = TopicSettings(
            w.pick(1, 2),
            deliveries_max=1,
            retry=Retry(0, 0),
            retention=w.pick(Retention(), Retention(), Retention(messages=40), Retention(acked=True)),
            overflow=REJECT,
            consumer_start=w.pick(EARLIEST, LATEST),
        )
        self._apply(SetFairTopic(0, w.topic, ANY_VERSION, False, given, fairness=w.pick("none", "key")))
        # Without the rarer operations, nothing expires or is cancelled, and a seek can replay the whole history.
        share = w.pick(0, 0.03)
        self.weights = {kind: weight * share for kind, weight in self.weights.items()}
        self.weights |= {Append: 2, AppendMany: 2 * bool(share), LeasePull: 4, Settle: 6, Expire: 2}
        self.weights |= {Redrive: 0.5, RedriveToFailed: 2, Seek: 0.5, SeekPartitions: 0.5}
        self.weights |= {SetConsumer: 0.2, ConfigureConsumer: 0.1, DeleteConsumer: 0.2}
        self.weights |= {ApplyRetention: 1, RemoveSettled: 1}

    def _step(self):
        super()._step()
        for _, _, consumer in self._consumers():
            cursors = (each for levels in consumer.state.cursors.values() for each in levels)
            self.replicas.effects["passed retries"] += any(each.retries_passed_to for each in cursors)


class MovedRetriedRun(MovedRun, RetriedRun):
    """A `RetriedRun` whose family keeps moving."""
