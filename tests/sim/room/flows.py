"""Flows whose results exceed a limit, while their remaining jobs are behind other jobs that need that room (P29).

An album forwards parts and names a final job, and each part forwards photos. The seed draws which of these share a
topic. Some jobs of the albums' topic belong to no flow, and reach the photos through a short queue of scans.

Each topic has one worker, which runs one job at a time and keeps its lease while it repeats a refused forward. In
the last phase an operator deletes the outcomes of finished flows. All jobs must then end.
"""

from collections.abc import Callable
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import ForwardRequest, Options, PublishBatch
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.api.topics import TopicRequest
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Quotas, Retention, Retry, TopicSettings
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from tests.sim.clients.brokers import BrokerClients
from tests.sim.clients.flows import CONSUMER, KEEP_MS, LEASE_MS, WITHIN_US, have_all_ended
from tests.sim.clients.workload import ignore
from tests.sim.world.time import NOT_CONVERGED, US_PER_MS, Violation

ALBUMS, PARTS, SCANS, PHOTOS, ZIPS = TOPICS = "albums", "albums.parts", "albums.scans", "albums.photos", "albums.zips"
JOB_COUNT = 16
EXTENSION_MS = 10_000
LIMIT_BYTES = 4000
RESULT = b'"%s"' % (b"x" * LIMIT_BYTES)
FINAL_JOB = b'"zip"'.ljust(LIMIT_BYTES)


def _batch(topic: str, *bodies: bytes) -> PublishBatch:
    batch = PublishBatch(topic, is_atomic=True, may_create=False)
    for body in bodies:
        batch.add(body)
    return batch


class FullFlows(BrokerClients):
    """`done_count` is the number of final jobs that have run."""

    families = TOPICS
    deadlines_ms = (500,)
    _is_draining = False

    def start(self) -> None:
        self._parts, self._zips = self._random.choice((ALBUMS, PARTS)), self._random.choice((ALBUMS, ZIPS))
        self._idle: list[str] = []
        """The topics whose workers have stopped."""
        self._set_up(list(TOPICS))

    def _set_up(self, left: list[str]) -> None:
        versions = [host.node.node.machine.state.cluster.version for host in self._cluster.live_hosts()]
        if min(versions, default=0) < OLDEST_SERVED_VERSION:
            self._world.at(200 * US_PER_MS, partial(self._set_up, left))
        elif left:
            request = self._settings_of(left[0])
            self._until_ok(
                lambda node, ms: node.broker.set_topic(request(deadline_ms=ms)), partial(self._set_up, left[1:])
            )
        else:
            self._publish(JOB_COUNT)
            for topic in TOPICS:
                self._pull_soon(topic)

    def _settings_of(self, topic: str) -> partial[TopicRequest]:
        limits = {SCANS: ["messages"], PHOTOS: ["quota", "bytes", "dropping"], ZIPS: ["quota"]}
        limit = self._random.choice(limits.get(topic, [""]))
        retention = Retention(0, LIMIT_BYTES * (limit in ("bytes", "dropping")), int(limit == "messages"), acked=True)
        overflow = DROP_OLDEST if limit == "dropping" else REJECT
        given = TopicSettings(1, retry=Retry(0, 0), deliveries_max=0, retention=retention, overflow=overflow)
        later = LaterTopicSettings(Quotas(stored_bytes=LIMIT_BYTES * (limit == "quota")))
        return partial(TopicRequest, topic=topic, is_change=False, given=given, later=later)

    def _publish(self, left_count: int) -> None:
        if left_count and not self._is_over:
            batch = PublishBatch(ALBUMS, may_create=False)
            for _ in range(count := self._random.randint(1, min(left_count, 6))):
                body = self._random.choice((b'"album"', b'"album"', b'"letter"'))
                batch.add(body, options=Options(keep_outcome_ms=KEEP_MS) if body == b'"album"' else None)
            self._request(self._any_host(), lambda node, ms: node.broker.publish(batch, deadline_ms=ms))
            self._soon(partial(self._publish, left_count - count), 700)

    def _pull_soon(self, topic: str, _result: object = None) -> None:
        self._soon(partial(self._pull, topic), 30 if self._is_draining else 100)

    def _pull(self, topic: str) -> None:
        if self._is_over and not self._is_draining:
            self._idle.append(topic)
            return
        request = partial(PullRequest, topic=topic, consumer=CONSUMER, count=1, lease_ms=LEASE_MS)
        pulled = partial(self._pulled, topic)
        self._request(self._any_host(), lambda node, ms: node.broker.pull(request(deadline_ms=ms)), pulled)

    def _pulled(self, topic: str, result) -> None:
        if isinstance(result, FalconQError) or not result.messages:
            self._pull_soon(topic)
            return
        [job] = result.messages
        if job.message not in (b'"photo"', FINAL_JOB):
            self._forward(topic, job)
            return
        self.done_count += job.message == FINAL_JOB
        action = LeaseAction(kind=ActionKind.ACK, lease_id=job.lease_id, result=RESULT * (job.message != FINAL_JOB))
        self._settle(topic, action, partial(self._pull_soon, topic))

    def _settle(self, topic: str, action: LeaseAction, then: Callable[[object], None] = ignore) -> None:
        request = partial(SettleRequest, topic=topic, consumer=CONSUMER, actions=[action], has_details=True)
        self._request(self._any_host(), lambda node, ms: node.broker.settle(request(deadline_ms=ms)), then)

    def _forward(self, topic: str, job) -> None:
        def answered(result) -> None:
            if isinstance(result, FalconQError) and result.code.code != "lease_lost":
                self._settle(topic, LeaseAction(kind=ActionKind.EXTEND, lease_id=job.lease_id, ms=EXTENSION_MS))
                self._soon(partial(self._forward, topic, job), 200)
            else:
                self._pull_soon(topic)

        steps, final = _batch(PHOTOS, *[b'"photo"'] * 2), None
        if job.message == b'"album"':
            steps, final = _batch(self._parts, *[b'"part"'] * 2), _batch(self._zips, FINAL_JOB)
        elif job.message == b'"letter"':
            steps = _batch(SCANS, b'"scan"')
        request = ForwardRequest(topic=topic, consumer=CONSUMER, lease_ids=[job.lease_id], results=steps, final=final)
        self._request(self._any_host(), lambda node, ms: node.broker.forward(request, deadline_ms=ms), answered)

    def _delete_outcomes(self, topic: str) -> None:
        if self._is_draining:
            self._request(self._any_host(), lambda node, ms: node.broker.delete_outcomes(topic, deadline_ms=ms))
            self._soon(partial(self._delete_outcomes, topic), 500)

    def run_last_phase(self) -> None:
        self._is_draining = True
        for topic in self._idle:
            self._pull_soon(topic)
        for topic in (PHOTOS, ZIPS):
            self._delete_outcomes(topic)
        if not self._world.run(self._world.now_us + WITHIN_US, stop=partial(have_all_ended, self._cluster, TOPICS)):
            raise Violation(f"{NOT_CONVERGED}: flows don't end under a limit")
        self._is_draining = False
