"""The route of a topic's stream, and what it says about the parts of the protocol that it leaves out."""

from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.routes.stream.appending import APPEND_STREAM, StreamAppends
from falconq_cluster.server.gateway.routes.stream.protocol import PATH
from falconq_cluster.server.gateway.routes.stream.read_request import READ_STREAM
from falconq_cluster.server.gateway.routes.stream.reading import StreamReads

LEFT_OUT = {
    "PUT": "a stream is a topic, and can't be created or forked here; publish to it, or use PUT /v1/topics/{topic}",
    "DELETE": "a stream is a topic, and can't be deleted here; use DELETE /v1/topics/{topic}",
}


class StreamRoutes(StreamAppends, StreamReads):
    def routes(self) -> list[Route]:
        methods, operations = ("GET", "HEAD", "POST"), {"GET": READ_STREAM, "POST": APPEND_STREAM}
        return [Route(methods, PATH, self.stream, operations, self._limits.batch_bytes_max, advice=LEFT_OUT)]

    async def stream(self, request: Request) -> Response:
        return await (self.append(request) if request.method == "POST" else self.read(request))
