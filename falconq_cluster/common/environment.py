"""The environment variables that name a cluster, for the command line and for `Client.from_env`."""

import os
from pathlib import Path

PREFIX = "FALCONQ_"
URL = "FALCONQ_URL"
TOKEN, TOKEN_FILE, CA_FILE = "FALCONQ_TOKEN", "FALCONQ_TOKEN_FILE", "FALCONQ_CA_FILE"


def variable(name: str) -> str | None:
    """Returns a variable without surrounding white space, such as a carriage return, or None if it is empty."""
    return os.environ.get(name, "").strip() or None


def required_urls() -> str:
    """Raises: ValueError, so that a deployment that lacks the variable does not wait for a local node."""
    if (urls := variable(URL)) is None:
        raise ValueError(f"{URL} is not set; set it to the addresses of the nodes, such as http://localhost:8081")
    return urls


def credentials() -> tuple[str | Path | None, str | None]:
    """Returns the token or its file, and the CA file. Raises: ValueError."""
    token, token_file, ca_file = variable(TOKEN), variable(TOKEN_FILE), variable(CA_FILE)
    if token and token_file:
        raise ValueError(f"{TOKEN} and {TOKEN_FILE} are both set; unset one of them")
    return Path(_at_home(token_file)) if token_file else token, ca_file and _at_home(ca_file)


def _at_home(path: str) -> str:
    return os.path.expanduser(path)  # noqa: PTH111 (Path.expanduser raises for an unknown user)
