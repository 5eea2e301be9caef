"""The conditions of a request that changes something: `If-Match` and `If-None-Match` (RFC 9110, section 13.1).

No condition is ignored. Topics and schedules have an `ETag`. For any other resource, no `ETag` matches.
"""

import re
from collections.abc import Mapping

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.gateway.declarations import Text
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, EXISTING_VERSION, MISSING_VERSION

IF_MATCH = Text(
    name="If-Match",
    text="Proceed only if the resource has this `ETag`, including its quotes; `*`: only if it exists.",
    pattern=r'^(\*|"[^",]*")$',
)
IF_NONE_MATCH = Text(
    name="If-None-Match",
    text="`*`: proceed only if the resource does not exist; not allowed with `If-Match`.",
    pattern=r"^\*$",
)

_ETAG = re.compile(r'"([1-9a-f][0-9a-f]{0,15})"')


def read_condition(if_match: str | None, if_none_match: str | None, *, may_create: bool) -> int:
    """Returns the version that the resource must have, or `ANY_VERSION`, `EXISTING_VERSION` or `MISSING_VERSION`.

    Raises: bad_request, precondition_failed.
    """
    if if_none_match is not None:
        if not may_create or if_none_match.strip() != "*" or if_match is not None:
            text = "header 'If-None-Match' must be '*', and is allowed only in a PUT without If-Match"
            raise bad_field("If-None-Match", text)
        return MISSING_VERSION
    if if_match is None:
        return ANY_VERSION
    tag = if_match.strip()
    if tag == "*":
        return EXISTING_VERSION
    if "," in tag or not tag.endswith('"'):
        raise bad_field("If-Match", "header 'If-Match' must be '*' or one ETag, including its quotes")
    match = _ETAG.fullmatch(tag)
    if match is None:
        raise FalconQError("precondition_failed", "header 'If-Match' has an ETag that nothing ever had; read it again")
    return int(match[1], 16)


def check_untagged(method: str, headers: Mapping[str, str]) -> None:
    """Checks the conditional headers of an operation that creates nothing, and whose resource has no `ETag`.

    Raises: precondition_failed. If the resource is missing, the operation fails by itself.
    """
    if headers.get(IF_MATCH.name, "*").strip() != "*":
        raise FalconQError("precondition_failed", "this resource has no ETag, so 'If-Match' can only be '*'")
    if method != "POST" and headers.get(IF_NONE_MATCH.name, "").strip() == "*":
        text = f"a {method} of this resource never creates it, so 'If-None-Match: *' can't hold; remove that header"
        raise FalconQError("precondition_failed", text)
