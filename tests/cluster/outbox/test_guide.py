"""The examples of docs/guides/outbox.md run as they stand, also with a flow and the settings of production."""

import json
import subprocess
import sys
from contextlib import suppress
from types import ModuleType
from uuid import uuid4

import psycopg
import pytest
import yaml
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, NullPool, create_engine

from falconq_cluster import outbox
from falconq_cluster.client import Client
from falconq_cluster.client.errors import MessageNotFound
from falconq_cluster.testing import drain_outbox
from tests.clients.tools import modules_with, run
from tests.clients.tools import tool as tool_of_npm
from tests.clients.typescript import compile_programs, install
from tests.cluster.outbox.rows import ADD_JOB
from tests.cluster.support.pages import DOCS, FENCED, production_topic_defaults
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import running, tool

BLOCKS = FENCED.findall((DOCS / "guides/outbox.md").read_text())
ADMIN_TOKEN = "the-admin-token-of-this-test"
DJANGO_PROJECT = """
import django
from django.conf import settings

database = dict(ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={port}, USER="shop", NAME={name!r})
settings.configure(DATABASES=dict(default=database), INSTALLED_APPS=["shop"])
django.setup()
from shop.models import change_plan
"""
WAITS_FOR_A_ROW = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def blocks(language):
    return [text for kind, text in BLOCKS if kind == language]


QUEUE, *EXAMPLES, PYTEST = blocks("python")
SQLALCHEMY, DJANGO = (QUEUE + each for each in EXAMPLES)
SCHEMA, GRANTS, REPAIR = blocks("sql")


@pytest.fixture
def shop(empty_database):
    """A database as the guide sets it up, with one customer. Django has its own name for the customers' table."""
    for user in ("shop", "relay"):
        with suppress(psycopg.errors.DuplicateObject):
            empty_database.execute(f"CREATE USER {user}")
    empty_database.execute(f"""
        {SCHEMA} {GRANTS}
        CREATE TABLE customers (id int PRIMARY KEY, plan text NOT NULL);
        CREATE VIEW shop_customer AS TABLE customers;
        GRANT ALL ON customers, shop_customer TO shop;
        INSERT INTO customers VALUES (17, 'free');
    """)
    return empty_database


def as_user(url, user, driver=""):
    return url.replace("://postgres@", f"{driver}://{user}@")


@pytest.fixture(scope="module")
def drizzle_project(tmp_path_factory):
    project = install(tmp_path_factory.mktemp("drizzle"))
    for package in ("drizzle-kit", "drizzle-orm", "pg"):
        (project / "node_modules" / package).symlink_to(modules_with(package) / package)
    compile_programs(project, {"shop": blocks("ts")[0]})
    return project


@pytest.mark.parametrize("library", ["sqlalchemy", "django", "drizzle"])
def test_the_last_job_has_the_last_plan_if_two_transactions_change_one_customer(
    library, shop, url, falconq_url, falconq_client, tmp_path, request
):
    folder, address = tmp_path, as_user(url, "shop", "+psycopg" if library == "sqlalchemy" else "")
    if library == "drizzle":
        folder = request.getfixturevalue("drizzle_project")
        call = 'import { changePlan, db } from "./shop.js"; await changePlan(17, "gold"); await db.$client.end();'
        command = ["node", "--input-type=module", "-e", call]
    else:
        (tmp_path / "shop").mkdir()
        (tmp_path / "shop/models.py").write_text(DJANGO)
        django = DJANGO_PROJECT.format(port=shop.info.port, name=shop.info.dbname)
        command = [sys.executable, "-c", f"{django if library == 'django' else SQLALCHEMY}change_plan(17, 'gold')"]
    environment = node_environment({"url": falconq_url})

    with psycopg.connect(url) as first:
        first.execute("UPDATE customers SET plan = 'silver'")
        with subprocess.Popen(command, cwd=folder, env=environment | {"DATABASE_URL": address}) as second:
            try:
                wait_for(
                    "the example waits", lambda: second.poll() is not None or shop.execute(WAITS_FOR_A_ROW).rowcount
                )
                first.execute(ADD_JOB, outbox.row("plan-changes", {"plan": "silver"}, partition_key=17))
            finally:
                first.commit()
    assert second.returncode == 0

    [(program, *arguments)] = map(str.split, blocks("sh"))
    environment["DATABASE_URL"] = as_user(url, "relay")
    with running([tool(program), *arguments], output=sys.stderr.fileno(), env=environment):
        wait_for("the outbox is empty", lambda: not shop.execute("SELECT FROM falconq.falconq_outbox").rowcount)
    jobs = [(each.partition_key, each.message["plan"]) for each in falconq_client.replay("plan-changes").messages]
    assert jobs == [("17", "silver"), ("17", "gold")]
    assert shop.execute("SELECT plan FROM customers").fetchall() == [("gold",)]


def test_the_guide_s_test_passes(shop, url, falconq_client, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", as_user(url, "postgres", "+psycopg"))
    monkeypatch.setitem(sys.modules, "example", example := ModuleType("example"))
    exec(compile(SQLALCHEMY + PYTEST, "outbox.md", "exec", dont_inherit=True), vars(example))
    try:
        example.test_a_new_plan_is_published(falconq_client)
    finally:
        example.engine.dispose()


def test_the_guide_s_sql_lets_a_refused_row_wait_again(shop):
    assert SCHEMA == outbox.CREATE_SCHEMA
    shop.execute("INSERT INTO falconq.falconq_outbox (topic, body, error) VALUES ('a', '', 'refused')")
    assert [each[1:] for each in shop.execute(REPAIR)] == [("a", "refused")]
    assert shop.execute("SELECT error FROM falconq.falconq_outbox").fetchall() == [(None,)]


def test_alembic_and_drizzle_kit_drop_a_table_in_public_but_not_the_guide_s(shop, url, drizzle_project):
    shop.execute(f"DROP VIEW shop_customer; {outbox.CREATE_TABLE}")
    engine = create_engine(as_user(url, "postgres", "+psycopg"), poolclass=NullPool)
    with engine.connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection), MetaData())
    assert {each.fullname for kind, each in changes if kind == "remove_table"} == {"customers", "falconq_outbox"}

    push = (tool_of_npm("drizzle-kit"), "push", "--dialect=postgresql", "--schema=shop.ts", f"--url={url}")
    run(drizzle_project, "env", f"DATABASE_URL={url}", *push)
    left = shop.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'falconq_outbox'")
    assert left.fetchall() == [("falconq",)]


def test_default_grants_in_public_do_not_reach_the_guide_s_table(empty_database):
    role = empty_database.info.dbname
    empty_database.execute(f"CREATE ROLE {role}; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {role}; {SCHEMA}")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        empty_database.execute(f"SET ROLE {role}; SELECT FROM falconq.falconq_outbox")


def test_typescript_s_rows_have_the_conversions_of_publish(shop, url, drizzle_project, falconq_client):
    program = """
        import assert from "node:assert";
        import { CREATE_OUTBOX_SCHEMA, outboxRow } from "falconq-cluster";
        for (const mistake of [["a b", 1], ["a"], ["a", NaN], ["a", 1, { ttlMs: "soon" }], ["a", 1, { timeoutMs: 1 }]])
          assert.throws(() => outboxRow(...mistake), TypeError);
        const options = [{ partitionKey: 17, uniqueKey: 2n ** 60n }, { delayMs: 1500.5 }, { delayMs: -5 }];
        options.push({ ttlMs: "1h" }, { expiresAt: new Date(Date.now() + 3_600_000) });
        console.log(JSON.stringify([CREATE_OUTBOX_SCHEMA, options.map((each) => outboxRow("jobs", 2n ** 60n, each))]));
    """
    schema, rows = json.loads(run(drizzle_project, "node", "--input-type=module", "-e", program))
    assert schema == outbox.CREATE_SCHEMA
    shop.cursor().executemany(ADD_JOB, [(each["topic"], each["body"]) for each in rows])
    assert drain_outbox(falconq_client, url) == len(rows)
    job = falconq_client.unique_job("jobs", 2**60)
    assert (job.partition_key, job.message) == ("17", 2**60)


def test_the_shop_runs_from_the_outbox_with_the_topics_and_tokens_of_the_page_about_production(database, url, tmp_path):
    shop = DOCS.parent / "deploy/production/shop"
    topics, declared = shop / "topics.yaml", yaml.safe_load((shop / "tokens.yaml").read_text())["tokens"]["declared"]
    roles = {name: token["roles"] for name, token in declared.items()}
    settings = {"admin_token": ADMIN_TOKEN, "topic_defaults": json.dumps(production_topic_defaults())}
    with single_node(tmp_path, token=ADMIN_TOKEN, **settings) as node:
        tokens = {name: uuid4().hex for name in roles}
        with Client(node.url, token=ADMIN_TOKEN, timeout_s=DEADLINE_SECONDS) as admin:
            admin.apply(topics)
            for name, secret in tokens.items():
                admin.create_token(name, roles[name], secret=secret)

        def program(token, *arguments):
            environment = node_environment({"url": node.url, "token": tokens[token]}) | {"DATABASE_URL": url}
            return running([tool("falconq"), *arguments], output=sys.stderr.fileno(), env=environment)

        order = {"id": str(uuid4()), "items": ["tea", "cake", "soup"]}
        database.execute(outbox.INSERT, outbox.row("shop.orders", order, partition_key="acme", unique_key="order-17"))
        with Client(node.url, token=tokens["web"], timeout_s=DEADLINE_SECONDS) as web:
            with pytest.raises(MessageNotFound):
                web.unique_job("shop.orders", "order-17")
            with (
                program("relay", "outbox"),
                program("builder", "worker", "billing:handlers", "--app-dir", str(DOCS.parent / "examples/shop")),
            ):
                wait_for("the outbox is empty", lambda: not database.execute("SELECT FROM falconq_outbox").rowcount)
                job_id = web.unique_job("shop.orders", "order-17").id
                wait_for("the flow has ended", lambda: web.flow_progress("shop.orders", job_id).ended)
            invoice = web.flow_progress("shop.orders", job_id, partition_key="acme").result
    assert (invoice["total_cents"], invoice["failures"]) == (830, {"3": "soup has no price"})
