"""Customers whose drafts are replaced while older ones fail, die and return, and whose keys are paused (P28, P34).

A body names its customer and its edit, as in `b.7`. The committed log must show that no key gets a job during its
pause, that a job which pauses again stays away for a second longer, and that no edit is delivered after one that was
stored later. In the last phase all jobs must end.
"""

from collections import Counter
from functools import partial
from itertools import count

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import Options, PublishBatch, Unique
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.commands.append import AppendedUnique, AppendUnique
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.consumers import PauseFor, RedriveToFailed
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedEach, LeaseSettled, SettleCrashes, SettleKind
from falconq_cluster.server.machine.format.records import UNIQUE_KEY, iter_records, write_headers
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import BY_KEY, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.machine.views.topics import Views
from tests.sim.clients.brokers import BrokerClients
from tests.sim.clients.workload import ignore
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, US_PER_S, Violation

TOPIC, CONSUMER, CUSTOMERS = "revisions", "workers", "abc"
BACKOFF_MS_MIN = 1000
BACKOFF_S_MAX = 300
WITHIN_US = (120 + BACKOFF_S_MAX) * US_PER_S
OUTCOMES = (
    *[ActionKind.ACK] * 3,
    *(ActionKind.NACK, ActionKind.REJECT, ActionKind.RELEASE, ActionKind.PAUSE_KEY, ActionKind.PAUSE_CONSUMER),
)


class Pauses(BrokerClients):
    """`done_count` is the number of deliveries."""

    families = (TOPIC,)
    deadlines_ms = (500,)
    _is_draining = _is_pulling = False

    def start(self) -> None:
        versions = [host.node.node.machine.state.cluster.version for host in self._cluster.live_hosts()]
        if min(versions, default=0) < OLDEST_SERVED_VERSION:
            self._world.at(200 * US_PER_MS, self.start)
            return
        self._numbers = count()
        given, later = TopicSettings(2, retry=Retry(300, 300), deliveries_max=0), LaterTopicSettings(fairness=BY_KEY)
        request = partial(TopicRequest, topic=TOPIC, is_change=False, given=given, later=later)
        self._until_ok(lambda node, ms: node.broker.set_topic(request(deadline_ms=ms)), self._begin)

    def _begin(self) -> None:
        self._edit()
        self._operate()
        self._pull()

    def _edit(self) -> None:
        if self._is_over:
            return
        customer, pick = self._random.choice(CUSTOMERS), self._random.choice
        options = Options(delay_ms=pick((0, 0, 200)), unique=Unique(customer, True, pick((100, 60_000))))
        batch, body = PublishBatch(TOPIC, may_create=False), f'"{customer}.{next(self._numbers)}"'.encode()
        batch.add(body, pick(("low", "high")), customer, write_headers({UNIQUE_KEY: customer}), options)
        again = partial(self._soon, self._edit, 150)
        self._request(self._any_host(), lambda node, ms: node.broker.publish(batch, deadline_ms=ms), lambda _: again())

    def _operate(self) -> None:
        if self._is_over:
            return
        key, duration_ms = self._random.choice((None, *CUSTOMERS)), self._random.choice((0, 100, 800))
        pause = PauseFor(NO_DEADLINE, TOPIC, CONSUMER, key, duration_ms)
        self._submit(self._random.choice((pause, RedriveToFailed(NO_DEADLINE, TOPIC, 10))), ignore)
        self._soon(self._operate, 600)

    def _pull(self) -> None:
        self._is_pulling = self._is_draining or not self._is_over
        if self._is_pulling:
            request = partial(
                PullRequest, topic=TOPIC, consumer=CONSUMER, count=self._random.randint(1, 3), lease_ms=1000
            )
            self._request(self._any_host(), lambda node, ms: node.broker.pull(request(deadline_ms=ms)), self._pulled)

    def _pulled(self, result) -> None:
        for job in () if isinstance(result, FalconQError) else result.messages:
            self.done_count += 1
            kind = ActionKind.ACK if self._is_draining else self._random.choice(OUTCOMES)
            action = LeaseAction(kind=kind, lease_id=job.lease_id, ms=0 if kind is ActionKind.ACK else 200)
            request = partial(SettleRequest, topic=TOPIC, consumer=CONSUMER, actions=[action], has_later_kinds=True)
            self._soon(partial(self._settle, request), 200)
        self._soon(self._pull, 80)

    def _settle(self, request) -> None:
        self._request(self._any_host(), lambda node, ms: node.broker.settle(request(deadline_ms=ms)))

    # The verdicts.

    def run_last_phase(self) -> None:
        self._is_draining = True
        if not self._is_pulling:
            self._pull()
        if not self._world.run(self._world.now_us + WITHIN_US, stop=self._have_all_ended):
            raise Violation(f"{NOT_CONVERGED}: a paused or replaced job does not end")
        self._is_draining = False

    def _have_all_ended(self) -> bool:
        machines = [host.node.node.machine for host in self._cluster.live_hosts()]
        if (machine := max(machines, key=lambda each: each.applied_index, default=None)) is None:
            return False
        if (topic := machine.state.topics.get(TOPIC)) is None:
            return True
        held_count = topic.consumers[CONSUMER].unsettled_count if CONSUMER in topic.consumers else 0
        return not (topic.delayed_count or held_count or sum(Views(machine, machine.reader).pending(TOPIC, CONSUMER)))

    def watching_replay(self):
        self._ranks: dict[bytes, int] = {}
        """By body, its place among the stored edits."""
        self._newest: dict[str, int] = {}
        self._keys: dict[tuple[int, int], str] = {}
        self._paused_until: dict[str | None, int] = {}
        self._delivery_counts = Counter[tuple[int, int]]()
        self._away_until: dict[tuple[int, int], int] = {}
        return super().watching_replay()

    def replayed(self, applied, operations, views) -> None:
        for operation, result in zip(operations, applied.results, strict=False):
            if isinstance(operation, AppendUnique) and operation.topic == TOPIC and isinstance(result, AppendedUnique):
                self._ranks[next(iter_records(operation.parts[0].records)).message] = len(self._ranks)
            elif isinstance(operation, PauseFor) and operation.topic == TOPIC and not isinstance(result, Refused):
                self._pause(operation.key, applied.elapsed_ms, operation.duration_ms)
            elif isinstance(operation, SettleCrashes) and operation.topic == TOPIC and isinstance(result, LeaseSettled):
                failed = {number for number, _, _ in result.failed}
                for number, item in enumerate(operation.items):
                    if item.kind >= SettleKind.PAUSE_KEY and number not in failed:
                        key = self._keys[item.partition, item.offset] if item.kind is SettleKind.PAUSE_KEY else None
                        self._pause(key, applied.elapsed_ms, item.ms)
                        position = item.partition, item.offset
                        if operation.pause_backoff is not None and self._delivery_counts[position] > 1:
                            self._away_until[position] = applied.elapsed_ms + item.ms + BACKOFF_MS_MIN
            for leased in result.results if isinstance(result, LeasedEach) else [result]:
                if isinstance(leased, Leased) and leased.topic == TOPIC:
                    self._check_deliveries(leased, applied.elapsed_ms, views)

    def _pause(self, key: str | None, now_ms: int, duration_ms: int) -> None:
        self._paused_until[key] = duration_ms and max(self._paused_until.get(key, 0), now_ms + duration_ms)

    def _check_deliveries(self, leased: Leased, now_ms: int, views: Views) -> None:
        for message in views.read_ranges(TOPIC, [each.messages for each in leased.ranges]):
            key, rank = message.key, self._ranks[message.message]
            position = message.partition, message.offset
            self._keys[position] = key
            self._delivery_counts[position] += 1
            if self._away_until.get(position, 0) > now_ms:
                raise Violation(f"{message.message} has paused again, and returned without a back-off")
            if max(self._paused_until.get(key, 0), self._paused_until.get(None, 0)) > now_ms:
                raise Violation(f"{message.message} was delivered during a pause")
            if rank < self._newest.get(key, 0):
                raise Violation(f"{message.message} was delivered after a newer edit")
            self._newest[key] = rank
