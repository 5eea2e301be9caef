"""Local probe: asks the node with the same settings on this machine or in this container.

Rules:
- The node is asked at a local address, whatever address it listens on.
- Its certificate is not checked: it is made out to the names by which others know the node.
- An unreachable node is a result, not an exception. Every wait has a limit.
"""

import http.client
import json
import ssl
import time
from dataclasses import dataclass

from falconq_cluster.common.addresses import Address

TIMEOUT_SECONDS = 2.0
PERIOD_SECONDS = 0.5
OK = 200
ONLY_MEMBER = "this node is the only member"
"""The reason that a single node gives for being needed."""


@dataclass(frozen=True, slots=True)
class Word:
    """Whether the question's answer is yes, and the reasons if not, as sentences."""

    holds: bool
    reasons: tuple[str, ...]
    has_responded: bool = True


def is_ready(address: Address, *, has_tls: bool) -> Word:
    """Whether the node is ready for requests."""
    return _ask(address, "/readyz", has_tls=has_tls)


def may_stop(address: Address, *, has_tls: bool, serve_on_s: float, wait_s: float) -> Word:
    """Waits until the other members suffice without the node, and at least `serve_on_s`, while clients are redirected.

    Once they suffice, they are not asked about again: when all nodes are stopped together, none waits for those already
    stopped. The only member has no others to wait for. A node that does not respond is not waited for.
    """
    began = time.monotonic()
    word = _ask(address, "/v1/health/quorum-critical", has_tls=has_tls)
    if word.reasons == (ONLY_MEMBER,):
        word = Word(holds=True, reasons=())
    while word.has_responded and not word.holds and time.monotonic() - began < wait_s:
        time.sleep(PERIOD_SECONDS)
        word = _ask(address, "/v1/health/quorum-critical", has_tls=has_tls)
    if word.has_responded:
        time.sleep(max(0.0, began + serve_on_s - time.monotonic()))
    return word


def _ask(address: Address, path: str, *, has_tls: bool) -> Word:
    near = "127.0.0.1" if address.is_wildcard and ":" not in address.host else address.host
    near = "::1" if address.is_wildcard and ":" in address.host else near
    connection = http.client.HTTPConnection(near, address.port, timeout=TIMEOUT_SECONDS)
    if has_tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(near, address.port, timeout=TIMEOUT_SECONDS, context=context)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        reasons = json.loads(response.read()).get("reasons", [])
        return Word(response.status == OK, tuple(map(str, reasons)))
    except (OSError, http.client.HTTPException, ValueError, AttributeError) as error:
        where = Address(near, address.port)
        return Word(holds=False, reasons=(f"the node does not answer at {where}: {error}",), has_responded=False)
    finally:
        connection.close()
