"""libfaketime, with which a node's clocks show another time."""

from pathlib import Path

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
