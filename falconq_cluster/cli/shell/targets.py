"""Chooses the cluster that a command uses, and stores the contexts that name clusters.

A context is used as a whole, so its token is never sent to another cluster's nodes, nor another token to its nodes. The
contexts file may hold tokens: it is written for its owner alone, and refused if others can read it.
"""

import os
import re
import stat
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import typer

from falconq_cluster.common.environment import TOKEN, TOKEN_FILE, URL, credentials, variable
from falconq_cluster.common.text import decode

CONTEXT = "FALCONQ_CONTEXT"
FILE = "contexts.json"
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,99}")
FOR_OTHERS = stat.S_IRWXG | stat.S_IRWXO


@dataclass(frozen=True, slots=True)
class Target:
    """The nodes that a command uses, and its credentials for them."""

    url: str
    """The comma-separated addresses. An empty string stands for a cluster on this machine."""
    token: str | Path | None = field(default=None, repr=False)
    """The token, or the file that holds it."""
    ca_file: str | None = None
    source: str = "the default"
    """Where the addresses came from, for error messages."""
    context: str | None = None
    is_direct: bool = True
    """Whether messages may go straight to the nodes of their shard."""

    def why_unauthenticated(self) -> str:
        """Explains a refused or missing token, and where to put a valid one."""
        if self.token is None:
            where = f"set {TOKEN} or {TOKEN_FILE}"
            if self.context:
                where = f"add one with 'falconq context add {self.context} --url URLS --token-file FILE'"
            return f"the cluster requires a token; {where}"
        source = f"context {self.context}" if self.context else TOKEN_FILE if isinstance(self.token, Path) else TOKEN
        return f"the cluster refused the token from {source}: it is unknown, revoked or expired"


def choose(*, url: str | None, context: str | None) -> Target:
    """Returns the first of these that is set: a flag, FALCONQ_URL, FALCONQ_CONTEXT, the current context.

    Raises ValueError.
    """
    if url is not None and context is not None:
        raise ValueError("pass either --url or --context, because a context has its own addresses")
    if url is not None:
        addresses(url)  # An empty --url, as from an unset variable, must not fall back to a local cluster.
        return _from_environment(url, "--url")
    if context is None and (from_variable := variable(URL)):
        return _from_environment(from_variable, URL)
    known = read()
    name = context if context is not None else variable(CONTEXT) or known.current
    return _from_environment("", "the default") if name is None else known.get(name).target(name)


def addresses(url: str) -> list[str]:
    """Returns the complete URL of each node in a comma-separated list. Raises ValueError."""
    from falconq_cluster.client.connections.nodes import Nodes

    return [node.url for node in Nodes(url, now=float, chance=float).all]


def without_passwords(url: str) -> str:
    """Returns the addresses for display. They may contain the password of a proxy."""
    return re.sub(r"[^/,]*@", "", url)


def _from_environment(url: str, source: str) -> Target:
    return Target(url, *credentials(), source)


class Context(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True, forbid_unknown_fields=True):
    """A cluster as the contexts file stores it."""

    url: str
    token: str | None = None
    token_file: str | None = None
    ca_file: str | None = None

    def target(self, name: str) -> Target:
        addresses(self.url)
        token = self.token if self.token_file is None else Path(self.token_file)
        return Target(self.url, token, self.ca_file, source=f"context {name}", context=name)


class Contexts(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    """All contexts by name, and the one that commands use by default."""

    current: str | None = None
    contexts: dict[str, Context] = {}

    def get(self, name: str) -> Context:
        """Returns a context. Raises ValueError, which lists the known names."""
        if name not in self.contexts:
            known = f"choose from {', '.join(sorted(self.contexts))}, or add" if self.contexts else "add"
            raise ValueError(f"there is no context {name!r}; {known} it with 'falconq context add'")
        return self.contexts[name]


def contexts_file() -> Path:
    return Path(typer.get_app_dir("falconq")) / FILE


def read() -> Contexts:
    """Returns the saved contexts, which are empty if the file does not exist. Raises ValueError."""
    path = contexts_file()
    try:
        with path.open("rb") as file:
            # Windows reports these bits for every file, and protects the user's folder by other means.
            if os.name == "posix" and os.fstat(file.fileno()).st_mode & FOR_OTHERS:
                raise ValueError(f"other users can read {path}, which may hold tokens; run: chmod 600 {path}")
            return msgspec.json.decode(decode(file.read(), str(path)), type=Contexts)
    except FileNotFoundError:
        return Contexts()
    except (OSError, msgspec.DecodeError) as error:
        raise ValueError(f"{path} can't be read: {error}") from error


def names(incomplete: str) -> list[str]:
    """Returns the names of contexts for shell completion, where an error would garble the prompt."""
    try:
        return sorted(name for name in read().contexts if name.startswith(incomplete))
    except ValueError:
        return []


def write(contexts: Contexts) -> None:
    """Replaces the file atomically. Raises ValueError."""
    path = contexts_file()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # mkstemp creates a file that only its owner can read.
        descriptor, unfinished = tempfile.mkstemp(dir=path.parent, prefix=FILE)
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(contexts)) + b"\n")
        Path(unfinished).replace(path)
    except OSError as error:
        raise ValueError(f"{path} can't be written: {error}") from error
