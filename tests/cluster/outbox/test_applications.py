"""`outbox.insert` in SQLAlchemy's sessions, and `drain_outbox` in an application's tests."""

import pytest
from sqlalchemy import ForeignKey, NullPool, create_engine, event, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, selectinload, sessionmaker

from falconq_cluster import outbox
from falconq_cluster.outbox.table import Table
from falconq_cluster.testing import drain_outbox
from tests.cluster.outbox.rows import insert, messages, waiting_count

ODD_TEXT = "50% of :plan, $1 and '%s' \0 ü"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey("customers.id"))


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    orders: Mapped[list[Order]] = relationship()


@pytest.fixture
def engine(empty_database, url):
    empty_database.execute(outbox.CREATE_SCHEMA)
    engine = create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool)
    Base.metadata.create_all(engine)
    return engine


def test_the_migration_runs_again_after_a_reset_that_has_left_the_schema(empty_database):
    empty_database.execute("CREATE SCHEMA falconq")
    empty_database.execute(outbox.CREATE_SCHEMA)
    empty_database.execute("INSERT INTO falconq.falconq_outbox (topic, body) VALUES ('jobs', '{}')")
    empty_database.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    empty_database.execute(outbox.CREATE_SCHEMA, prepare=True)
    assert empty_database.execute("SELECT topic FROM falconq.falconq_outbox").fetchall() == [("jobs",)]


def inserted_tables(engine):
    """Returns a list, which gets the table of each INSERT."""
    tables = []
    event.listen(engine, "before_cursor_execute", lambda _c, _k, sql, *_: tables.append(sql.split()[2]))
    return tables


@pytest.mark.parametrize("autoflush", [True, False])
def test_a_session_sends_its_changes_before_the_job_and_a_rollback_undoes_both(autoflush, engine, url, falconq_client):
    sessions, tables = sessionmaker(engine, autoflush=autoflush), inserted_tables(engine)
    with sessions() as session:
        for end in (session.rollback, session.commit):
            session.add(Customer(id=1))
            session.execute(outbox.insert("jobs", ODD_TEXT))
            end()
    assert tables == ["customers", "falconq.falconq_outbox"] * 2
    assert (drain_outbox(falconq_client, url), messages(falconq_client, "jobs")) == (1, [ODD_TEXT])


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_an_asynchronous_session_does_the_same(driver, empty_database, url, falconq_async_client, falconq_client):
    engine = create_async_engine(address := url.replace("://", f"+{driver}://"), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.exec_driver_sql(outbox.CREATE_SCHEMA)
        await connection.run_sync(Base.metadata.create_all)
    tables = inserted_tables(engine.sync_engine)
    async with async_sessionmaker(engine, autoflush=False).begin() as session:
        session.add(Customer(id=1))
        await session.execute(outbox.insert("jobs", ODD_TEXT))
    assert tables == ["customers", "falconq.falconq_outbox"]
    assert (drain_outbox(falconq_async_client, address), messages(falconq_client, "jobs")) == (1, [ODD_TEXT])


def test_a_listener_can_insert_a_job_during_a_flush_and_other_queries_work_as_before(engine, url, falconq_client):
    sessions = sessionmaker(engine)
    event.listen(sessions, "after_flush", lambda session, _: session.execute(outbox.insert("jobs", 1)))
    with sessions.begin() as session:
        session.add(Customer(id=1, orders=[Order(id=2)]))
    with sessions() as session:
        streamed = select(Customer).options(selectinload(Customer.orders)).execution_options(yield_per=10)
        assert [order.id for customer in session.scalars(streamed) for order in customer.orders] == [2]
    assert drain_outbox(falconq_client, url) == 1


def test_a_table_in_the_search_path_takes_the_statement_too(database, url, falconq_client):
    with create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool).begin() as connection:
        connection.execute(outbox.insert("jobs", 1, schema=None))
    assert drain_outbox(falconq_client, url) == 1


def test_a_drain_publishes_more_rows_than_one_round_reads(database, url, falconq_client, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setattr("falconq_cluster.outbox.table.ROWS_MAX", 7)
    insert(database, [outbox.row("jobs", number, partition_key="a") for number in range(30)])
    assert [drain_outbox(falconq_client), drain_outbox(falconq_client)] == [30, 0]
    assert (messages(falconq_client, "jobs"), waiting_count(database)) == (list(range(30)), 0)


def test_a_drain_fails_the_test_if_a_row_stays(database, url, falconq_client):
    insert(database, [outbox.row("jobs", 1, priority="urgent")])
    with pytest.raises(AssertionError, match="was refused with unknown_priority"):
        drain_outbox(falconq_client, url)
    falconq_client.put_topic("full", {"retention": {"messages": 1}, "overflow": "reject"})
    insert(database, [outbox.row("full", 1, partition_key="a")] * 2)
    with pytest.raises(AssertionError, match="topic 'full' failed with topic_full"):
        drain_outbox(falconq_client, url)


async def test_a_drain_does_not_take_another_relay_s_turn_for_an_empty_table(database, url, falconq_client):
    insert(database, [outbox.row("jobs", 1)])
    async with Table.open(url, 600) as other, other.transaction():
        with pytest.raises(AssertionError, match="another relay"):
            drain_outbox(falconq_client, url, timeout_s=0.2)
