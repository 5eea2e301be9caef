"""The SQS endpoint: it authenticates a request, decodes it, and renders the result of its action.

The gateway serves the connections and applies its limits, origin checks, quotas, audit log and telemetry. For those,
each action is a route named `sqs:<action>`.
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

from multidict import istr

from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.server.auth.caller import ANYONE, Caller
from falconq_cluster.server.auth.key_pairs import secret_access_key
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response, Settlement, Subject
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.declarations import PROBLEMS_OF_WRITES, HttpOperation
from falconq_cluster.server.gateway.http.access import REFUSALS, Access
from falconq_cluster.server.gateway.http.endpoints import Exchange
from falconq_cluster.server.gateway.http.gate import BODY_UNIT, LoadGate, units_of_body
from falconq_cluster.server.gateway.http.routing import NO_VARIABLES, Request, Route
from falconq_cluster.server.gateway.ports import TokenService
from falconq_cluster.server.gateway.rendering.problems import retry_ms
from falconq_cluster.server.machine.format.records import read_headers
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.machine.views.sqs_queues import QueueView
from falconq_cluster.server.sqs import requests
from falconq_cluster.server.sqs.context import RequestContext, Result
from falconq_cluster.server.sqs.errors import NAMESPACE, text_of, type_of
from falconq_cluster.server.sqs.move_actions import MoveActions
from falconq_cluster.server.sqs.names import ACCOUNT, DEFAULT_REGION
from falconq_cluster.server.sqs.protocol import errors, json_protocol, query_protocol
from falconq_cluster.server.sqs.protocol.errors import AwsError, shown
from falconq_cluster.server.sqs.protocol.signatures import Claim, read_claim, region_of
from falconq_cluster.server.sqs.queue_actions import AllShards, QueueActions
from falconq_cluster.server.sqs.receiving import Receiving, message_id_of
from falconq_cluster.server.sqs.sending import Sending

TARGET_PREFIX = "AmazonSQS."
METHODS = ("POST", "GET")
REQUEST_ID, QUERY_ERROR = "x-amzn-RequestId", "x-amzn-query-error"
RETRY_AFTER = "x-amz-retry-after"
"""SDKs read this header, which is in milliseconds, and ignore `Retry-After`."""
RECEIVE = "ReceiveMessage"
LIMITED_RECEIVE_MS = 1000
"""A receive that returns nothing because of a limit takes at least this long, so a worker's loop does not spin."""

_CONTENT_TYPE, _TARGET, _TRACE_ID = map(istr, ("Content-Type", json_protocol.TARGET, "X-Amzn-Trace-Id"))
_HOST = re.compile(r"[A-Za-z0-9_.:\[\]-]{1,300}")
_QUEUE_PATH = re.compile(r"/[0-9]{12}/[^/]+/?")
_PREFIX = re.compile(r"(?:/[A-Za-z0-9_.~%-]{1,100}){1,10}")
_JSON_START = re.compile(rb"\s*+\{")
_KEPT_HEADERS = ("Retry-After", "Connection")

Handler = Callable[[RequestContext, Any], Awaitable[Result | None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class SqsSettings:
    """The node's settings that concern the endpoint; docs/reference/configuration.md explains them."""

    url: str
    has_tls: bool
    secrets: Sequence[str]
    body_bytes_max: int
    long_poll_ms_max: int
    heavy_requests_max: int


@dataclass(frozen=True, slots=True)
class Action:
    name: str
    parameters: type[requests.Parameters]
    handler: Handler
    role: Role
    """The role that a caller needs for the queue.

    It can differ from the role in `route`, which decides only how the request is audited.
    """
    route: Route


class SqsEndpoint:
    """Implements `gateway.http.endpoints.Endpoint`."""

    response_headers: Sequence[str] = (REQUEST_ID, QUERY_ERROR, RETRY_AFTER, "Date")

    def __init__(
        self,
        settings: SqsSettings,
        *,
        service: Broker,
        queues: QueueService,
        access: Access,
        tokens: TokenService,
        clock: Clock,
        all_shards: AllShards,
    ) -> None:
        self.settings, self.access, self.clock = settings, access, clock
        self._tokens = tokens
        self._url_path = urlsplit(settings.url).path.rstrip("/")
        self.gate = LoadGate(clock, units=settings.heavy_requests_max)
        self.route = Route(METHODS, "sqs", _run, _operation("", Role.ANY), settings.body_bytes_max)
        self.actions: dict[str, Action] = {}
        self._add_actions(service, queues, all_shards)
        self._id_prefix, self._id_numbers = str(uuid4())[:24], count()

    def _add_actions(self, service: Broker, queues: QueueService, all_shards: AllShards) -> None:
        managing, moving = QueueActions(queues, lambda: frozenset(self.actions), all_shards), MoveActions(queues)
        sending = Sending(service, queues)
        receiving = Receiving(service, queues, wait_ms_max=self.settings.long_poll_ms_max)
        table: tuple[tuple[str, type[requests.Parameters], Handler, Role], ...] = (
            ("SendMessage", requests.SendMessage, sending.send, Role.PUBLISH),
            ("SendMessageBatch", requests.SendMessageBatch, sending.send_batch, Role.PUBLISH),
            ("ReceiveMessage", requests.ReceiveMessage, receiving.receive, Role.CONSUME),
            ("DeleteMessage", requests.SettleMessage, receiving.delete, Role.CONSUME),
            ("DeleteMessageBatch", requests.SettleMessageBatch, receiving.delete_batch, Role.CONSUME),
            ("ChangeMessageVisibility", requests.SettleMessage, receiving.change_visibility, Role.CONSUME),
            (
                "ChangeMessageVisibilityBatch",
                requests.SettleMessageBatch,
                receiving.change_visibility_batch,
                Role.CONSUME,
            ),
            ("GetQueueUrl", requests.GetQueueUrl, managing.get_url, Role.ANY),
            ("GetQueueAttributes", requests.GetQueueAttributes, managing.get_attributes, Role.ANY),
            ("ListQueues", requests.ListQueues, managing.list_queues, Role.ANY),
            ("ListQueueTags", requests.OfQueue, managing.list_tags, Role.ANY),
            ("ListDeadLetterSourceQueues", requests.ListDeadLetterSourceQueues, managing.list_sources, Role.ANY),
            ("ListMessageMoveTasks", requests.ListMessageMoveTasks, moving.list_tasks, Role.ANY),
            ("CreateQueue", requests.CreateQueue, managing.create, Role.MANAGE),
            ("DeleteQueue", requests.OfQueue, managing.delete, Role.MANAGE),
            ("PurgeQueue", requests.OfQueue, managing.purge, Role.MANAGE),
            ("SetQueueAttributes", requests.SetQueueAttributes, managing.set_attributes, Role.MANAGE),
            ("TagQueue", requests.TagQueue, managing.tag, Role.MANAGE),
            ("UntagQueue", requests.UntagQueue, managing.untag, Role.MANAGE),
            ("AddPermission", requests.AddPermission, managing.add_permission, Role.MANAGE),
            ("RemovePermission", requests.RemovePermission, managing.remove_permission, Role.MANAGE),
            ("StartMessageMoveTask", requests.StartMessageMoveTask, moving.start, Role.MANAGE),
            ("CancelMessageMoveTask", requests.CancelMessageMoveTask, moving.cancel, Role.MANAGE),
        )
        for name, parameters, handler, role in table:
            route = Route(METHODS, f"sqs:{name}", _run, _operation(name, role))
            # CreateQueue's handler requires `manage` only for a new queue.
            needed = Role.ANY if name == "CreateQueue" else role
            self.actions[name] = Action(name, parameters, handler, needed, route)

    def exchange(self, request: Request) -> SqsExchange:
        return SqsExchange(self, request)

    def next_request_id(self) -> str:
        """Returns a unique id in the form of a UUID. A counter is much cheaper than a new UUID for each request."""
        return f"{self._id_prefix}{next(self._id_numbers):012x}"

    async def check_key(self, claim: Claim) -> None:
        """Returns if the access key id names a valid token. Raises: AwsError, not_ready."""
        if self._owner(claim) is not None:
            return
        # The token may have just been created through another node.
        is_known = claim.access_key_id in self._tokens.tokens()
        await (self._tokens.refresh_briefly() if is_known else self._tokens.confirm())
        if self._owner(claim) is None:
            raise _unknown_key()

    async def signer(self, claim: Claim, path: str, body: bytes) -> Caller:
        """Returns the caller whose key made the signature. Raises: AwsError."""
        body_digest = sha256(body).hexdigest()
        caller = self._signer(claim, path, body_digest)
        if caller is None:
            await self._tokens.refresh_briefly()  # The token may have just been replaced through another node.
            caller = self._signer(claim, path, body_digest)
        if caller is not None:
            return caller
        if self._owner(claim) is None:
            raise _unknown_key()
        text = (
            f"the signature does not match for the path {quoted(path)}; check the secret access key, that proxies "
            "keep the Host header, and that a path prefix which a proxy removes is part of sqs_url"
        )
        raise AwsError(errors.WRONG_SIGNATURE, text)

    def digest_of(self, caller: Caller) -> bytes:
        """Returns the digest of the caller's token.

        The token must still exist, so call this right after authentication.
        """
        return self._tokens.tokens()[caller.name].digest

    async def holder(self, digest: bytes) -> Caller:
        """Returns the caller whose signature another node has verified. Raises: AwsError, not_ready."""
        if self.access.caller_of(digest) is None:
            await self._tokens.confirm()
        caller = self.access.caller_of(digest)
        if caller is None:
            raise AwsError(errors.UNKNOWN_KEY, "the queue's shard does not know the token of the access key id")
        return caller

    def _owner(self, claim: Claim) -> Caller | None:
        token = self._tokens.tokens().get(claim.access_key_id)
        return None if token is None else self.access.caller_of(token.digest)

    def _signer(self, claim: Claim, path: str, body_digest: str) -> Caller | None:
        caller = self._owner(claim)
        if caller is None:
            return None
        for signed_path in self._signed_paths(path):
            signature = claim.signature(signed_path, body_digest)
            for secret in self.settings.secrets:
                if signature.is_made_with(secret_access_key(secret, self.digest_of(caller))):
                    return caller
        return None

    def _signed_paths(self, path: str) -> tuple[str, ...]:
        """Returns the paths that the client may have signed, since a proxy may have stripped the path of `sqs_url`."""
        prefix = self._url_path
        if not prefix:
            return (path,)
        return (path, prefix + path, prefix) if path == "/" else (path, prefix + path)


def _unknown_key() -> AwsError:
    return AwsError(errors.UNKNOWN_KEY, "the access key id is not the name of a valid token")


def _operation(action: str, role: Role) -> HttpOperation:
    return HttpOperation(
        id=f"sqs{action}",
        summary=action,
        tag="SQS",
        role=role,
        replies=(),
        problems=() if role == Role.ANY else PROBLEMS_OF_WRITES,
        has_large_responses=action == RECEIVE,
        may_wait=action == RECEIVE,
        publishes=role == Role.PUBLISH,
        settles=role == Role.CONSUME and action != RECEIVE,
        is_hot=True,
    )


def _unknown_action(name: str, kind: errors.ErrorType) -> AwsError:
    return AwsError(kind, f"The action {shown(name)} is not valid for this endpoint.")


def _run(request: Request) -> Awaitable[Response]:
    assert isinstance(request, SqsExchange)
    return request.run()


class SqsExchange(Exchange):
    """One request, from its bytes to its response. It also implements `RequestContext`."""

    __slots__ = (
        "_action",
        "_endpoint",
        "_parameters",
        "_target",
        "about",
        "index",
        "queue",
        "queue_name",
        "settlement",
    )

    _action: Action
    _parameters: requests.Parameters

    def __init__(self, endpoint: SqsEndpoint, inner: Request) -> None:
        super().__init__(inner)
        self._endpoint, headers = endpoint, self.all_headers
        is_form = headers.get(_CONTENT_TYPE, "").lower().startswith(query_protocol.FORM_TYPE)
        self._target = None if is_form else headers.get(_TARGET)
        """The header `X-Amz-Target`, which names the action in the JSON protocol.

        It is None for a request of the Query protocol, even if its client sends the header.
        """
        self.queue_name = ""
        self.index: int | None = None
        self.about: Subject | None = None
        self.settlement: Settlement | None = None
        self.queue: QueueView | None = None

    @property
    def kind(self) -> str:
        """The action's route name, or a generic name while the action is unknown.

        Only the JSON protocol names the action before the body is read.
        """
        action = self._endpoint.actions.get((self._target or "").removeprefix(TARGET_PREFIX))
        return self.operation.id if action is None else action.route.pattern

    def asked_wait_ms(self) -> int | None:
        assert isinstance(self._parameters, requests.ReceiveMessage)
        wait_s = self._parameters.wait_time_seconds
        return None if wait_s is None else wait_s * 1000

    def message_id(self, native_id: str, headers: bytes | None = None) -> str:
        return native_id if self.queue is None else message_id_of(self.queue, native_id, read_headers(headers))

    @property
    def region(self) -> str:
        return region_of(self.all_headers, self.query) or DEFAULT_REGION

    @property
    def trace_header(self) -> str | None:
        return self.all_headers.get(_TRACE_ID)

    def url_of(self, queue: str) -> str:
        settings, host = self._endpoint.settings, self.all_headers.get("Host", "")
        scheme = "https" if settings.has_tls or self.all_headers.get("X-Forwarded-Proto") == "https" else "http"
        own = f"{scheme}://{host if _HOST.fullmatch(host) else 'localhost'}{self._path_prefix()}"
        return f"{settings.url.rstrip('/') or own}/{ACCOUNT}/{queue}"

    def _path_prefix(self) -> str:
        """Returns the path under which a proxy serves the endpoint, if the proxy has passed it on."""
        path = self.raw_path.rstrip("/")
        if found := _QUEUE_PATH.search(path):
            path = path[: found.start()]
        elif isinstance(self._parameters, requests.OfQueue):
            path = path.removesuffix(f"/{self.queue_name}")
        return path if _PREFIX.fullmatch(path) else ""

    async def identify(self) -> None:
        endpoint, signer = self._endpoint, None if self.hop is None else self.hop.signer
        try:
            is_unread = signer is None and not self._inner.has_whole_body
            claim = await self._claim() if is_unread and endpoint.access.is_on else None
            body = await self.body()
            if len(body) > BODY_UNIT:
                # Wait until the node has capacity for a large body. The capacity stays reserved until this loop
                # iteration ends, so it also covers the hashing and decoding below.
                async with endpoint.gate.passed(units_of_body(len(body)), deadline_ms=self.deadline_ms):
                    pass
            needs_key = endpoint.access.is_on  # Access control may have been turned on while the body arrived.
            if needs_key and signer is not None:
                self.caller = await endpoint.holder(signer)
            elif needs_key:
                self.caller = await endpoint.signer(claim or await self._claim(), self.raw_path, body)
                self.signer = endpoint.digest_of(self.caller)
            self._decode(body)
        except FalconQError as error:
            if error.code.code in REFUSALS:
                endpoint.access.refusals.add(self, error, "" if self.caller is ANYONE else self.caller.name)
            raise

    async def _claim(self) -> Claim:
        """Checks the signature's fields and key id, so that the body of an unsigned request is never read.

        Raises: AwsError, not_ready.
        """
        claim = read_claim(
            self.method, self.query, self.all_headers, service="sqs", now_ms=self._endpoint.clock.wall_ms()
        )
        await self._endpoint.check_key(claim)
        return claim

    def _decode(self, body: bytes) -> None:
        if self._target is None and (_JSON_START.match(body) or not (body or self.query)):
            # Treat a JSON or empty body as the JSON protocol, even though curl labels every body as a form. The body
            # and the query are always signed, so changing the content type can't turn a signed JSON request into a form
            # with another action.
            self._target = self.all_headers.get(_TARGET)
        if self._target is not None:
            name = self._target.removeprefix(TARGET_PREFIX)
            action = self._choose(name if name != self._target else "", errors.UNKNOWN_OPERATION)
            self._parameters = json_protocol.read_parameters(body, action.parameters)
        else:
            form = query_protocol.read_form(b"&".join((self.query.encode(errors="surrogateescape"), body)))
            if "Action" not in form:
                raise AwsError(errors.MISSING_ACTION, "this is an SQS endpoint, and the request names no action")
            action = self._choose(form["Action"], errors.INVALID_ACTION)
            if action.name in ("CreateQueue", "ListQueues") and _QUEUE_PATH.fullmatch(self.raw_path):
                raise _unknown_action(action.name, errors.INVALID_ACTION)
            self._parameters = query_protocol.read_parameters(form, action.parameters, action.name, requests.VOCABULARY)
        self.queue_name = requests.queue_name_of(self._parameters, lambda: self.raw_path)
        self.topic = topic_of(self.queue_name)
        self.variables = {"topic": self.topic} if self.topic else NO_VARIABLES

    def _choose(self, name: str, unknown: errors.ErrorType) -> Action:
        action = self._endpoint.actions.get(name)
        if action is None:
            raise _unknown_action(self._target or name, unknown)
        self._action, self.route, self.operation = action, action.route, action.route.operations[self.method]
        self.role = action.role
        return action

    async def run(self) -> Response:
        return self._success(self._action.name, await self._action.handler(self, self._parameters))

    def _success(self, action: str, result: Result | None, headers: Mapping[str, str] = {}) -> Response:
        request_id = self._endpoint.next_request_id()
        if self._target is None:
            body = query_protocol.write_result(action, result, request_id, requests.VOCABULARY)
        else:
            body = json_protocol.write_result(result)
        return self._response(body, 200, {**headers, REQUEST_ID: request_id})

    def _is_limited_receive(self, error: FalconQError) -> bool:
        """Whether a receive has hit a temporary limit. It gets an empty result, as workers treat errors as fatal."""
        # An overloaded node refuses a request before reading its body, so only `X-Amz-Target` shows the action.
        is_receive = self.operation.may_wait or self._target == TARGET_PREFIX + RECEIVE
        return is_receive and type_of(error) is errors.THROTTLED

    def pause_ms(self, error: FalconQError) -> int:
        is_small = (
            0 < int(self.all_headers.get("Content-Length", 0)) <= BODY_UNIT
        )  # Only small requests are paused, because the body stays in memory during the pause.
        if not is_small or not self._is_limited_receive(error):
            return 0
        return max(self.started_ns // 1_000_000 + LIMITED_RECEIVE_MS - self._endpoint.clock.monotonic_ms(), 0)

    def failure(self, error: FalconQError, native: Response) -> Response:
        kind, request_id = type_of(error), self._endpoint.next_request_id()
        text = text_of(error, is_query=self._target is None)
        own = {name: native.headers[name] for name in _KEPT_HEADERS if name in native.headers}
        if self._is_limited_receive(error):
            return self._success(RECEIVE, {}, own)
        own[REQUEST_ID] = request_id
        if "Retry-After" in own:
            own[RETRY_AFTER] = str(retry_ms(error))
        if self._target is None:
            body = query_protocol.write_error(kind, text, request_id, requests.VOCABULARY)
        else:
            body = json_protocol.write_error(NAMESPACE, kind, text)
            own[QUERY_ERROR] = f"{kind.code};{kind.fault}"
        self.about = self.settlement = None
        return self._response(body, kind.status, own)

    def _response(self, body: bytes, status: int, headers: dict[str, str]) -> Response:
        if self.method == "GET":
            headers["Cache-Control"] = "no-store"
        content_type = query_protocol.CONTENT_TYPE if self._target is None else json_protocol.CONTENT_TYPE
        about, self.about = self.about, None  # The stored messages must not outlast the response in memory.
        settlements = () if self.settlement is None else (self.settlement,)
        return Response(body, status, content_type, self.index, headers, about=about, settlements=settlements)
