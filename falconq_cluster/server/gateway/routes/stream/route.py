"""The route of a topic's stream, and what it says about the parts of the protocol that it leaves out."""

from falconq_cluster.server.gateway.http.routing import Route
from falconq_cluster.server.gateway.routes.stream.protocol import PATH
from falconq_cluster.server.gateway.routes.stream.read_request import READ_STREAM
from falconq_cluster.server.gateway.routes.stream.reading import StreamReads

LEFT_OUT = {
    "PUT": "a stream is a topic, and can't be created or forked here; publish to it, or use PUT /v1/topics/{topic}",
    "DELETE": "a stream is a topic, and can't be deleted here; use DELETE /v1/topics/{topic}",
}


class StreamRoutes(StreamReads):
    def routes(self) -> list[Route]:
        return [Route(("GET", "HEAD"), PATH, self.read, {"GET": READ_STREAM}, advice=LEFT_OUT)]
