"""Asks the health probes of `falconq worker`."""

from http.client import HTTPConnection

from tests.cluster.support.waiting import DEADLINE_SECONDS


def status(port: int, path: str) -> int | None:
    """Returns None while nothing listens at this port of loopback."""
    connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except ConnectionError:
        return None
    finally:
        connection.close()
