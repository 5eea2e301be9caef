"""`POST /v1/apply` takes plain JSON, makes only what was confirmed, and reaches only what its token may."""

import asyncio

import pytest

from falconq_cluster.server.gateway.topic_files import reading
from falconq_cluster.server.gateway.topic_files.values import SETTINGS_BYTES_MAX
from tests.unit.server.gateway.rig import Rig


async def apply(rig: Rig, content, query="", headers=None, **more):
    body = {"documents": [{"source": "a.json", "content": content}], **more}
    async with rig.session.post(f"{rig.url}/v1/apply{query}", json=body, headers=headers) as response:
        return response.status, await response.json(content_type=None)


def names(rig: Rig):
    """Returns the topics beside those with which the rig starts."""
    return [each.topic for each in rig.service.topics_after("", 1000, lambda name: name not in ("a", "b", "orders"))]


async def test_numbers_and_booleans_of_json_mean_what_they_do_in_a_file(rig):
    status, made = await apply(rig, {"topics": {"t": {"partitions": 2, "workQueue": True, "levels": ["a", 7]}}})
    assert (status, made["changes"][0]["settings"]) == (200, {"partitions": 2, "workQueue": True, "levels": ["a", "7"]})
    typed = {"topics": {"t": {"partitions": "2", "workQueue": "true", "levels": ["a", "7"]}}}
    assert await apply(rig, typed) == (200, {"changes": [], "warnings": []})


async def test_only_the_named_changes_are_made_and_a_dry_run_makes_none(rig):
    content = {"topics": {"x": {}, "y": {}}}
    _, planned = await apply(rig, content, "?dryRun=true")
    assert ([each["name"] for each in planned["changes"]], names(rig)) == (["topic x", "topic y"], [])
    assert await apply(rig, content, only=["topic y"]) == (200, planned)
    assert names(rig) == ["y"]


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        ([1], "must be a mapping"),
        ({"levels": ["x" * SETTINGS_BYTES_MAX]}, "bytes of settings"),
        ({"consumers": {"a": {}, "b": {}}}, "apply them in parts"),
        ({"consumers": {"../..": {}}}, "consumer last/../.."),
    ],
)
async def test_a_mistake_names_its_document_and_changes_nothing(rig, monkeypatch, last, reason):
    monkeypatch.setattr(reading, "THINGS_MAX", 3)
    status, problem = await apply(rig, {"topics": {"first": {}, "last": last}})
    assert (status, problem["details"]["field"], names(rig)) == (400, "documents", [])
    assert problem["detail"].startswith("a.json: ")
    assert reason in problem["detail"]


def with_schedule(**more):
    return {"schedules": {"nightly": {"cron": "0 2 * * *", "message": "go", **more}}}


async def test_a_schedule_leaves_its_failure_topic_as_a_later_line_declares_it(rig):
    failures = {"levels": ["normal", "urgent"], "consumers": {"mail": {}}}
    content = {"topics": {"reports": with_schedule(onFailure="failures"), "failures": failures}}
    assert (await apply(rig, content))[0] == 200
    async with rig.session.get(f"{rig.url}/v1/topics/failures") as response:
        topic = await response.json()
    assert (topic["levels"], topic.get("workQueue")) == (["normal", "urgent"], None)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ({"topics": {"t": with_schedule()}, "scheduleSet": "s" * 201}, "at most 200 characters"),
        ({"topics": {"t": with_schedule(cron="*/90 * * * *")}}, "*/90"),
        ({"queues": {"q": {"Policy": "[" * 100_000}}}, "neither a mapping nor JSON"),
    ],
)
async def test_what_would_fail_later_or_fill_the_memory_is_refused_first(rig, content, reason):
    status, problem = await apply(rig, content)
    assert (status, reason in problem["detail"], names(rig)) == (400, True, [])


async def test_a_token_learns_nothing_of_a_topic_that_it_may_not_see(guarded):
    own = guarded.tokens.give("own", "manage:own")
    assert (await apply(guarded, {"topics": {"hidden": {}}}, headers=guarded.tokens.give("all", "admin")))[0] == 200
    for topic in ("hidden", "missing"):
        status, problem = await apply(guarded, {"topics": {"own": {}, topic: {}}}, "?dryRun=true", own)
        assert (status, problem["details"]["topic"]) == (403, topic)


async def test_the_address_for_clients_changes_nothing_if_operators_have_their_own(rig):
    rig.gateway.access.has_operators_address = True
    status, problem = await apply(rig, {"topics": {"t": {}}})
    assert (status, "admin_address" in problem["detail"], names(rig)) == (404, True, [])


async def test_other_requests_are_served_while_a_large_declaration_is_applied(rig):
    applying = asyncio.create_task(apply(rig, {"topics": {f"t{number}": {} for number in range(100)}}, "?waitMs=60000"))
    counts = set()
    while not applying.done():
        async with rig.session.get(f"{rig.url}/v1/topics?after=t") as response:
            counts.add(len((await response.json())["topics"]))
    assert ((await applying)[0], len(names(rig))) == (200, 100)
    assert counts - {0, 100}
