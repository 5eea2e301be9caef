"""Makes the rows of an outbox, for a `Queue` and for `falconq_cluster.outbox`, which exports `insert` and `row`."""

from typing import TYPE_CHECKING, Any, Unpack

from falconq_cluster.client.calls.messages import Beside, encode_message, in_trace, new_message
from falconq_cluster.client.tracing import trace_headers

if TYPE_CHECKING:
    from sqlalchemy import Insert

SCHEMA = "falconq"
TABLE = "falconq_outbox"


def insert(topic: str, message: Any, *, schema: str | None = SCHEMA, **options: Unpack[Beside]) -> "Insert":  # noqa: UP037
    """Returns the SQLAlchemy statement that adds a message, with the options of `Client.publish`.

    A session that executes it flushes its pending changes first, even if its `autoflush` is off. `schema` is that of
    the table, and None stands for the `search_path`. Raises: TypeError or ValueError if JSON can't hold the message.
    """
    return statement(schema, *row(topic, message, **options))


def statement(schema: str | None, topic: str, body: str) -> Insert:
    """Returns the SQLAlchemy statement that adds a row with these columns."""
    from falconq_cluster.client.outbox.statement import insert_row  # noqa: PLC0415 (SQLAlchemy is optional)

    return insert_row(schema, TABLE, topic, body)


def row(topic: str, message: Any, **options: Unpack[Beside]) -> tuple[str, str]:
    """Returns the columns `topic` and `body` for a message, with the options of `Client.publish`.

    The message continues the current trace. Raises: TypeError or ValueError if JSON can't hold the message.
    """
    return topic, encode_message(in_trace(new_message(message, **options), trace_headers())).decode()
