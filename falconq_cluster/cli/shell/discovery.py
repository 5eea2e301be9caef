"""Finds a cluster on this machine when no address is set, and finds out whether anything listens at an address.

No token is sent while looking, because another program may be listening on one of the default ports.
"""

import http.client
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

LOCAL_CLUSTERS: Sequence[Sequence[str]] = (
    ("http://localhost:8080",),
    ("http://localhost:8081", "http://localhost:8082", "http://localhost:8083"),
)
"""`falconq serve` listens on the first address, and `make run` on the others."""
LOCAL_CONNECT_S = 0.2
"""Windows takes two seconds to report a closed port, while an open one on this machine accepts at once."""
RESPONSE_S = 2.0


def find_local_cluster() -> str | None:
    """Returns the comma-separated addresses of the first local cluster that responds, or None."""
    with ThreadPoolExecutor() as threads:
        for urls in LOCAL_CLUSTERS:
            found = [url for url, is_node in zip(urls, threads.map(_is_node, urls), strict=True) if is_node]
            if found:
                return ",".join(found)
    return None


def nothing_local() -> str:
    """Returns the message for a user who has set no address and runs no cluster."""
    ports = ", ".join(str(urlsplit(url).port) for urls in LOCAL_CLUSTERS for url in urls)
    return (
        f"no FalconQ node is listening on this machine (tried ports {ports}); start one with 'make run', "
        "'falconq dev up' or 'falconq serve', or name a cluster with --url or FALCONQ_URL"
    )


def why_no_connection(urls: Sequence[str]) -> str | None:
    """Returns why none of the addresses accepts a connection, or None if one does."""
    with ThreadPoolExecutor() as threads:
        reasons = list(threads.map(_why_no_connection, urls))
    return ", ".join(dict.fromkeys(reasons)) if all(reasons) else None


def _why_no_connection(url: str) -> str:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)), 1).close()
    except socket.gaierror:
        return "unknown host name"
    except (OSError, ValueError) as error:
        return (getattr(error, "strerror", None) or str(error)).lower()
    return ""


def _is_node(url: str) -> bool:
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=LOCAL_CONNECT_S)) as connection:
        try:
            connection.connect()
        except OSError:
            return False
        try:
            connection.sock.settimeout(RESPONSE_S)
            connection.request("GET", "/healthz")
            with connection.getresponse() as response:
                return "FalconQ-Node" in response.headers
        except TimeoutError:
            return True  # Skipping a busy node could send the command to a different cluster.
        except OSError, http.client.HTTPException:
            return False
