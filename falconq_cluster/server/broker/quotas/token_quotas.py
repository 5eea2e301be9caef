"""Usage of the node by access token: what its quotas allow, and who gives way while the node is full.

Rules:
- Requests and rates are counted at this node alone; stored bytes are those of the cluster.
- Quotas limit new work. A settlement counts as a request, but the quotas on requests and connections don't refuse it.
- A token's requests in progress may number up to `SHARE` times the node's free places for requests (dynamic thresholds:
  Choudhury and Hahne, IEEE/ACM Transactions on Networking 6(2), 1998). A full node refuses the token with most requests
  first.
"""

from collections.abc import Callable, Sequence
from typing import Protocol
from weakref import WeakValueDictionary

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.broker.api.token_quota import TokenLimits, TokenQuota
from falconq_cluster.server.broker.quotas.publishes_in_progress import AdmissionControl
from falconq_cluster.server.broker.quotas.rate_limits import PublishLimiter, refusal
from falconq_cluster.server.broker.room.overdrafts import Overdrafts, Sizes
from falconq_cluster.server.machine.room.quota_refusals import STORED_BYTES, no_room
from falconq_cluster.server.machine.room.rule import Claim, fits
from falconq_cluster.server.machine.room.rule import Usage as RoomUsage
from falconq_cluster.server.machine.state.names import fits_pattern
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas

REQUESTS, CONNECTIONS = "requests", "connections"
"""Names of quotas, as in HTTP."""
SHARE = 8
"""A token may have this many times as many requests in progress as the node has free places for requests.

So a single busy token gets 8/9 of `requests_max`, and two busy tokens get 8/17 each.
"""
STORED_MS = 1000
"""The sum of a token's stored bytes is reused for this long, because computing it visits each of its topics."""
TOKENS_MAX = 4096
"""Idle tokens are forgotten beyond this number, because an issuer of web tokens may create any number of names."""


StoredBytes = Callable[[Sequence[str]], tuple[int, int, int]]
"""Takes topic patterns. Returns the topics' stored bytes, those of dead letters and outcomes, and the delayed ones."""


def whose_of(name: str, *, is_web_token: bool) -> str:
    """Returns the token's label, which is the key of its usage and also names it in error messages."""
    return f"web token '{name}'" if is_web_token else f"token '{name}'"


class Usage:
    """What one token uses."""

    __slots__ = (
        "_delayed_bytes",
        "_limiter",
        "_measured_ms",
        "_now_ms",
        "_overdrafts",
        "_remains_bytes",
        "_stored_bytes",
        "_stored_ms",
        "_stored_now",
        "_topics",
        "connections",
        "connections_max",
        "requests",
        "token_quota",
        "whose",
    )

    def __init__(self, whose: str, now_ms: Callable[[], int], stored_bytes: StoredBytes) -> None:
        """`whose` names the token in refusals, such as "token 'billing'"."""
        self.whose = whose
        self.requests = 0
        """The number of the token's requests in progress."""
        self.connections = 0
        """The open connections whose last request had this token. They are counted only while there is a limit."""
        self.connections_max = 0
        self.token_quota: TokenQuota | None = None
        """None without quotas on keys, messages in flight and polls."""
        self._now_ms = now_ms
        self._stored_now = stored_bytes
        self._stored_bytes = self._remains_bytes = self._delayed_bytes = 0
        self._overdrafts = Overdrafts()
        self._measured_ms: int | None = None
        """The `_stored_ms` for which the overdrafts were last measured."""
        self._stored_ms: int | None = None
        """When the stored bytes were last summed up."""
        self._topics: Sequence[str] = ()
        self._limiter = PublishLimiter(whose, NO_QUOTAS, now_ms())

    @property
    def quotas(self) -> Quotas:
        return self._limiter.quotas

    def limit(self, quotas: Quotas, topics: Sequence[str]) -> None:
        """Sets the quotas, and the patterns of the topics to which the token may publish."""
        if quotas != self.quotas:
            self._limiter = PublishLimiter(self.whose, quotas, self._now_ms())
        self._topics, self._stored_ms = topics, None

    def wait_ms(self) -> int:
        """Returns how long the token must wait until its rate limits allow a publish, or 0."""
        return self._limiter.wait_ms(self._now_ms())

    def check_rates(self) -> None:
        """Raises: quota_exceeded if its rates allow no publish now."""
        self._limiter.check(self._now_ms())

    def refuse_excess(self, batch: PublishBatch) -> None:
        """Marks the messages of a divisible batch that the token's rates don't allow now."""
        self._limiter.refuse_excess(batch, self._now_ms())

    def check(self, size: int) -> None:
        """Raises: quota_exceeded if no new work of `size` bytes may be published now."""
        self.check_rates()
        self.check_stored(size)

    def has_room(self, size: int) -> bool:
        """Whether the token's topics have room for `size` more bytes of new work."""
        if not (most := self.quotas.stored_bytes):
            return True
        now_ms = self._now_ms()
        if self._stored_ms is None or now_ms - self._stored_ms >= STORED_MS:
            self._stored_bytes, self._remains_bytes, self._delayed_bytes = self._stored_now(self._topics)
            self._stored_ms = now_ms
        if self._stored_bytes + size > most:
            return False
        self._overdrafts.close()
        return True

    @property
    def is_filled_by_flows(self) -> bool:
        """Whether the quota is exceeded by what open flows may hold, even without the jobs that are due."""
        return not self.has_room(0) and self._remains_bytes + self._delayed_bytes > self.quotas.stored_bytes

    def check_stored(self, size: int) -> None:
        """Raises: quota_exceeded if the token's topics have no room for `size` more bytes of new work."""
        if not self.has_room(size):
            raise self._refusal(size)

    def check_claim(self, batch: PublishBatch, claim: Claim, sizes: Sizes) -> None:
        """Raises: quota_exceeded unless the claim lets the batch exceed the quota. Call it if `has_room` is False."""
        topic, count, stored_size = batch.topic, len(batch.records), sum(map(len, batch.records))
        # `freed_bytes` includes each record's overhead, so `size` must too. Otherwise replacing a small message with an
        # equal one would seem to free room.
        size = stored_size if claim.freed_bytes else batch.payload_bytes
        claim = claim.under(covers_source=bool(claim.source) and fits_pattern(claim.source, self._topics))
        most, own = self.quotas.stored_bytes, sizes(topic)
        behind = 0 if batch.has_delay else own.delayed
        usage = RoomUsage(most, self._stored_bytes, own.backlog, self._remains_bytes, None, self._delayed_bytes, behind)
        if fits(usage, size, claim.ordinary):
            # An awaited write ignores the delayed messages, so the token may be beyond its reserve for the others.
            self._overdrafts.close(only_awaited=claim.is_awaited)
            return
        if self._measured_ms != self._stored_ms:
            self._measured_ms = self._stored_ms
            self._overdrafts.measure(sizes, usage)
        # A delayed write has an overdraft of its own, so earlier delayed messages need not keep it from borrowing.
        lending = usage._replace(behind=own.delayed)
        # The mark is set even if the write passes without borrowing, so that a circle can take back what it has freed.
        overdraft = self._overdrafts.open(topic, lending, claim, own, is_delayed=batch.has_delay)
        if fits(usage, size, claim, claim.freed_bytes):
            return
        if overdraft is None or not self._overdrafts.borrow(overdraft, lending, claim, stored_size, count):
            raise self._refusal(size)

    def _refusal(self, size: int) -> FalconQError:
        return refusal(self.whose, STORED_BYTES, self.quotas.stored_bytes, no_room(self._stored_bytes, size))

    def take_result(self, size: int) -> None:
        """Counts `size` bytes that no further work frees, such as a job's result."""
        self._remains_bytes += size
        self.take(0, size)

    def take(self, count: int, size: int) -> None:
        """Counts `count` published messages of `size` bytes in total."""
        self._stored_bytes += size
        self._limiter.take(count, size)


class Account(Protocol):
    """The quotas that a request is charged to. `auth.caller.Caller` implements this."""

    usage: Usage | None
    token_quota: TokenQuota | None

    def sees(self, topic: str) -> bool:
        """Whether a refusal may show the figures of this topic."""


class Counted(Protocol):
    """A connection, with the token whose request is in progress on it."""

    usage: Usage | None
    owner: Usage | None
    """The usage of the token toward whose limit on connections this one counts."""

    def dismiss(self) -> None:
        """Closes it, once its client has had time to read a response."""


class Usages:
    """The usage of all tokens that this node has seen."""

    def __init__(
        self,
        defaults: Quotas,
        requests_max: int,
        now_ms: Callable[[], int],
        stored_bytes: StoredBytes,
        *,
        admission: AdmissionControl | None = None,
        connections_max: int = 0,
        polls_max: int = 0,
        new_token_quota: Callable[[TokenLimits], TokenQuota] = TokenQuota,
    ) -> None:
        """`defaults` fill in a token's unset quotas.

        `connections_max` and `polls_max` limit each token; 0 is no limit.
        """
        self._polls_max = polls_max
        self._new_token_quota = new_token_quota
        self._connections_max = connections_max
        self.admission = admission
        self._defaults = defaults
        self._requests_max = requests_max
        self._now_ms = now_ms
        self._stored_bytes = stored_bytes
        self._usages: dict[str, Usage] = {}
        self._token_quotas: WeakValueDictionary[TokenLimits, TokenQuota] = WeakValueDictionary()
        """The quotas by their limits.

        Web tokens with the same name may have different roles, and so different limits. When requests alternate between
        them, each finds its earlier counts here.
        """
        self._requests = 0
        """The number of requests in progress, over all tokens."""

    def of(self, whose: str, quotas: Quotas | None, topics: Sequence[str], *, consumed: Sequence[str] = ()) -> Usage:
        """Returns the token's usage, and sets its quotas. If `quotas` is None, not even the defaults apply.

        `topics` and `consumed` are the patterns of the topics to which it may publish, and from which it may consume.
        """
        usage = self._usages.get(whose)
        if usage is None:
            if len(self._usages) >= TOKENS_MAX:
                self._usages = {
                    name: known for name, known in self._usages.items() if known.requests or known.connections
                }
            usage = self._usages[whose] = Usage(whose, self._now_ms, self._stored_bytes)
        usage.limit(NO_QUOTAS if quotas is None else with_defaults(quotas, self._defaults), topics)
        usage.connections_max = 0 if quotas is None else self._connections_max
        limits = TokenLimits(
            whose=whose,
            keys_max=usage.quotas.remembered_keys,
            in_flight_max=usage.quotas.in_flight,
            polls_max=0 if quotas is None else self._polls_max,
            publish_patterns=tuple(topics),
            consume_patterns=tuple(consumed),
        )
        if not (limits.keys_max or limits.in_flight_max or limits.polls_max):
            usage.token_quota = None
        else:
            usage.token_quota = self._token_quotas[limits] = self._token_quotas.get(limits) or self._new_token_quota(
                limits
            )
        return usage

    def charge(self, whose: str, count: int, size: int) -> None:
        """Counts messages that were published for the token without a request, if this node has seen it."""
        if (usage := self._usages.get(whose)) is not None:
            # Refill the rate limits first, or a later refill for the idle time would cancel this charge.
            usage.wait_ms()
            usage.take(count, size)

    def begin(self, connection: Counted, usage: Usage | None) -> None:
        """Counts the connection's request for the token, unless it already counts.

        Raises: quota_exceeded, overloaded.
        """
        if usage is None or connection.usage is not None:
            return
        if usage.connections_max and connection.owner is not usage:
            _adopt(connection, usage)
        most = usage.quotas.requests
        if most and usage.requests >= most:
            raise refusal(usage.whose, REQUESTS, most, "wait until one of its requests has ended")
        self.begin_beyond_quotas(connection, usage)

    def begin_beyond_quotas(self, connection: Counted, usage: Usage) -> None:
        """Works like `begin`, but checks only the token's share of a full node. Raises: overloaded."""
        if usage.requests >= SHARE * (self._requests_max - self._requests):
            text = f"{self._requests} requests are in progress, {usage.requests} of them with {usage.whose}"
            raise FalconQError("overloaded", f"{text}, which leaves little room for others; try again shortly")
        self.resume(connection, usage)

    def resume(self, connection: Counted, usage: Usage) -> None:
        """Counts the connection's request for the token, without checking any limit."""
        connection.usage = usage
        usage.requests += 1
        self._requests += 1

    def end(self, connection: Counted) -> None:
        """Stops counting the connection's request, if it has one."""
        if self.admission is not None:
            self.admission.leave(connection)
        if connection.usage is not None:
            connection.usage.requests -= 1
            self._requests -= 1
            connection.usage = None


def disown(connection: Counted) -> None:
    """Stops counting the connection toward its token's limit on connections."""
    if connection.owner is not None:
        connection.owner.connections -= 1
        connection.owner = None


def _adopt(connection: Counted, usage: Usage) -> None:
    """Counts the connection for this token. Raises: quota_exceeded."""
    if usage.connections >= usage.connections_max:
        connection.dismiss()
        raise refusal(usage.whose, CONNECTIONS, usage.connections_max, "use one that is open, close some")
    disown(connection)
    connection.owner = usage
    usage.connections += 1


def with_defaults(own: Quotas, defaults: Quotas) -> Quotas:
    """The quotas, with the default in place of each that is not set."""
    pairs = zip(msgspec.structs.astuple(own), msgspec.structs.astuple(defaults), strict=True)
    return own if defaults == NO_QUOTAS else Quotas(*(most or default for most, default in pairs))
