"""A collector of traces: takes spans over OTLP/HTTP, as any other one does, and keeps them."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


@dataclass(frozen=True, slots=True)
class TakenSpan:
    """A span as it arrived; ids are in hexadecimal digits."""

    service: str
    node: str
    name: str
    trace: str
    id: str
    parent: str
    state: str
    attributes: dict[str, str | int]
    links: list[str]
    """Ids of the spans that it links to."""
    began_ns: int
    ended_ns: int


@dataclass(slots=True)
class Collector:
    """What was sent to it so far."""

    url: str = ""
    spans: list[TakenSpan] = field(default_factory=list)

    async def take(self, request: web.Request) -> web.Response:
        assert request.content_type == "application/x-protobuf"
        for each in ExportTraceServiceRequest.FromString(await request.read()).resource_spans:
            resource = {pair.key: pair.value.string_value for pair in each.resource.attributes}
            for scope in each.scope_spans:
                for span in scope.spans:
                    values = {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in span.attributes}
                    self.spans.append(
                        TakenSpan(
                            service=resource["service.name"],
                            node=resource["service.instance.id"],
                            name=span.name,
                            trace=span.trace_id.hex(),
                            id=span.span_id.hex(),
                            parent=span.parent_span_id.hex(),
                            state=span.trace_state,
                            attributes=values,
                            links=[link.span_id.hex() for link in span.links],
                            began_ns=span.start_time_unix_nano,
                            ended_ns=span.end_time_unix_nano,
                        )
                    )
        return web.Response()

    async def has(self, *names: str) -> bool:
        """Whether there is a span of each name."""
        return {span.name for span in self.spans} >= {*names}

    def named(self, name: str) -> list[TakenSpan]:
        return [span for span in self.spans if span.name == name]

    def tree(self, trace: str, parent: str, indent: int = 0) -> list[str]:
        """The names of the spans below this one, in the order of their beginnings, each level further in."""
        below = [span for span in self.spans if span.trace == trace and span.parent == parent]
        lines: list[str] = []
        for span in sorted(below, key=lambda span: (span.began_ns, -span.ended_ns)):
            lines += ["  " * indent + span.name, *self.tree(trace, span.id, indent + 1)]
        return lines


@asynccontextmanager
async def running_collector(tls: ssl.SSLContext | None = None) -> AsyncIterator[Collector]:
    collector = Collector()
    app = web.Application()
    app.router.add_post("/v1/traces", collector.take)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls)
    await site.start()
    host, port = runner.addresses[0][:2]
    collector.url = f"{'https' if tls else 'http'}://{host}:{port}/v1/traces"
    try:
        yield collector
    finally:
        await runner.cleanup()
