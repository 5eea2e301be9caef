"""The clusters that a user has given names, in a file of the user's own.

Rules:
- A context is taken as a whole: no token is ever sent to the nodes of another cluster.
- The file may hold tokens: it is written for its owner alone, and refused where others can read it.
"""

from __future__ import annotations

import os
import re
import stat
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import typer

URL, TOKEN, TOKEN_FILE, CA_FILE = "FALCONQ_URL", "FALCONQ_TOKEN", "FALCONQ_TOKEN_FILE", "FALCONQ_CA_FILE"
"""Variables of all commands that ask a cluster."""
FILE = "contexts.json"
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,99}")
FOR_OTHERS = stat.S_IRWXG | stat.S_IRWXO


@dataclass(frozen=True, slots=True)
class Target:
    """Which nodes a command asks, and what it shows to them."""

    url: str
    """With commas."""
    token: str | Path | None = field(default=None, repr=False)
    """Itself, or the file that has it."""
    ca_file: str | None = None
    why: str = f"--url or {URL} name the nodes"
    """For errors: what to correct when the nodes are wrong."""

    def __str__(self) -> str:
        return self.url


def of_environment(url: str | Target) -> Target:
    """These nodes, with the token of the environment: options are shown to other users of the machine."""
    file = os.environ.get(TOKEN_FILE)
    token = Path(file) if file else os.environ.get(TOKEN)
    return Target(str(url), token, os.environ.get(CA_FILE))


def of_context(name: str | None) -> Target | None:
    """The context of this name, or else the one in use; None if neither is named. Raises: ValueError."""
    known = read()
    chosen = name or known.current
    return known.get(chosen).target(chosen) if chosen else None


class Context(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True, forbid_unknown_fields=True):
    """A cluster, as the file has it."""

    url: str
    token: str | None = None
    token_file: str | None = None
    ca_file: str | None = None

    def target(self, name: str) -> Target:
        token = self.token if self.token_file is None else Path(self.token_file)
        return Target(self.url, token, self.ca_file, why=f"the context {name} names the nodes")


class Contexts(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    """All contexts by name, and the one that is used where nothing else is said."""

    current: str | None = None
    contexts: dict[str, Context] = {}

    def get(self, name: str) -> Context:
        """Raises: ValueError that names those that there are."""
        if name not in self.contexts:
            known = f"there are {', '.join(sorted(self.contexts))}" if self.contexts else "there is none yet"
            raise ValueError(f"there is no context {name!r}; {known} (falconq context add)")
        return self.contexts[name]


def place() -> Path:
    """The file."""
    return Path(typer.get_app_dir("falconq")) / FILE


def read() -> Contexts:
    """What the user has named; nothing if there is no file. Raises: ValueError."""
    path = place()
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_mode & FOR_OTHERS:
                raise ValueError(f"others can read {path}, which may hold tokens; chmod 600 {path}")
            return msgspec.json.decode(file.read(), type=Contexts)
    except FileNotFoundError:
        return Contexts()
    except (OSError, msgspec.DecodeError) as error:
        raise ValueError(f"{path} can't be read: {error}") from error


def write(contexts: Contexts) -> None:
    """Replaces the file as a whole. Raises: ValueError."""
    path = place()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # From its first moment on, only its owner can read it.
        descriptor, unfinished = tempfile.mkstemp(dir=path.parent, prefix=FILE)
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(contexts)) + b"\n")
        Path(unfinished).replace(path)
    except OSError as error:
        raise ValueError(f"{path} can't be written: {error}") from error
