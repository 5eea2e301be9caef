"""Reads the HTTP headers that become a message's own headers, for bodies that have no envelope."""

from collections.abc import Iterable, Mapping
from urllib.parse import unquote

import msgspec

from falconq_cluster.common.errors import QUOTED_CHARS_MAX, bad_field, quoted
from falconq_cluster.server.gateway.parsing.publish import stored_headers

OWN_PREFIX = "falconq-header-"
_OF_BODY = ("contentType", "encoding")
"""These headers tell readers how to decode the stored body, so only the node sets them."""
WEBHOOK_HEADERS = (
    *("x-github-event", "x-github-delivery", "x-hub-signature", "x-hub-signature-256"),
    *("x-gitlab-event", "x-gitlab-event-uuid"),
    *("x-gitea-event", "x-gitea-delivery", "x-gitea-signature"),
    *("x-event-key", "x-request-uuid"),
    "stripe-signature",
    *("x-shopify-topic", "x-shopify-shop-domain", "x-shopify-webhook-id", "x-shopify-hmac-sha256"),
    *("x-slack-signature", "x-slack-request-timestamp"),
    *("webhook-id", "webhook-timestamp", "webhook-signature"),
    *("svix-id", "svix-timestamp", "svix-signature"),
)
"""The headers that name a webhook's event or sign its body. None may hold a secret, as `X-Gitlab-Token` does."""


def read_webhook_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns the request's `WEBHOOK_HEADERS`, by their lower-case names. Raises: bad_request."""
    found = {name: headers[name] for name in WEBHOOK_HEADERS if name in headers}
    for name, value in found.items():
        if not value.isascii():
            raise bad_field(name, f"header '{name}' may have only ASCII characters")
    return found


def read_own_headers(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Reads `FalconQ-Header-…` headers, which are percent-encoded as in a raw response. Raises: bad_request."""
    own: dict[str, str] = {}
    for header, value in headers:
        name = _decoded(header[len(OWN_PREFIX) :], header)
        if name in own:
            text = f"header {quoted(header)} appears more than once; give it one value"
            raise bad_field(header[:QUOTED_CHARS_MAX], text)
        own[name] = _decoded(value, header)
    return {name: value for name, value in own.items() if name not in _OF_BODY}


def encode_headers(headers: Mapping[str, str]) -> bytes | None:
    """Returns a message's headers as they are stored. Raises: bad_request if they exceed a limit."""
    return stored_headers(msgspec.json.encode(headers)) if headers else None


def _decoded(text: str, header: str) -> str:
    try:
        return unquote(text.encode(), errors="strict")
    except UnicodeError as error:
        reason = f"header {quoted(header)} is not UTF-8 once percent-decoded"
        raise bad_field(header[:QUOTED_CHARS_MAX], reason) from error
