"""The examples of docs/guides/outbox.md run as they stand, also with a flow and the settings of production."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from textwrap import dedent
from uuid import uuid4

import pytest
import yaml

from falconq_cluster import outbox
from falconq_cluster.client import Client
from falconq_cluster.client.errors import MessageNotFound
from tests.clients.tools import MODULES
from tests.clients.typescript import need_tools
from tests.cluster.support.pages import DOCS, FENCED, production_topic_defaults
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import running, tool

BLOCKS = FENCED.findall((DOCS / "guides/outbox.md").read_text())
ADMIN_TOKEN = "the-admin-token-of-this-test"
DJANGO_PROJECT = """
from django.conf import settings

database = dict(ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={port}, USER="postgres", NAME={name!r})
settings.configure(DATABASES=dict(default=database))
"""


def blocks(language):
    return [text for kind, text in BLOCKS if kind == language]


def test_psycopg_sqlalchemy_django_and_node_each_publish_their_order(
    empty_database, url, falconq_url, falconq_client, tmp_path
):
    need_tools()
    database = empty_database
    database.execute("CREATE TABLE orders (id int)")
    environment = node_environment({"url": falconq_url}) | {"DATABASE_URL": url}
    project = DJANGO_PROJECT.format(port=database.info.port, name=database.info.dbname)
    (tmp_path / "node_modules").symlink_to(MODULES)
    for command in (
        [sys.executable, "-c", project + "".join(blocks("python"))],
        ["node", "--input-type=module", "-e", *blocks("js")],
    ):
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=DEADLINE_SECONDS)
    [(program, *arguments)] = map(str.split, blocks("sh"))
    with running([tool(program), *arguments], output=sys.stderr.fileno(), env=environment):
        wait_for("the outbox is empty", lambda: not database.execute("SELECT FROM falconq_outbox").rowcount)
    published = sorted(each.message["order"] for each in falconq_client.peek("order-events").messages)
    assert published == [number for (number,) in database.execute("SELECT id FROM orders")] == [17, 18, 19, 20]

    table, repair = blocks("sql")
    assert table == outbox.CREATE_TABLE
    database.execute("INSERT INTO falconq_outbox (topic, body, error) VALUES ('a', '', 'refused')")
    assert [each[1:] for each in database.execute(repair)] == [("a", "refused")]
    assert database.execute("SELECT error FROM falconq_outbox").fetchall() == [(None,)]


def test_the_shop_runs_from_the_outbox_with_the_topics_and_tokens_of_the_page_about_production(database, url, tmp_path):
    section = (DOCS / "operate/production.md").read_text().partition("## Add a flow")[2].partition("\n## ")[0]
    topics = yaml.safe_load(dedent("".join(re.findall(r"^ {4}.*\n", section, re.MULTILINE))))
    roles = {name: cell.split("`")[1::2] for name, cell in re.findall(r"^\| `(\w+)` \|(.*?)\|", section, re.MULTILINE)}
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
                program("billing", "worker", "billing:workers", "--app-dir", str(DOCS.parent / "examples/shop")),
            ):
                wait_for("the outbox is empty", lambda: not database.execute("SELECT FROM falconq_outbox").rowcount)
                job_id = web.unique_job("shop.orders", "order-17").id
                wait_for("the flow has ended", lambda: web.flow_progress("shop.orders", job_id).ended)
            invoice = web.flow_progress("shop.orders", job_id, partition_key="acme").result
    assert (invoice["total_cents"], invoice["failures"]) == (830, {"3": "soup has no price"})
