"""Writes a task into the outbox on Django's own connection, and finds it there until the relay has published it."""

import hashlib
from typing import Any
from uuid import UUID

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from falconq_cluster.tasks.django.results import Call


class _Body(msgspec.Struct):
    message: Call


def insert(database: str, secret: str, row: tuple[str, str]) -> None:
    """Adds a row from `outbox.row`, within the thread's transaction if there is one."""
    with _cursor(database) as cursor:
        cursor.execute("INSERT INTO falconq_outbox (key, topic, body) VALUES (%s, %s, %s)", [_key(secret), *row])


def find(database: str, secret: str, topic: str) -> tuple[Call, str | None] | None:
    """Returns the task's call, and the error if the cluster has refused it. Returns None if it has no row."""
    with _cursor(database) as cursor:
        cursor.execute("SELECT body, error FROM falconq_outbox WHERE key = %s AND topic = %s", [_key(secret), topic])
        found = cursor.fetchone()
    return None if found is None else (msgspec.json.decode(found[0], type=_Body).message, found[1])


def _key(secret: str) -> str:
    """The row's key follows from the secret in the result's id, so that a lookup can use the primary key."""
    return str(UUID(bytes=hashlib.sha256(secret.encode()).digest()[:16]))


def _cursor(database: str) -> Any:
    if database not in connections or connections[database].vendor != "postgresql":
        raise ImproperlyConfigured(f"outbox_database is {database!r}, which is no PostgreSQL database in DATABASES")
    return connections[database].cursor()
