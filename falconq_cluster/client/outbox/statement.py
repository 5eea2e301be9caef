"""The statement of `outbox.insert`. It is imported on use, so only those who ask for one need SQLAlchemy.

A job must get its id after the transaction has locked the rows that it changes, or the jobs of two transactions can
have another order than their changes. A session sends its changes late, and its autoflush is no remedy: version 2.0
skips it for this kind of statement, and many applications turn it off. So a listener flushes the session.
"""

from functools import lru_cache

from sqlalchemy import Column, Insert, MetaData, Table, Text, event
from sqlalchemy.orm import ORMExecuteState, Session

_FLUSHES = "falconq_flushes"


def insert_row(schema: str | None, table: str, topic: str, body: str) -> Insert:
    return _table(schema, table).insert().values(topic=topic, body=body).execution_options(**{_FLUSHES: True})


@lru_cache(maxsize=256)
def _table(schema: str | None, name: str) -> Table:
    """It has no primary key, because SQLAlchemy would fetch that, and so need the privilege `SELECT`."""
    return Table(name, MetaData(), Column("topic", Text), Column("body", Text), schema=schema)


@event.listens_for(Session, "do_orm_execute")
def _flush_first(state: ORMExecuteState) -> None:
    """Runs before each statement of each session. An `AsyncSession` has a `Session` inside."""
    if state.execution_options.get(_FLUSHES):
        if not getattr(state.session, "_flushing", False):  # A listener such as `after_flush` may insert a job too.
            state.session.flush()
    elif state.local_execution_options.get("yield_per") and state.is_relationship_load:
        # Once there is any such listener, most releases of 2.0 pass `yield_per` on to `selectinload`, which then fails.
        state.update_execution_options(yield_per=None)
