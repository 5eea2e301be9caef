"""Keeps tokens out of what Celery shows. It hides a connection's `password`, but a token is part of an address here."""

import re
from typing import Any

MASK = "**"
_CREDENTIALS = re.compile(r"(falconqs?://)[^/;\s]*@")


def masked(text: str, mask: str = MASK) -> str:
    """Returns the text with the mask in place of the token of each address."""
    return _CREDENTIALS.sub(lambda found: f"{found[1]}:{mask}@", text)


def without_tokens(value: Any, name: object = "") -> Any:
    """Returns a copy of a worker's reply without the tokens in addresses and in transport options."""
    if isinstance(value, str):
        return masked(value)
    if isinstance(value, dict):
        is_options = str(name).lower().endswith("transport_options")
        return {
            key: MASK if is_options and key == "token" else without_tokens(each, key) for key, each in value.items()
        }
    return [without_tokens(each) for each in value] if type(value) in (list, tuple) else value
