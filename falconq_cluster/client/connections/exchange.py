"""One call from its first request to its result: retries, failover and deadlines, without I/O.

Rules:
- Only a 2xx response with the header `FalconQ-Node` is a success. Redirects and sign-in pages come from a proxy.
- A request that certainly had no effect is retried. One that may have had an effect is retried only if that is safe.
- After a 503 or a broken connection the next node is tried at once. After a 429 the call waits for `Retry-After`.
- `silence.py` decides when a request gives up on a silent node. If the chosen node has not responded recently, the
  client first sends it a probe, which is a cheap GET.
- A call goes to its topic's home if that is known and reachable, and otherwise to the configured addresses.
- No call outlives its deadline. A call that may have taken effect ends as `UnknownOutcome`, never as a failure.
"""

from __future__ import annotations

import errno
import math
import re
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any, Generic, TypeVar, cast

import msgspec

from falconq_cluster.client.connections.health import PATIENCE_S
from falconq_cluster.client.connections.homes import CLUSTER, HOME, Home, Homes
from falconq_cluster.client.connections.nodes import Node, Nodes
from falconq_cluster.client.errors import (
    BodyTooLarge,
    Forbidden,
    InternalError,
    Overloaded,
    ProblemError,
    ProxyError,
    RequestTimeout,
    Unauthenticated,
    UnknownField,
    UnknownHost,
    UnknownOutcome,
    Unreachable,
    problem_of,
)
from falconq_cluster.client.tracing import trace_headers
from falconq_cluster.client.values import retry_after_s
from falconq_cluster.errors import ERROR_CODES, quoted

T = TypeVar("T")

TIMEOUT_S = 30.0
"""The default time for a call with all its retries."""
TRY_S = 7.0
"""How long a repeatable request waits without a byte, even from a live node. A node waits up to 5 s for a leader."""
TRY_GROWTH = 3
"""If a request times out at a live node, its retry's timeout grows by this factor. Otherwise none might ever finish."""
PROBE_S = 0.5
GREETING_S, GREETING_SHARE, GREETINGS_MAX = 0.2, 0.1, 2
"""The limits of the probes by which a client looks for a live node before a call (`_greet`).

It probes up to `GREETINGS_MAX` addresses. Each gets `GREETING_S` to respond, but at most `GREETING_SHARE` of the call's
timeout.
"""
GREETING_LOOK_S = 0.005
RECONNECTS_MAX = 4
KNOWN_S = 30.0
"""If the chosen node has not responded for this long, a call first probes for a node that does (`_greet`)."""
NO_ROUTE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH})
PAUSE_S = 0.05
PAUSE_S_MAX = 1.0
BRIEF_S = 60.0
"""After a node has refused a newer field, it gets calls' `brief_body` for this long. By then it may be upgraded."""
NODE, LEADER, SHARD = "falconq-node", "falconq-leader", "falconq-shard"
OTHER_SHARD_CODES = frozenset({"shard_unavailable", "family_moving", "wrong_shard"})
"""These errors are no reason to avoid the responding node, which still serves other topics."""
SUCCESSES, REDIRECTS = range(200, 300), range(300, 400)
PROXY_REFUSALS: Mapping[int, type[ProblemError]] = {408: RequestTimeout, 413: BodyTooLarge, 429: Overloaded}
"""The statuses that mean the same from a proxy as from a node."""
NEVER_LOOKED_AT = (ProxyError, Unauthenticated, Forbidden, UnknownHost, InternalError)
"""If a retry fails with one of these errors, it stays unknown whether the earlier request took effect."""


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP response. Its header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_success(self) -> bool:
        """Whether a node reports that it carried out the request."""
        return self.status in SUCCESSES and NODE in self.headers

    @property
    def member(self) -> str | None:
        """The id of the node at the other end of the connection, or None if the response is relayed or a proxy's."""
        return None if HOME in self.headers else _member(self, NODE)


@dataclass(frozen=True, slots=True)
class Broken:
    """A request without a complete response: connecting failed, or the connection broke or timed out."""

    reason: str
    was_sent: bool
    is_silence: bool = False
    """Whether nothing came from the other machine, not even a refusal."""


@dataclass(frozen=True, slots=True)
class Call(Generic[T]):
    """A request to any node, and the function that reads its response."""

    method: str
    target: str
    """The path and the query."""
    read: Callable[[Reply], T]
    """If this returns another call, that is sent within the same deadline, and its result counts."""
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    wait_s: float = 0.0
    """How long the node may wait for messages. This time is added to the deadline."""
    is_repeatable: bool = True
    """Whether a retry is harmless after an unknown outcome."""
    is_of_topics: bool = False
    """Whether it is a pull from several topics. Only nodes from 0.6.0 on give its retry the same leases again."""
    may_pause: bool = True
    """If this is false, a 429 or a failure of every node ends the call, and its caller decides when to try again."""
    done_codes: frozenset[str] = frozenset()
    """Error codes that mean success when they are the response to a retry after an unknown outcome."""
    result_codes: frozenset[str] = frozenset()
    """Error codes whose responses `read` turns into a result or into a more exact error."""
    is_traced: bool = True
    """Whether the request belongs to the caller's current span."""
    ambiguous_codes: frozenset[str] = frozenset()
    """Error codes that a retry gets both when the first request worked and when it could not have worked."""
    is_anonymous: bool = False
    """Whether the token is withheld, because the address may belong to somebody else."""
    brief_body: bytes | None = None
    """The body without optional details, such as tracebacks, for a node that is too old to know them."""
    older_body: bytes | None = None
    """The body to send instead if a node of an earlier release does not know a field."""
    retry_headers: Mapping[str, str] | None = None
    """Further headers to send once a request may have taken effect."""
    on_part: Callable[[], None] | None = None
    """The asynchronous transport calls this whenever a part of the response arrives."""
    divide: Callable[[ProblemError], Division[T]] | None = None
    """Takes the error with which this call was refused, and returns the smaller calls to send in its place."""
    salvage: Callable[[ProblemError], T | None] | None = None
    """Takes the error with which this call has ended, and returns what its earlier responses had achieved, or None."""


@dataclass(frozen=True, slots=True)
class Division(Generic[T]):
    """The calls that replace a refused call, and the function that joins their results.

    If `calls` is empty, the original refusal is raised.
    """

    calls: Sequence[Call[T]]
    join: Callable[[Sequence[T]], T]


@dataclass(slots=True)  # A frozen one takes three times as long to create.
class Send:
    """Tells the transport to send the call to the node, and to wait for the response."""

    node: Node
    call: Call[Any]
    timeout_s: float
    """The longest time in which no byte moves. A large message on a slow link may take longer as a whole."""
    left_s: float
    """The longest time for the whole request."""
    addresses: Sequence[Node] = ()
    """All addresses to which the call can go. This is empty for a probe, which `silence.py` does not watch."""
    is_first: bool = False
    """Whether none of this call's earlier requests has timed out or found its node's machine unreachable."""

    @property
    def connect_s(self) -> float:
        """The timeout for connecting, or infinity if the transport's usual one applies.

        It is short only if the client has measured its network's delay, and a retry could reach another node.
        """
        health = self.node.health
        if not self.is_first or (len(self.addresses) == 1 and len(health.members) <= 1):
            return math.inf
        known = (each.health.patience_s for each in self.addresses if each.health.heard_at > -math.inf)
        return max(known, default=math.inf) + PATIENCE_S / 2

    def broken(self, error: OSError, *, was_sent: bool) -> Broken:
        """Describes an error that the transport met."""
        cause = "timed out" if isinstance(error, TimeoutError) else error.strerror or str(error)
        is_silence = isinstance(error, TimeoutError) or error.errno in NO_ROUTE
        if not was_sent:
            return Broken(f"cannot connect to {self.node.name}: {cause}", was_sent, is_silence)
        return Broken(f"{self.node.name} did not respond to {_named(self.call)}: {cause}", was_sent, is_silence)


@dataclass(slots=True)
class Probe(Send):
    """Tells the transport to find out whether an address responds."""

    member: str | None = None
    """If this is set, the probe takes a connection that has led to this node, or else a new one."""

    @classmethod
    def of(cls, node: Node, call: Call[None], patience_s: float, *, member: str | None = None) -> Probe:
        """Connecting and responding may each take `patience_s`."""
        return cls(node, call, patience_s, 2 * patience_s, member=member)


@dataclass(frozen=True, slots=True)
class Pause:
    """Tells the transport to wait."""

    seconds: float


Steps = Generator[Send | Pause, Reply | Broken | None, T]
PROBE: Call[None] = Call("GET", "/readyz", lambda _: None)
ANONYMOUS_PROBE = replace(PROBE, is_anonymous=True)
LIVE = replace(ANONYMOUS_PROBE, target="/livez")
START = replace(ANONYMOUS_PROBE, target="/")
_BEFORE_0_6 = re.compile(rb'"version": ?"0\.[0-5]\.')


def exchange(
    call: Call[T], configured: Nodes, homes: Homes | None = None, *, timeout_s: float, seeks_leader: bool = True
) -> Steps[T]:
    """Yields steps for the transport, receives their outcomes, and returns the result. Raises: ProblemError."""
    deadline = configured.now() + timeout_s
    try:
        result = yield from _retried(call, configured, homes, timeout_s=timeout_s, seeks_leader=seeks_leader)
    except ProblemError as refusal:
        if call.salvage is not None and (achieved := call.salvage(refusal)) is not None:
            return achieved
        if call.divide is None or not (division := call.divide(refusal)).calls:
            raise
    else:
        if type(result) is not Call:
            return result
        following = cast("Call[T]", result)
        return (yield from exchange(following, configured, homes, timeout_s=max(deadline - configured.now(), 0)))
    results: list[T] = []
    for part in division.calls:
        try:
            results.append(
                (yield from exchange(part, configured, homes, timeout_s=max(deadline - configured.now(), 0)))
            )
        except ProblemError as error:
            if not results:
                raise
            raise UnknownOutcome(f"a part of {_named(call)} was done, and the next failed: {error.message}") from error
    return division.join(results)


def _retried(
    call: Call[T], configured: Nodes, homes: Homes | None, *, timeout_s: float, seeks_leader: bool
) -> Steps[T]:
    if call.is_traced and (trace := trace_headers()):
        call = replace(call, headers={**trace, **call.headers})
    deadline = configured.now() + timeout_s + call.wait_s
    home = homes.of(call.target) if homes else None
    if seeks_leader and timeout_s > 2 * PROBE_S:
        yield from _probe(configured, home)
    nodes = (home and home.usable()) or configured
    if len(nodes.all) > 1 and nodes.choose().health.heard_at + KNOWN_S < nodes.now():
        yield from _greet(nodes, timeout_s)
    is_first = may_stay = True
    tried: set[Node] = set()
    may_be_done = False
    refusal: ProblemError | None = None
    pause_s, try_s = PAUSE_S, TRY_S
    while True:
        node = nodes.choose(tried)
        if call.is_of_topics and node.release_known_until < nodes.now():
            yield from _learn_release(node, nodes.now(), deadline)
        sent_at = nodes.now()
        left_s = max(deadline - sent_at, 0.001)
        if call.brief_body is not None and nodes.now() < node.brief_until:
            call = replace(call, body=call.brief_body, brief_body=None)
        silence_s = min(left_s, try_s + call.wait_s) if call.is_repeatable else left_s
        addresses = nodes.all if nodes is configured else nodes.all + configured.all
        reply = yield Send(node, call, silence_s, left_s, addresses, is_first)
        assert reply is not None
        error = error_of(reply, call, node)
        if call.brief_body is not None and isinstance(error, UnknownField):
            node.brief_until = nodes.now() + BRIEF_S
            call = replace(call, body=call.brief_body, brief_body=None)
            continue
        if call.older_body is not None and isinstance(error, UnknownField):
            call = replace(call, body=call.older_body, older_body=None)
            continue
        if error is None or error.code.code in call.result_codes | (call.done_codes if may_be_done else set()):
            assert isinstance(reply, Reply)
            if HOME not in reply.headers:
                nodes.worked(node, _member(reply, NODE), _member(reply, LEADER))
            else:  # A relayed response names the members of another shard.
                nodes.worked(node, node.id)
                if homes:
                    homes.learn(call.target, node, reply.headers)
            try:
                return call.read(reply)
            except ProblemError as refused:
                error = refused
            except (ValueError, KeyError, TypeError, RecursionError) as cause:
                text = f"the response of {node.name} to {_named(call)} cannot be read: {cause}"
                error = _no_response(call, text, was_sent=True)
                # Without a declared length, a response that was cut looks complete.
                if "content-length" in reply.headers or "transfer-encoding" in reply.headers:
                    raise (ProxyError(text) if call.method == "GET" else error) from cause
        elif isinstance(reply, Reply):
            refusal = error
        is_unknown = isinstance(error, UnknownOutcome)
        is_foreign_success = isinstance(reply, Reply) and reply.status in SUCCESSES and not reply.is_success
        if is_foreign_success or not (error.code.is_retryable or (is_unknown and call.is_repeatable)):
            if may_be_done and (isinstance(error, NEVER_LOOKED_AT) or error.code.code in call.ambiguous_codes):
                raise _unknown_after(call, error) from error
            raise error
        may_be_done = may_be_done or is_unknown
        if is_unknown and call.retry_headers is not None:
            call = replace(call, headers={**call.headers, **call.retry_headers}, retry_headers=None)
        wait_s, may_be_balanced = 0.0, False
        if error.code.status == HTTPStatus.TOO_MANY_REQUESTS:
            wait_s = _retry_after_s(reply)
        elif is_unknown and may_stay and "shard" in error.details:
            may_stay = False  # Retry here: this node now knows which node of that shard is silent.
        else:
            if isinstance(reply, Broken) and reply.is_silence:
                is_first = False
                if node.health.heard_at < sent_at:
                    node.health.fell_silent(nodes.now())
                elif nodes.now() >= sent_at + silence_s:
                    try_s *= TRY_GROWTH
                may_be_balanced = node.health.heard_at >= sent_at and len(nodes.all) == 1
            if error.code.code not in OTHER_SHARD_CODES:
                nodes.failed(node)
            tried.add(node)
            if nodes is configured and nodes.are_exhausted(tried):
                yield from _revive(nodes, pause_s, deadline)
            if nodes.are_exhausted(tried):
                tried.clear()
                if nodes is configured:
                    wait_s, pause_s = pause_s * (1 + nodes.chance()) / 2, min(pause_s * 2, PAUSE_S_MAX)
                nodes = configured
        if wait_s and not call.may_pause:
            if may_be_done and not is_unknown:
                raise _unknown_after(call, error) from error
            raise error
        if nodes.now() + wait_s >= deadline:
            raise _given_up(error, refusal, may_be_done=may_be_done, timeout_s=timeout_s) from refusal
        if wait_s:
            yield Pause(wait_s)
        if may_be_balanced:  # This follows the pause, during which another probe could take or close the connection.
            yield from _connect_past_silence(node, deadline - nodes.now())
        if call.wait_s:
            call = _waiting_at_most(call, deadline - nodes.now() - timeout_s / 2)


def _waiting_at_most(call: Call[T], wait_s: float) -> Call[T]:
    """Limits a retry's long poll to `wait_s`, or else the deadline would cut it off with an unknown outcome."""
    if call.wait_s <= wait_s:
        return call
    wait_ms = max(int(wait_s * 1000), 1)
    target = re.sub(r"(?<=[?&]waitMs=)\d+", str(wait_ms), call.target)
    body = re.sub(rb'(?<=[{,]"waitMs":)\d+', b"%d" % wait_ms, call.body)
    return replace(call, target=target, body=body, wait_s=wait_ms / 1000)


def _greet(nodes: Nodes, timeout_s: float) -> Steps[None]:
    """Probes addresses until one responds promptly, and makes that the one in use. The call reuses the connection."""
    if nodes.now() < nodes.greeted_at + KNOWN_S:
        while nodes.now() < min(nodes.greeting_until, nodes.greeted_at + timeout_s / 2):
            yield Pause(GREETING_LOOK_S)
        return
    patience_s = min(GREETING_S, timeout_s * GREETING_SHARE)
    nodes.greeted_at = nodes.now()
    nodes.greeting_until = nodes.greeted_at + GREETINGS_MAX * patience_s + GREETING_LOOK_S
    passed: list[Node] = []
    node = nodes.choose()
    for _ in range(GREETINGS_MAX):
        reply = yield Probe(node, LIVE, patience_s, patience_s)
        if isinstance(reply, Reply):
            break
        # So short a time proves nothing on a slow link, so it does not count as a failure.
        passed.append(node)
        node = nodes.choose(passed)
    nodes.greeting_until = -math.inf


def _connect_past_silence(node: Node, left_s: float) -> Steps[None]:
    """Opens connections with probes until one gets a response, so that the retry can use that connection.

    A load balancer might otherwise send the retry to the silent node again.
    """
    patience_s = node.health.patience_s
    for _ in range(min(RECONNECTS_MAX, int(left_s / 2 / patience_s))):
        reply = yield Probe(node, LIVE, patience_s, patience_s)
        if not (isinstance(reply, Broken) and reply.is_silence):
            return


def _learn_release(node: Node, now: float, deadline: float) -> Steps[None]:
    """Asks a node for its release. One before 0.6.0 is asked again after `BRIEF_S`, since it may be upgraded."""
    node.release_known_until = now + BRIEF_S
    patience_s = max(min(node.health.patience_s, (deadline - now) / 8), 0.001)
    reply = yield Probe.of(node, START, patience_s)
    if isinstance(reply, Reply) and reply.is_success:
        node.ignores_pull_id = _BEFORE_0_6.search(reply.body) is not None
        if not node.ignores_pull_id:
            node.release_known_until = math.inf


def _revive(nodes: Nodes, pause_s: float, deadline: float) -> Steps[None]:
    """Probes a silent node, because all others have failed. The probe gets more time as the call's pauses grow."""
    if (node := nodes.next_to_revive()) is not None:
        patience_s = max(node.health.patience_s, 2 * pause_s)
        left_s = min(2 * patience_s, (deadline - nodes.now()) / 2)
        if left_s > 0:
            node.health.fell_silent(nodes.now() + patience_s)  # Other calls don't probe it meanwhile.
            yield Probe(node, LIVE, min(patience_s, left_s), left_s)


def _probe(configured: Nodes, home: Home | None) -> Steps[None]:
    """Sends at most one probe, to find out whether a member of the home is reachable, or where the leader is."""
    if home is not None and (candidate := home.next_to_prove()) is not None:
        reply = yield Send(candidate, ANONYMOUS_PROBE, PROBE_S, PROBE_S)
        if isinstance(reply, Reply) and reply.is_success and reply.headers.get(CLUSTER) == home.cluster_id:
            home.proven(candidate, _member(reply, NODE))
        return
    nodes = (home and home.usable()) or configured
    if (candidate := nodes.next_to_probe()) is not None:
        reply = yield Send(candidate, PROBE, PROBE_S, PROBE_S)
        if isinstance(reply, Reply) and reply.is_success and (node_id := _member(reply, NODE)):
            nodes.probed(candidate, node_id)


def _member(reply: Reply, header: str) -> str | None:
    """Returns the node id in a header, with its shard if there are several, because ids may repeat between shards."""
    node_id, shard = reply.headers.get(header), reply.headers.get(SHARD)
    return f"{shard}/{node_id}" if shard and node_id else node_id


def error_of(reply: Reply | Broken, call: Call[T], node: Node) -> ProblemError | None:
    """Returns the error that the outcome of a request stands for, or None if the request succeeded."""
    if isinstance(reply, Broken):
        return _no_response(call, reply.reason, was_sent=reply.was_sent)
    if reply.is_success:
        return None
    try:
        problem = msgspec.json.decode(reply.body, type=dict[str, object])
    except ValueError:
        problem = {}
    # API gateways have error documents with a `code` too, and a newer node may have codes that are unknown here.
    if "code" in problem and (NODE in reply.headers or str(problem["code"]) in ERROR_CODES):
        return problem_of(problem, status=reply.status)
    return _proxy_error(reply, call, node)


def _proxy_error(reply: Reply, call: Call[T], node: Node) -> ProblemError:
    """Returns the error for a response that is neither a node's success nor a node's problem document."""
    status, request = reply.status, _named(call)
    details: dict[str, object] = {"status": status}
    if status in REDIRECTS:
        details["location"] = location = reply.headers.get("location", "")
        text = (
            f"a proxy at {node.name} redirected {request} to {quoted(location)} with status {status}; the client "
            "follows no redirects, so give it the address at which the nodes respond"
        )
        return ProxyError(text, details=details)
    if status in SUCCESSES:
        text = f"{node.name} responded to {request} with status {status}, but without the header FalconQ-Node"
        if call.method == "GET" or "html" in reply.headers.get("content-type", ""):
            return ProxyError(f"{text}; it may be a sign-in page or another service", details=details)
        return UnknownOutcome(f"{text}; it is not a node, or a proxy removes that header", details=details)
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        # A proxy also sends 502, 503 and 504 after it has passed the request on.
        return _no_response(call, f"a proxy at {node.name} responded to {request} with status {status}", was_sent=True)
    text = f"a proxy at {node.name} refused {request} with status {status}"
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        text += f"; the body has {len(call.body)} bytes, so raise the proxy's limit (client_max_body_size in nginx)"
    elif status == HTTPStatus.NOT_FOUND:
        text += "; check the address and its path"
    return PROXY_REFUSALS.get(status, ProxyError)(text, details=details)


def _no_response(call: Call[T], text: str, *, was_sent: bool) -> ProblemError:
    """A GET changes nothing, so its outcome is never unknown."""
    return (UnknownOutcome if was_sent and call.method != "GET" else Unreachable)(text)


def _unknown_after(call: Call[T], error: ProblemError) -> UnknownOutcome:
    text = f"{_named(call)} got no response and may have taken effect; its retry failed: {error.message}"
    return UnknownOutcome(text)


def _named(call: Call[T]) -> str:
    return f"{call.method} {call.target.partition('?')[0]}"


def _retry_after_s(reply: Reply | Broken) -> float:
    wait_s = retry_after_s(reply.headers.get("retry-after", "")) if isinstance(reply, Reply) else None
    return PAUSE_S_MAX if wait_s is None else max(wait_s, PAUSE_S)


def _given_up(
    error: ProblemError, refusal: ProblemError | None, *, may_be_done: bool, timeout_s: float
) -> ProblemError:
    """Returns the error of a call that has reached its deadline.

    `refusal` is the last error that a node sent. It is quoted too, because `error` may be only the timeout of a retry.
    """
    text = f"{error.message} (gave up; the timeout is {timeout_s:g} s)"
    if refusal is not None and refusal is not error:
        text += f"; the last response was: {refusal.message}"
    if may_be_done:
        return UnknownOutcome(
            text if isinstance(error, UnknownOutcome) else f"a try may have taken effect; then: {text}"
        )
    return type(error)(text, code=error.code, details=error.details)
