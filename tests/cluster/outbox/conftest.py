"""A PostgreSQL for all tests of the outbox, and a database and relays for each."""

import uuid

import psycopg
import pytest

from falconq_cluster import outbox
from tests.cluster.support.outbox_relay import Relay
from tests.cluster.support.postgres import database_url, postgres


@pytest.fixture(scope="session")
def postgres_port():
    with postgres() as port:
        yield port


@pytest.fixture
def empty_database(postgres_port):
    """An open connection to a new database, in which each statement commits."""
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(database_url(postgres_port), autocommit=True) as server:
        server.execute(f"CREATE DATABASE {name}")
    with psycopg.connect(database_url(postgres_port, name), autocommit=True) as connection:
        yield connection


@pytest.fixture
def database(empty_database):
    """The same with the outbox's table."""
    empty_database.execute(outbox.CREATE_TABLE)
    return empty_database


@pytest.fixture
def url(postgres_port, empty_database):
    return database_url(postgres_port, empty_database.info.dbname)


@pytest.fixture
def start_relay(url, tmp_path):
    started = []

    def start(nodes, *options, database=url):
        started.append(Relay(database, nodes, tmp_path / f"relay{len(started)}.log", *options))
        return started[-1]

    yield start
    for relay in started:
        relay.kill()
        print(relay.log)
