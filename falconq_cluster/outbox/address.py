"""Reads `DATABASE_URL`. No error quotes a password, or anything that may be a part of one."""

import re
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

CONNECT_S = 10
_SCHEMES = ("postgresql", "postgres")


def connection_string(url: str | None) -> str:
    """Returns libpq's settings for `DATABASE_URL`, which may name a driver as in SQLAlchemy. Raises: ValueError."""
    url = re.sub(r"^(postgres(?:ql)?)\+\w+://", r"\1://", url or "")
    # libpq ends a password at its first @ or /, and its errors would quote the rest as a host, a port or a database.
    if re.match(r"\w+://[^@/]*[@/][^?]*@", url) or not (given := _parsed(url)):
        raise ValueError(f"DATABASE_URL {_mistake(url)}")
    given.setdefault("connect_timeout", CONNECT_S)
    given.setdefault("application_name", "falconq outbox")
    return make_conninfo("", **given | {"client_encoding": "UTF8"})


def _parsed(url: str) -> dict[str, Any]:
    """Returns the settings, or none if libpq refuses the address. Its error may quote the password."""
    try:
        return conninfo_to_dict(url)
    except psycopg.Error:
        return {}


def _mistake(url: str) -> str:
    if (scheme := re.match(r"([\w+]+)://", url)) and scheme[1] not in _SCHEMES:
        return f"must be set to an address that begins with postgresql://, and not with {scheme[0]}"
    # If a password was not percent-encoded, its parts may stand before an @, or after the parameter `password`.
    query = url.partition("?")[2].partition("password=")[0].rpartition("@")[2]
    parameters = re.findall(r"(?:^|[?&])(\w+)=([^&?]*)", query)
    if names := [repr(name) for name, value in parameters if not _parsed(f"postgresql://?{name}={value or 0}")]:
        return f"has parameters that PostgreSQL does not accept; give the relay an address without {', '.join(names)}"
    return (
        "must be set to an address such as postgresql://user:password@host/database, in which the user and the "
        "password are percent-encoded, and which has only parameters that psql accepts"
    )
