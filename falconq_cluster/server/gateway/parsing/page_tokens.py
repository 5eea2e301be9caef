"""The `next` and `after` of lists of messages: a position, then `~` and the list's end (`broker/listings.py`)."""

import re

from falconq_cluster.common.errors import FalconQError, bad_field, quoted

_END = "~([0-9]{1,18})"


def token_pattern(position: str) -> str:
    """Returns the pattern of a token for the OpenAPI document. Its end is optional."""
    return f"^{position}$|^{position}{_END}$"


def read_token(text: str | None, position: str) -> tuple[str | None, int | None]:
    """Returns a token's position, which must match this pattern, and its end. Raises: bad_request."""
    if text is None:
        return None, None
    if re.fullmatch(f"(?:{position})(?:{_END})?", text, re.ASCII) is None:
        raise bad_token(text)
    start, _, end = text.partition("~")
    return start, int(end) if end else None


def bad_token(text: str) -> FalconQError:
    return bad_field("after", f"parameter 'after' is {quoted(text)}; copy it from 'next' of the previous page")


def token_of(position: str | None, end: int | None) -> str | None:
    return position if position is None or end is None else f"{position}~{end}"
