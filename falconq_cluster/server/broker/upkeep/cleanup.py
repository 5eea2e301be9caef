"""The leader proposes `Expire` for consumers that have something to expire, and for unfinished redrives.

Rules:
- Work that did not fit into an entry goes into the next Expire, `trim_interval_ms` later. A redrive with a rate limit
  waits until that limit allows more.
- No event reports that time has run out, so the leader scans all consumers again and again, a bounded number every
  `expire_interval_ms`.
"""

from collections import deque
from collections.abc import Callable
from itertools import islice

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.upkeep.duty import Duty
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.capacity import Capacity, WithinCapacity
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.abandoned import is_abandoned
from falconq_cluster.server.machine.operations.cleanup import EXPIRED_MAX, check_cost, is_due
from falconq_cluster.server.machine.operations.dead_letters.redrive import redrive_wait_ms
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.raft.ports import RaftView

LOOKED_AT_MAX = 2_000
"""One loop iteration scans at most this many topics, consumers and priority levels, which takes about 2 ms."""


class ExpirySweep(Duty):
    """Proposes `Expire`."""

    def __init__(self, *, raft: RaftView, machine: Callable[[], Machine], clock: Clock, limits: BrokerLimits) -> None:
        super().__init__(raft, clock)
        self._machine, self._limits = machine, limits
        self._pause, self._sweep_alarm = self._new_alarm(self._wake), self._new_alarm(self._sweep)
        self._due: dict[tuple[str, str], None] = {}
        """Each (topic, consumer) that seemed to have something to expire. It is checked again before it is proposed."""
        self._redrives: dict[str, None] = {}
        self._to_scan: deque[tuple[str, str]] = deque()
        """The topics that the current scan has yet to visit, each with the last consumer that it has scanned there."""

    def _state(self) -> State:
        return self._machine().state

    def _fronts(self) -> Fronts:
        return Fronts(self._state(), self._machine().reader, self._raft.log_time_ms(), self._raft.elapsed_ms())

    def _is_due(self, fronts: Fronts, topic: TopicState, consumer: ConsumerState) -> bool:
        state, elapsed_ms = self._state(), self._raft.elapsed_ms()
        if is_abandoned(state, topic, consumer, elapsed_ms) and not state.is_fenced(topic.name):
            return True
        return is_due(state, topic, consumer, elapsed_ms) or fronts.need_skipping(topic, consumer)

    def _next_operations(self) -> list[AnyOperation]:
        if self._pause.is_set or not (self._due or self._redrives):
            return []
        topics, elapsed_ms = self._state().topics, self._raft.elapsed_ms()
        consumers: list[tuple[str, str]] = []
        fronts, count = self._fronts(), 0
        while self._due and len(consumers) < EXPIRED_MAX and count + fronts.cost < LOOKED_AT_MAX:
            name = next(iter(self._due))
            del self._due[name]
            found = topics.get(name[0])
            consumer = None if found is None else found.consumers.get(name[1])
            if found is not None and consumer is not None:
                count += 1 + check_cost(self._state(), found, consumer)
                if self._is_due(fronts, found, consumer):
                    consumers.append(name)
        self._redrives = {name: None for name in self._redrives if name in topics and topics[name].redrive_left}
        ready = (name for name in self._redrives if not redrive_wait_ms(topics[name], elapsed_ms))
        redrives = list(islice(ready, EXPIRED_MAX))
        for topic_name in redrives:
            del self._redrives[topic_name]
        if not consumers and not redrives:
            self.consider()
            return []
        operations: list[AnyOperation] = [Expire(consumers, redrives)]
        if most := self._limits.capacity.consumers_per_topic_max:
            operations.insert(0, WithinCapacity(Capacity(consumers_per_topic_max=most)))
        return operations

    def left_undone(self, event: LeftUndone) -> None:
        """Queues the consumers and redrives that an entry could not finish, for the next `Expire`."""
        if not self._raft.is_leader:
            return
        self._due |= dict.fromkeys(event.consumers)
        self._redrives |= dict.fromkeys(event.redrives)
        self.consider()

    def resume(self) -> None:
        """Starts scanning, if this node is the leader now."""
        if self._raft.is_leader and not self._sweep_alarm.is_set:
            self._sweep_alarm.set(self._limits.expire_interval_ms)

    def consider(self) -> None:
        if not self._pause.is_set and self._raft.is_leader and (self._due or self._redrives):
            wait_ms = 0 if self._due else self._redrive_wait_ms()
            self._pause.set(max(wait_ms, self._limits.trim_interval_ms))

    def _redrive_wait_ms(self) -> int:
        topics, elapsed_ms = self._state().topics, self._raft.elapsed_ms()
        known = (topics[name] for name in self._redrives if name in topics)
        return min((redrive_wait_ms(topic, elapsed_ms) for topic in known), default=0)

    def _sweep(self) -> None:
        """Scans the next consumers of the round."""
        if not self._raft.is_leader:
            self._due.clear()
            self._redrives.clear()
            self._to_scan.clear()
            return
        topics, fronts, count = self._state().topics, self._fronts(), 0
        if not self._to_scan:
            self._to_scan.extend((name, "") for name in topics)
        while self._to_scan and count + fronts.cost < LOOKED_AT_MAX:
            name, after = self._to_scan.popleft()
            topic = topics.get(name)
            if topic is None:
                continue
            count += 1
            if topic.redrive_left:
                self._redrives[name] = None
            for found in topic.consumers.after(after, LOOKED_AT_MAX):
                consumer = topic.consumers[found]
                count += 1 + check_cost(self._state(), topic, consumer)
                if self._is_due(fronts, topic, consumer):
                    self._due[name, found] = None
                if count + fronts.cost >= LOOKED_AT_MAX:
                    self._to_scan.appendleft((name, found))
                    break
        if self._due or self._redrives:
            self._raft.request_step()
        self.resume()
