"""Nothing that a release offered to programs is removed or narrowed. `tests/surface/record.py` records a release."""

from __future__ import annotations

import asyncio
import json
import re
from functools import reduce

import pytest

from tests.surface.compare import breaks
from tests.surface.describe import describe
from tests.surface.record import RECORD
from tests.unit.doc_tables import DOCS, ROOT

HARMLESS: dict[str, str] = {}
"""Maps each reported change that breaks no program, such as a pattern that accepts more, to the reason why."""
CORRECTED: dict[str, str] = {}
"""Maps each change that programs may notice, and that the changelog announces, to what was wrong before."""
IMPORT = re.compile(r"(?:from|import) falconq_cluster\.([\w.]*\w)|from falconq_cluster import (\w+)")
GONE = object()


@pytest.fixture(scope="module")
def present():
    return asyncio.run(describe())


def test_programs_of_the_last_release_keep_working(present):
    found = [line for line in breaks(json.loads(RECORD.read_text()), present) if line not in HARMLESS | CORRECTED]
    assert not found, "\n".join(found)


def test_every_module_that_the_manual_imports_is_part_of_the_surface(present):
    pages = [ROOT / "README.md", *DOCS.rglob("*.md"), *(ROOT / "examples").rglob("*.py")]
    imported = {"".join(names) for page in pages for names in IMPORT.findall(page.read_text())}
    assert {"client", "celery.schedules", "outbox"} <= imported
    assert not imported - present["python"].keys(), "add them to PUBLIC_MODULES in tests/surface/describe.py"


@pytest.mark.parametrize(
    ("path", "value", "expected"),
    [
        ("openapi|paths|/v1/topics/{topic}/purge", GONE, "route /v1/topics/{topic}/purge is gone"),
        ("openapi|components|schemas|PullBody|properties|max", GONE, "schema PullBody max is gone"),
        ("openapi|components|schemas|PullBody|properties|max|maximum", 2, "schema PullBody max: maximum was"),
        ("openapi|components|schemas|PullBody|required", ["max"], "schema PullBody max is now required"),
        ("openapi|components|schemas|TopicPurgedAnswer|required", [], "count may now be missing"),
        ("openapi|components|schemas|TopicPurgedAnswer|properties|count|type", "string", "type was integer"),
        ("commands|falconq topic purge|--yes", GONE, "command falconq topic purge --yes is gone"),
        ("commands|falconq topic purge|--why", {"required": True}, "--why is new and required"),
        ("settings|retention_default_ms|default", 1, "setting retention_default_ms: default was"),
        ("metrics|falconq_topic_stored_messages|labels", ["shard"], "label topic is gone"),
        ("errors|no_leader|status", 500, "error no_leader: status was 503"),
        ("log events", [], "log event node_started is gone"),
        ("python|client|Client|members|purge_topic|parameters", [], "purge_topic parameter name is gone"),
        ("python|celery.schedules|put_schedule|parameters", [], "put_schedule parameter name is gone"),
        ("python|client.errors|TopicFull|caught_as", [], "TopicFull is no longer a ProblemError"),
    ],
)
def test_a_break_is_noticed(path, value, expected):
    old, new = (json.loads(RECORD.read_text()) for _ in range(2))
    *above, last = path.split("|")
    holder = reduce(dict.__getitem__, above, new)
    if value is GONE:
        del holder[last]
    else:
        holder[last] = value
    assert expected in "\n".join(breaks(old, new))
