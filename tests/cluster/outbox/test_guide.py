"""The examples of docs/guides/outbox.md run as they stand."""

from __future__ import annotations

import subprocess
import sys

from falconq_cluster import outbox
from tests.clients.tools import MODULES
from tests.clients.typescript import need_tools
from tests.cluster.support.pages import DOCS, FENCED
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import running, tool

BLOCKS = FENCED.findall((DOCS / "guides/outbox.md").read_text())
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
