"""libfaketime, with which a node's clocks show another time."""

from pathlib import Path

from tests.cluster.support.clients import Http
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until
from tests.deploy.tools import leave_out


def faketime_library():
    """Returns the library to preload, or leaves the test out."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        leave_out("faketime is not installed")
    return library


class FakedClock:
    """The clocks of one node, which a test can move forward while the node runs."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "clock"
        self.set("+0")
        self.environment = {
            "LD_PRELOAD": str(faketime_library()),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_NO_CACHE": "1",
        }

    def set(self, offset: str) -> None:
        """Sets how far they are ahead, such as "+8d"."""
        written = self._file.with_suffix(".new")
        written.write_text(offset)
        written.replace(self._file)

    async def jump(self, node: Node, offset: str) -> None:
        """Sets the clocks ahead by more than the request timeout, and waits until the node serves again.

        The node takes such a jump for a pause, and closes all its connections (P31). A request that is sent before it
        has done so may get no response.
        """

        def pauses_count() -> int:
            return node.log.read_text().count("stale_connections_closed")

        count_before = pauses_count()
        self.set(offset)
        async with Http() as http:

            async def has_woken() -> bool:
                return pauses_count() > count_before and await http.ask(node, "/livez") is not None

            await until("the node has closed its connections, and responds again", has_woken)
