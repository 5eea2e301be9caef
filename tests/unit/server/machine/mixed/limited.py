"""Runs whose keys have limits of their own, and whose workers take batches, fail often, and wait in long polls."""

from falconq_cluster.server.machine.commands.append import Append, AppendMany, ReleaseDelayed
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion, Tick
from falconq_cluster.server.machine.commands.consumers import ConfigureConsumer, Expire, Seek
from falconq_cluster.server.machine.commands.deliver import Leased, LeaseEach, LeasePull, Pull, Settle
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.topics import SetFairTopic
from falconq_cluster.server.machine.operations.cleanup import is_due
from falconq_cluster.server.machine.versions import KEY_LIMITS_VERSION, LATEST_VERSION
from tests.unit.server.machine.mixed.moved import MovedRun
from tests.unit.server.machine.mixed.run import Run

EMPTY_PULLS_MAX = 40
"""With the smallest limits, this many pulls sort or skip all that one consumer has."""


class KeyLimitRun(Run):
    LIMITED_SHARES = 0, 0.9, 1
    """A seed picks from these how often its topic gets a limit for all keys."""

    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))

    def _set_up(self):
        w = self.workload
        w.topic_names, w.consumer_names = w.topic_names[:1], w.consumer_names[:2]
        rates = {
            "nacks": 1,
            "releases": w.pick(0, 0.3),
            "ordering": w.pick(0, 0, 0.3),
            "dead letters": w.pick(0, 0, 0.3),
        }
        rates |= {"limits for keys": w.pick(*self.LIMITED_SHARES), "batches": w.pick(0, 0.5, 0.9), "busy workers": 0.1}
        for option, rate in rates.items():
            w.set_rate(option, rate)
        super()._set_up()
        self.weights = {kind: weight / 20 for kind, weight in self.weights.items()}
        self.weights |= {AppendMany: 3, Append: 2, LeasePull: 3, LeaseEach: 1, Pull: 0.3, Settle: 6, Expire: 0.5}
        self.weights |= {LimitKey: w.pick(0.3, 2), ConfigureConsumer: 0.5, SetFairTopic: 0.2, Seek: 0.2}
        self.weights |= {ReleaseDelayed: 0.5, RaiseVersion: 0}

    def _step(self):
        super()._step()
        w = self.workload
        if w.random.random() < 0.5 and self._is_supported(LimitKey):
            self.node.now_ms += w.pick(1, 1, 60, 60, 1100)
            self._apply(Tick())
            if w.pick(True, False):
                self._catch_up()
            if (known := self.model.topics.get(w.topic)) and known.consumers:
                self._poll(known, w.pick(*known.consumers))

    def _poll(self, topic, name):
        """Pulls for as long as the dispatcher would. It must then sleep, and no job may be left that could start."""
        w, machine, empty_count = self.workload, self.node.machine, 0
        while self.replicas.twin.views.leasable_count(w.topic, name, 0, machine.elapsed_ms):
            count, lease_ms = w.pick(1, 3, 30), w.pick(w.duration_ms(), 20_000)
            (result,) = self._apply(LeasePull(0, w.topic, name, count, 1 << 20, lease_ms, 0, w.nonce(), 0))
            if not isinstance(result, Leased):
                return
            empty_count = 0 if result.ranges else empty_count + 1
            assert empty_count < EMPTY_PULLS_MAX, f"a long poll of {name} spins"
        consumer = topic.consumers[name]
        if is_due(machine.state, topic.state, consumer.state, machine.elapsed_ms):
            return  # The leader is about to free places, which wakes the poll.
        leased_count = sum(
            bool(held.nonce) and held.until_ms > machine.elapsed_ms for held in consumer.in_flight.values()
        )
        if leased_count < (consumer.state.config.in_flight_max or topic.state.config.in_flight_max):
            left = topic.key_limits.deliverable(consumer, machine.elapsed_ms, machine.log_time_ms)
            assert not left, f"a long poll of {name} sleeps beside {left}"
            self.replicas.effects["polls that sleep beside a backlog"] += bool(consumer.waiting)


class UpgradedKeyLimitRun(KeyLimitRun):
    """A `KeyLimitRun` that begins at cluster version 13, and leaves it while retries hold the places of their keys."""

    LIMITED_SHARES = (1,)

    def _form(self):
        self._apply(self._generate(Form), *map(RaiseVersion, range(2, KEY_LIMITS_VERSION)))
        self._steps_left = self.workload.pick(10, 25, 40)

    def _step(self):
        self._steps_left -= 1
        if not self._steps_left:
            self._apply(*map(RaiseVersion, range(KEY_LIMITS_VERSION, LATEST_VERSION + 1)))
        super()._step()


class MovedKeyLimitRun(MovedRun, KeyLimitRun):
    """A `KeyLimitRun` whose family keeps moving, with its keys' limits."""
