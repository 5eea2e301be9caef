"""The HTTP server of a node. It listens, dispatches requests, turns errors into responses, and drains.

Rules:
- Connections, requests in progress and every part of a request are bounded.
- An unexpected error is logged and reported as `internal`. Its details are never sent.
- A client that disconnects cancels only its own wait.
- Frequent requests take the lane (`http/lane.py`), and aiohttp parses all others. Both use the same handlers.
- Every response names the node, the leader and the log index that it reflects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from ssl import SSLContext
from typing import cast

import structlog
from aiohttp import web
from msgspec.structs import replace

from falconq_cluster.broker.api.publish import Published, PublishResult
from falconq_cluster.broker.quotas.publishes_in_progress import AdmissionControl
from falconq_cluster.broker.quotas.token_quotas import Usage, Usages
from falconq_cluster.clock import Clock
from falconq_cluster.config.addresses import Address
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import HttpOperation
from falconq_cluster.gateway.http.access import Access, WebTokenVerifier
from falconq_cluster.gateway.http.compression import COMPRESSED_BYTES_MIN, compressed
from falconq_cluster.gateway.http.connections import BoundedServer, ClientConnection
from falconq_cluster.gateway.http.endpoints import Endpoint, EndpointRouter, Exchange, with_port_advice
from falconq_cluster.gateway.http.heads import HEADERS_MAX, Head, Heads
from falconq_cluster.gateway.http.lane import Lane, LaneCall, LaneConnection
from falconq_cluster.gateway.http.listener import ClientListener
from falconq_cluster.gateway.http.origins import Origins, PageRules
from falconq_cluster.gateway.http.request_budget import RequestBudget
from falconq_cluster.gateway.http.routing import NO_HEADERS, NO_VARIABLES, Response, Route, Router
from falconq_cluster.gateway.http.sender import Sender
from falconq_cluster.gateway.http.wire import HttpCall, WireAnswer, WireStream, encode_answer, framing_doubt
from falconq_cluster.gateway.limits import GatewayLimits
from falconq_cluster.gateway.ports import Begun, NodeStatus, QueueManager, Service, TokenService
from falconq_cluster.gateway.rendering.answers import created_answer, published_answer
from falconq_cluster.gateway.rendering.problems import NO_ROUTE, defect, error_of_defect, problem
from falconq_cluster.gateway.routes.publish import BASIC_PUBLISH, PUBLISH, LanePublishes
from falconq_cluster.gateway.routes.routes import all_routes
from falconq_cluster.gateway.shards.port import ShardConnection
from falconq_cluster.gateway.shards.relay import Relay
from falconq_cluster.gateway.shards.shards import Shards
from falconq_cluster.gateway.shards.wire import Relayed
from falconq_cluster.gateway.telemetry.requests import FAST, GENERAL, RELAYED, AnsweredRequests, RequestTracing
from falconq_cluster.machine.operations.quota_refusals import QUOTA_EXCEEDED
from falconq_cluster.telemetry import Metrics

log = structlog.get_logger(__name__)

Ending = PublishResult | FalconQError | Response
LEAVE_MS = 300
"""How long a stopping node still serves open connections. A busy client's next request arrives sooner."""
LEAVE_POLL_S = 0.02
LINGER_SECONDS = 2.0
"""How long the rest of a refused body is read and dropped, so that the client sees the refusal and not a reset."""


class Gateway:
    """Serves one node's routes."""

    def __init__(
        self,
        *,
        service: Service,
        node: NodeStatus,
        clock: Clock,
        metrics: Metrics,
        limits: GatewayLimits,
        pages: PageRules,
        tokens: TokenService,
        shards: Shards,
        sqs_queues: QueueManager,
        admin_tokens: Sequence[str] = (),
        key_secret: str = "",
        web_tokens: WebTokenVerifier | None = None,
        tls: Callable[[], SSLContext] | None = None,
        tracing: RequestTracing | None = None,
        has_lane: bool = True,
    ) -> None:
        """Without the lane, aiohttp parses all requests. The responses are the same."""
        self._service, self._tls = service, tls
        self._usages = _usages(limits, clock, service)
        self.access = Access(tokens, admin_tokens, web_tokens, clock.wall_ms, self._usages)
        self._shards = shards
        self._relay = Relay(shards.local, shards.peers, self.access, limits)
        self._node, self._clock = node, clock
        self._metrics, self._limits = metrics, limits
        self._pages = pages
        self._origins = self._endpoint_origins = Origins(pages)
        self._is_draining = False
        self._answered = AnsweredRequests(
            metrics=metrics,
            clock=clock,
            entry_times=service.entry_times,
            slow_ms=limits.slow_request_ms,
            tracing=tracing,
        )
        self._busy: set[ClientConnection] = set()
        """The connections with a request in progress. Each has at most one."""
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._sender = Sender(
            budget=service.responses,
            stall_ms=limits.request_timeout_ms,
            in_progress=self._in_progress,
        )
        self.request_budget = RequestBudget(limits.request_buffer_bytes_max, clock.monotonic_ms)
        self._listeners: list[ClientListener] = []
        self._server: BoundedServer | None = None
        self._has_operators_address = False
        self.router = Router(
            all_routes(
                service,
                node,
                tokens,
                clock=clock,
                metrics=metrics,
                limits=limits,
                is_draining=lambda: self._is_draining,
                shards=shards,
                sqs_queues=sqs_queues,
                key_secret=key_secret,
            )
        )
        self._publishes = LanePublishes(service, json_depth_max=limits.json_depth_max)
        self._published = {BASIC_PUBLISH.id: published_answer, PUBLISH.id: created_answer}
        """The function that builds the response, for each operation that publishes one message."""
        self._has_lane = has_lane
        self._lane = self._new_lane(self.router)
        self._endpoint: Endpoint | None = None
        self._endpoint_router, self._endpoint_lane = self.router, self._lane
        metrics.before_scrape(self._update_gauges)

    def _new_lane(self, router: Router) -> Lane:
        heads = Heads(router, line_bytes_max=min(self._limits.request_line_bytes_max, self._limits.header_bytes_max))
        return Lane(heads, takes=self._takes, serve=self._serve, gone=self._leave)

    @property
    def inflight_count(self) -> int:
        """The number of requests in progress."""
        return len(self._busy)

    @property
    def unread_bytes(self) -> int:
        """The bytes of responses that clients have not read yet."""
        return self._service.responses.unread_bytes

    @property
    def connections_count(self) -> int:
        """The number of open connections, including those beyond the limit."""
        return 0 if self._server is None else len(self._server.connections)

    async def start_for_operators(self, address: Address) -> Address:
        """Serves all routes at this address, and only the clients' routes at the other one. Raises: OSError."""
        self._has_operators_address = True
        return await self._listen(address, self._shared_server().operators_connection, self._tls)

    async def start(self, address: Address) -> Address:
        """Starts to listen; the returned address has the port that the system chose. Raises: OSError."""
        return await self._listen(address, self._shared_server(), self._tls)

    def use_endpoint(self, endpoint: Endpoint) -> None:
        """Serves another protocol, within the same limits: at its own address, and for other shards that relay it."""
        self._endpoint, self._endpoint_router = endpoint, EndpointRouter(endpoint.route, self.router)
        self._endpoint_lane = self._new_lane(self._endpoint_router)
        self._endpoint_origins = Origins(self._pages, endpoint.response_headers)

    async def start_endpoint(self, address: Address) -> Address:
        """Listens for clients of the endpoint. Raises: OSError."""
        server, lane = self._shared_server(), self._endpoint_lane

        def connect() -> LaneConnection:
            connection = cast(LaneConnection, server())
            connection.use_for_endpoint(lane)
            return connection

        return await self._listen(address, connect, self._tls)

    async def start_for_shards(self, address: Address) -> Address:
        """Serves the nodes of all shards at this address. Raises: OSError."""
        return await self._listen(address, self.shard_connection, self._shards.server_tls)

    def shard_connection(self) -> asyncio.Protocol:
        """Creates the handler of a new connection to the shard address."""
        lanes = self._lane, self._endpoint_lane
        return self._shared_server().connection_of(partial(ShardConnection, lanes=lanes, port=self._shards.port))

    async def _listen(
        self, address: Address, make_protocol: Callable[[], asyncio.Protocol], tls: Callable[[], SSLContext] | None
    ) -> Address:
        listener = ClientListener(make_protocol, tls)
        await listener.open(address.host, address.port)
        self._listeners.append(listener)
        return Address(address.host, listener.port)

    def _shared_server(self) -> BoundedServer:
        """Returns the server that all addresses share, and creates it on first use."""
        if self._server is not None:
            return self._server
        limits = self._limits
        self._server = BoundedServer(
            self._handle,
            self._answer_unparsed,
            limits.connections_max,
            make=partial(LaneConnection, lane=self._lane),
            request_budget=self.request_budget,
            handler_cancellation=True,
            keepalive_timeout=limits.keepalive_ms / 1000,
            max_line_size=limits.request_line_bytes_max,
            max_field_size=limits.header_bytes_max,
            max_headers=HEADERS_MAX,
            lingering_time=LINGER_SECONDS,
            auto_decompress=False,
            access_log=None,
        )
        return self._server

    async def drain(self, within_ms: int) -> None:
        """Refuses new connections, waits at most `within_ms` for requests in progress, then closes everything."""
        self._is_draining = True
        self._service.end_waits()
        self._shards.peers.hurry()
        if self._server is None:
            return
        for listener in self._listeners:
            listener.close()
        for connection in self._server.connections:
            if isinstance(connection, LaneConnection):
                connection.let_go()
        await self._let_clients_leave(min(within_ms, LEAVE_MS))
        for connection in self._server.connections:
            # Busy connections stay open: a closed one reads no bytes, and the rest of a body may still arrive.
            if connection not in self._busy:
                connection.force_close()
        try:
            async with asyncio.timeout(within_ms / 1000):
                await self._is_idle.wait()
        except TimeoutError:
            log.warning("requests_were_cut_off", count=self.inflight_count)
        await self._server.shutdown(timeout=0.2)
        for listener in self._listeners:
            await listener.wait_closed()
        self._listeners, self._server = [], None

    async def _let_clients_leave(self, within_ms: int) -> None:
        """Waits until each open connection has had one more response, which announces the close.

        Otherwise a request sent during the close would get no response, and its outcome would be unknown.
        """
        until_ms = self._clock.monotonic_ms() + within_ms
        server = self._server
        while server is not None and server.connections and self._clock.monotonic_ms() < until_ms:  # noqa: ASYNC110
            await asyncio.sleep(LEAVE_POLL_S)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        started_ns = self._clock.monotonic_ns()
        connection = cast(ClientConnection, request.protocol)
        if connection.is_spare:
            connection.has_asked()
        if (doubt := framing_doubt(request)) is not None:
            return self._answer_unparsed(request, 400, doubt)
        with self._in_progress(connection):
            route, variables, answer = await self._answer(request, connection, started_ns // 1_000_000)
            usage = connection.usage
        lane = GENERAL if connection.waits is None else RELAYED
        self._answered.add(route, request.method, answer, started_ns, request.headers, variables, lane=lane)
        if len(answer.body) >= COMPRESSED_BYTES_MIN and connection.waits is None:
            answer = replace(answer, about=None)  # The stored messages must not wait in memory beside the body.
            with self._service.responses.holding(len(answer.body)):
                answer = await compressed(answer, request.headers.get("Accept-Encoding"))
        head = self._head(answer, connection, request.headers)
        connection.needs_open_client = answer.stream is not None
        if answer.stream is not None:
            held = self._in_progress(connection, usage)
            return WireStream(request, answer, head, self._sender, held)
        return WireAnswer(request, answer, head, self._sender, closes=self._is_draining or connection.is_spare)

    async def _answer(
        self, request: web.BaseRequest, connection: ClientConnection, started_ms: int
    ) -> tuple[Route | None, Mapping[str, str], Response]:
        """Returns the matched route (None if there is none), its variables, and the response."""
        route: Route | None = None
        variables = NO_VARIABLES
        router = self._endpoint_router if connection.is_for_endpoint else self.router
        try:
            if request.method == "OPTIONS" and "Origin" in request.headers:
                route = router.route_of(request.rel_url.raw_path)
                return route, variables, self._origins.preflight(route, request.headers)
            route, variables = router.find(request.method, request.rel_url.raw_path)
            call = HttpCall(
                request,
                route,
                variables,
                deadline_ms=started_ms + self._limits.request_timeout_ms,
                body_bytes_max=route.body_bytes_max or self._limits.body_bytes_max,
                body_timeout_ms=self._limits.request_timeout_ms,
            )
            if self._endpoint is not None and route is self._endpoint.route:
                return await self._exchange(self._endpoint.exchange(call, request.headers), request.headers, connection)
            self._check_room(connection, route, call.operation)
            if connection.waits is None:
                self._origins.judge(call.method, call.operation, request.headers)
            call.operation.refuse_unknown(request.headers)
            answer = await self._relay.serve(call, request.headers, connection)
        except FalconQError as error:
            is_lost = route is None and not connection.is_for_endpoint
            query = request.rel_url.raw_query_string
            answer = self._refusal(with_port_advice(error, request.headers, query) if is_lost else error)
        except Exception as error:  # noqa: BLE001  # Any defect becomes a 500.
            answer = defect(request.method, route, error)
        return route, variables, answer

    async def _exchange(
        self, exchange: Exchange, headers: Mapping[str, str], connection: ClientConnection
    ) -> tuple[Route, Mapping[str, str], Response]:
        """Serves a request to the endpoint, and returns what `_answer` does."""
        try:
            self._check_room(connection, exchange.route, exchange.operation)  # This comes before the body is read.
            await exchange.identify(
                connection.address, None if connection.waits is None else connection.waits.hop.signer
            )
            self._check_room(connection, exchange.route, exchange.operation)
            if connection.waits is None:
                self._origins.judge(exchange.method, exchange.operation, headers)
            answer = await self._relay.serve(exchange, headers, connection)
        except FalconQError as error:
            answer = exchange.failure(error, self._refusal(error).headers)
            if connection.waits is None and not self._is_draining and (pause_ms := exchange.pause_ms(error)):
                self._leave(connection)  # A refused request must not take the room of others.
                await asyncio.sleep(pause_ms / 1000)
        except Exception as error:  # noqa: BLE001  # Any defect becomes a 500.
            answer = exchange.failure(error_of_defect(exchange.method, exchange.route, error), NO_HEADERS)
        return exchange.route, exchange.variables, answer

    def _check_room(self, connection: ClientConnection, route: Route, operation: HttpOperation) -> None:
        """Checks that the node can serve this request on this connection now. Raises: FalconQError."""
        is_trusted = connection.is_for_operators or connection.is_for_endpoint or connection.waits is not None
        if operation.is_for_operators and self._has_operators_address and not is_trusted:
            raise FalconQError(
                "route_not_found", f"{route.pattern} is for operators: send the request to the node's admin_address"
            )
        if connection.is_spare and not route.is_probe:
            raise FalconQError(
                "too_many_connections",
                f"the node has {self._limits.connections_max} connections, and serves only health probes beyond that; "
                "close some, or use another node",
            )
        if self.inflight_count > self._limits.requests_max and not route.is_probe:
            raise FalconQError(
                "overloaded", f"the node has {self._limits.requests_max} requests in progress; try again shortly"
            )
        connection.needs_open_client = operation.changes and operation.has_large_answers
        if connection.needs_open_client and connection.is_half_closed:
            text = "the client has closed its sending side; keep the connection open while a request takes messages"
            raise FalconQError("bad_request", text)
        if operation.has_large_answers:
            self._service.responses.check()

    # The lane.

    def _takes(self, head: Head) -> bool:
        """Whether the lane serves the request."""
        limit = head.route.body_bytes_max or self._limits.body_bytes_max
        return self._has_lane and not self._is_draining and head.operation.is_hot and head.body_bytes <= limit

    def _serve(self, connection: LaneConnection, head: Head, body: bytes) -> Begun:
        started_ns = self._clock.monotonic_ns()
        self._busy.add(connection)
        self._is_idle.clear()
        deadline_ms = started_ns // 1_000_000 + self._limits.request_timeout_ms
        if (
            head.is_plain
            and head.operation.id in self._published
            and len(self._busy) <= self._limits.requests_max
            and (connection.waits is not None or self._origins.is_program(head.headers))
            and (caller := self.access.let_through(head, connection)) is not None
        ):
            done = partial(self._end, connection, head, started_ns)
            begun: Begun | None = None
            try:
                route = self._relay.route_of(head.variables["topic"])
                if connection.waits is not None:
                    deadline_ms = min(deadline_ms, started_ns // 1_000_000 + connection.waits.hop.remaining_ms)
                if route is True:
                    begun = self._publishes.begin(head, body, caller=caller, deadline_ms=deadline_ms, done=done)
                elif route and connection.waits is None:
                    relayed = partial(self._end_relayed, connection, head, body, started_ns)
                    begun = self._relay.begin(route, head, body, connection.address, relayed)
            except Exception as error:  # noqa: BLE001  # Any defect becomes a 500.
                answer = defect(head.method, head.route, error)
                return asyncio.get_running_loop().call_soon(done, answer)
            if begun is not None:
                return begun
        return self._begin_task(connection, head, body, started_ns)

    def _begin_task(self, connection: LaneConnection, head: Head, body: bytes, started_ns: int) -> Begun:
        call = LaneCall(head, body, deadline_ms=started_ns // 1_000_000 + self._limits.request_timeout_ms)
        return asyncio.get_running_loop().create_task(self._answer_call(connection, head, call, started_ns))

    def _end_relayed(
        self, connection: LaneConnection, head: Head, body: bytes, started_ns: int, ending: Ending | None
    ) -> None:
        """Writes the response of another shard. If that shard did nothing, a task routes the publish again."""
        if ending is None:
            connection.continue_with(self._begin_task(connection, head, body, started_ns))
        else:
            self._end(connection, head, started_ns, ending)

    async def _answer_call(self, connection: LaneConnection, head: Head, call: LaneCall, started_ns: int) -> None:
        try:
            if self._endpoint is not None and head.route is self._endpoint.route:
                exchange = self._endpoint.exchange(call, head.headers)
                route, variables, answer = await self._exchange(exchange, head.headers, connection)
                head = head.routed(route, variables)
                del exchange  # It refers to the stored messages too.
            else:
                self._check_room(connection, head.route, head.operation)
                if connection.waits is None:
                    self._origins.judge(head.method, head.operation, head.headers)
                head.operation.refuse_unknown(head.headers)
                answer = await self._relay.serve(call, head.headers, connection)
        except FalconQError as error:
            answer = self._refusal(error)
        except asyncio.CancelledError:
            self._leave(connection)
            raise
        except Exception as error:  # noqa: BLE001  # Any defect becomes a 500.
            answer = defect(head.method, head.route, error)
        try:
            if len(answer.body) >= COMPRESSED_BYTES_MIN and connection.waits is None:
                with self._service.responses.holding(len(answer.body)):
                    answer = await compressed(answer, head.headers.get("Accept-Encoding"))
            parts = self._lane_parts(connection, head, answer, started_ns)
            del answer  # The stored messages must not wait in memory beside the body.
            await self._sender.write(connection, *parts)
        except ConnectionError:
            return  # The client is gone.
        finally:
            self._leave(connection)
        connection.answered(closes=self._is_draining)

    def _end(self, connection: LaneConnection, head: Head, started_ns: int, ending: Ending) -> None:
        """Writes the response to a publish that has no task."""
        answer = ending.single() if isinstance(ending, PublishResult) else ending
        if isinstance(answer, Published):
            answer = self._published[head.operation.id](answer)
        elif isinstance(answer, FalconQError):
            answer = self._refusal(answer)
        self._leave(connection)
        transport = connection.transport
        if transport is not None:
            transport.write(b"".join(self._lane_parts(connection, head, answer, started_ns)))
            connection.answered(closes=self._is_draining)

    def _lane_parts(
        self, connection: LaneConnection, head: Head, answer: Response, started_ns: int
    ) -> tuple[bytes, ...]:
        lane = FAST if connection.waits is None else RELAYED
        self._answered.add(head.route, head.method, answer, started_ns, head.headers, head.variables, lane=lane)
        lines = self._head(answer, connection, head.headers)
        return encode_answer(answer, lines + "Connection: close\r\n" if self._is_draining else lines)

    def _leave(self, connection: ClientConnection) -> None:
        self._busy.discard(connection)
        self._usages.end(connection)
        if not self._busy:
            self._is_idle.set()

    @contextmanager
    def _in_progress(self, connection: ClientConnection, usage: Usage | None = None) -> Iterator[None]:
        self._busy.add(connection)
        if usage is not None:
            self._usages.resume(connection, usage)
        self._is_idle.clear()
        try:
            yield
        finally:
            self._leave(connection)

    def _answer_unparsed(self, request: web.BaseRequest, status: int, reason: str) -> web.StreamResponse:
        """Responds to bytes that are not a valid request, and closes the connection because its framing is lost."""
        if status >= 500:  # noqa: PLR2004
            error = FalconQError("internal", "internal error; the node's log has the details")
        else:
            error = FalconQError("bad_request", f"the request is not valid HTTP: {reason[:200]}")
        answer = problem(error)
        self._answered.add(None, NO_ROUTE, answer, self._clock.monotonic_ns(), lane=GENERAL)
        return WireAnswer(
            request, answer, self._head(answer, cast(ClientConnection, request.protocol)), self._sender, closes=True
        )

    def _refusal(self, error: FalconQError) -> Response:
        if error.code.code == QUOTA_EXCEEDED:
            self._metrics.quota_refusals(quota := next(iter(error.details))).inc()  # The quota's name comes first.
            self._node.quota_refused(quota)
        return problem(error)

    def _head(self, answer: Response, connection: ClientConnection, asked: Mapping[str, str] | None = None) -> str:
        """Returns the header lines of a response. `asked` has the headers of the request, if it could be parsed."""
        node, shards = self._node, self._shards
        if type(answer) is Relayed:
            head = answer.lines
        else:
            index = node.applied_index if answer.index is None else answer.index
            head = f"FalconQ-Index: {index}\r\nFalconQ-Node: {node.node_id}\r\n"
            if (leader := node.leader) is not None:
                head += f"FalconQ-Leader: {leader}\r\n"
            if shards.local.has_shards:
                head += shards.naming_lines()
        for name, value in answer.headers.items():
            head += f"{name}: {value}\r\n"
        if connection.waits is not None:
            return shards.hop_line(connection.waits.hop.placement) + head
        origins = self._endpoint_origins if connection.is_for_endpoint else self._origins
        return head if asked is None else head + origins.head(asked)

    def _update_gauges(self) -> None:
        self._metrics.http_inflight.set(self.inflight_count)
        self._metrics.http_unread.set(self._service.responses.unread_bytes)
        self._metrics.http_request_buffer.set(self.request_budget.held_bytes)
        self._metrics.http_open.set(self.connections_count)


def _usages(limits: GatewayLimits, clock: Clock, service: Service) -> Usages:
    """Returns the usage accounts of a node with these limits."""
    intake = AdmissionControl(clock, places_max=limits.publishes_max) if limits.publishes_max else None
    return Usages(
        limits.token_quotas,
        limits.requests_max,
        clock.monotonic_ms,
        service.stored_bytes,
        intake=intake,
        connections_max=limits.token_connections_max,
        polls_max=limits.token_polls_max,
        new_share=service.share,
    )
