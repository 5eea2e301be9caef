"""Finds the shards and members of a cluster that runs elsewhere, and holds the credentials for it."""

from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from falconq_cluster.common.trust import client_context

REQUEST_SECONDS = 6.0


class AccessError(Exception):
    """The cluster refuses the token or the topics, or its certificate is not trusted. Retrying won't help."""


class UnavailableError(Exception):
    """The cluster can't answer yet."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """An admin token and a CA file. A cluster without access control or TLS needs neither."""

    token: str | None = field(default=None, repr=False)
    ca_file: Path | None = None

    @classmethod
    def from_directory(cls, directory: Path | None) -> Credentials:
        """Reads the files `token` and `ca.crt`, if they exist. During a rotation, the first token is used."""
        if directory is None:
            return cls()
        token_file, ca_file = directory / "token", directory / "ca.crt"
        tokens = token_file.read_text().split() if token_file.exists() else []
        return cls(tokens[0] if tokens else None, ca_file if ca_file.exists() else None)

    def url(self, address: str) -> str:
        """Returns the address as a URL. HOST:PORT gets https if there is a CA file. Raises: ValueError."""
        url = address if "://" in address else f"{'https' if self.ca_file else 'http'}://{address}"
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise ValueError(f"{address!r} is not an address; write HOST:PORT, or an http or https URL")
        return url.rstrip("/")

    def session(self) -> aiohttp.ClientSession:
        """Opens an HTTP session that sends the token and trusts the CA."""
        return aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(REQUEST_SECONDS),
            headers={"Authorization": f"Bearer {self.token}"} if self.token else None,
            connector=aiohttp.TCPConnector(limit=0, ssl=client_context(self.ca_file)),
        )


@dataclass(frozen=True, slots=True)
class Layout:
    """The members of each shard."""

    shards: dict[str, dict[str, str]]
    """Maps each shard to the names and URLs of its members."""
    family_dots: int = 0


def parse_nodes(text: str, credentials: Credentials) -> dict[str, str]:
    """Parses `NAME=URL,NAME=URL`. Raises: ValueError."""
    nodes = {}
    for part in text.split(","):
        name, _, address = part.strip().partition("=")
        if not name or not address or name in nodes:
            raise ValueError(f"{text!r} is not a list of distinct nodes; write NAME=URL,NAME=URL")
        nodes[name] = credentials.url(address)
    return nodes


async def call(session: aiohttp.ClientSession, method: str, url: str, **arguments: Any) -> Any:
    """Returns the JSON body of a successful response. Raises: AccessError, UnavailableError."""
    try:
        async with session.request(method, url, **arguments) as response:
            if response.ok:
                return await response.json()
            problem = f"{method} {url} returned {response.status}: {(await response.text())[:300]}"
    except aiohttp.ClientConnectorCertificateError as error:
        raise AccessError(f"{error}. Put the cluster's ca.crt in the directory of --credentials.") from error
    except (aiohttp.ClientError, TimeoutError, ValueError) as error:
        raise UnavailableError(f"{method} {url} failed: {error or 'it timed out'}") from error
    if response.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        raise AccessError(f"{problem}. Put an admin token in the file 'token', in the directory of --credentials.")
    raise UnavailableError(problem)


async def discover(session: aiohttp.ClientSession, service: str) -> Layout:
    """Asks any node for the advertised addresses of all members. Raises: AccessError, UnavailableError."""
    listing = await call(session, "GET", f"{service}/v1/shards")
    for pending in listing["pending"]:
        raise UnavailableError(
            f"{pending['name']} is not in the cluster yet; run 'falconq shard add {pending['name']}'"
        )
    scheme = urlsplit(service).scheme
    shards: dict[str, dict[str, str]] = {}
    for shard in listing["shards"]:
        query = {} if shard["name"] == listing["shard"] else {"shard": shard["name"]}
        status = await call(session, "GET", f"{service}/v1/cluster", params=query)
        members = shards[shard["name"]] = {}
        for node in status["nodes"]:
            if not node["httpAddress"]:
                raise UnavailableError(f"{node['id']} of {shard['name']} has not advertised its address")
            members[node["id"]] = f"{scheme}://{node['httpAddress']}"
    return Layout(shards, listing["familyDots"])


async def group_by_shard(session: aiohttp.ClientSession, nodes: dict[str, str]) -> Layout:
    """Asks each of these nodes which shard it belongs to. Raises: AccessError, UnavailableError."""
    shards: dict[str, dict[str, str]] = {}
    family_dots = 0
    for name, url in nodes.items():
        listing = await call(session, "GET", f"{url}/v1/shards")
        shards.setdefault(listing["shard"], {})[name] = url
        family_dots = listing["familyDots"]
    return Layout(shards, family_dots)
