"""The dashboard's forms store what they show, and its actions ask before they remove jobs."""

import asyncio
import json
import tomllib
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio
from playwright.async_api import expect

from falconq_cluster.client import AsyncClient, Reject
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS_SCHEMA
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until
from tests.e2e.browser import browsing, findings, opened, shared_loop
from tests.e2e.visits import confirm

pytestmark = shared_loop

PRODUCTION = tomllib.loads((Path(__file__).parents[2] / "deploy/production/falconq.toml").read_text())
FIELDS = "input[name]:visible, select[name]:visible, textarea[name]:visible"
TEXTS = "all => all.map((each) => [each.name, each.type === 'checkbox' ? String(each.checked) : each.value])"
OTHER_TEXTS = {"levels": "low, normal, high, top", "defaultPriority": "high", "deadLetterTopic": "failures"}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def urls(tmp_path_factory):
    settings = {"default": {}, "production": {"topic_defaults": json.dumps(PRODUCTION["topic_defaults"])}}
    with ExitStack() as stack:
        nodes = {name: single_node(tmp_path_factory.mktemp(name), **own) for name, own in settings.items()}
        yield {name: (await asyncio.to_thread(stack.enter_context, node)).url for name, node in nodes.items()}


@asynccontextmanager
async def visit_of(browser, url):
    """Provides a page and a client. `writes` lists the page's requests that could change something."""
    writes = []

    def note(request):
        if request.method != "GET" and "dryRun=true" not in request.url:
            writes.append((request.method, request.post_data_json))

    async with browsing(browser, url) as (page, complaints), AsyncClient(url) as client:
        page.on("request", note)
        yield SimpleNamespace(url=url, page=page, client=client, writes=writes)
    assert [text for text in complaints.console if "the server responded with a status of 4" not in text] == []


@pytest_asyncio.fixture(loop_scope="session")
async def visit(browser, urls):
    async with visit_of(browser, urls["default"]) as made:
        yield made


async def kill(client, topic, count):
    jobs = await client.pull(topic, "c", count=count)
    await client.settle(topic, "c", reject=[Reject(job.lease.id, "broken") for job in jobs])


async def texts_of(form):
    return dict(await form.locator(FIELDS).evaluate_all(TEXTS))


async def enter(form, name, text):
    """Sets a field as a user does, and waits until the form has shown what follows from it."""
    control = form.locator(f"[name='{name}']")
    if await control.get_attribute("type") == "checkbox":
        await control.set_checked(text == "true")
    elif await control.locator("option").count():
        await control.select_option(text)
    else:
        await control.fill(text)
    await control.blur()
    await expect(form).not_to_have_attribute("aria-busy", "true")


async def change_each_field_and_back(form):
    shown = await texts_of(form)
    for name, text in shown.items():
        options = await form.locator(f"[name='{name}'] option").evaluate_all("all => all.map((each) => each.value)")
        flipped = {"true": "false", "false": "true"}.get(text)
        for other in [each for each in options if each != text] or [flipped or OTHER_TEXTS.get(name, "2000000")]:
            await enter(form, name, other)
            await enter(form, name, text)
            assert await texts_of(form) == shown, name
    assert len(shown) > 5


@pytest.mark.parametrize("settings", [{}, {"workQueue": True}], ids=["log", "work queue"])
async def test_settings_that_are_changed_and_changed_back_are_not_stored(visit, settings):
    page, topic = visit.page, f"undone-{len(settings)}"
    await visit.client.put_topic(topic, settings)
    await opened(page, visit.url, f"#/topics/{topic}/settings")
    form = page.locator("form.settings")
    assert {name.split(".")[0] for name in await texts_of(form)} == set(SETTINGS_SCHEMA["properties"])
    await change_each_field_and_back(form)
    await page.get_by_role("button", name="Save changes").click()
    await expect(page.locator("#toast")).to_have_text("Nothing was changed, because every field has its old value.")
    assert visit.writes == []

    is_work_queue = await page.get_by_label("workQueue").is_checked()
    await enter(form, "workQueue", "false" if is_work_queue else "true")
    await expect(form.locator("[name='retention.acked']")).to_be_checked(checked=not is_work_queue)
    await enter(form, "retention.messages", "50")
    await enter(form, "workQueue", "true" if is_work_queue else "false")
    await enter(form, "retention.messages", "")
    await enter(form, "leaseMs", "45s")
    await page.get_by_role("button", name="Save changes").click()
    await expect(page.locator("#toast")).to_contain_text("Saved")
    assert visit.writes == [("PATCH", {"leaseMs": 45_000})]


async def test_the_dialogs_store_no_field_that_is_changed_and_changed_back(visit):
    page, form = visit.page, visit.page.locator("dialog[open] form")
    await visit.client.put_consumer("edited", "c", {"rate": {"messages": 5, "perMs": 90_500}})
    await visit.client.put_schedule("edited", "nightly", message={"a": 1}, cron="0 0 29 2 *")
    for view, button in (("#/topics/edited", "Edit rates"), ("#/topics/edited/schedules", "Edit: nightly")):
        await opened(page, visit.url, view)
        await page.get_by_role("button", name=button).click()
        await expect(form).to_be_visible()
        await change_each_field_and_back(form)
        await confirm(page, "Nothing was changed, because every field has its old value.")
        await expect(form).to_have_count(0)
    assert visit.writes == []

    await opened(page, visit.url, "#/topics")
    await page.get_by_role("button", name="Create topic").click()
    await page.get_by_text("More settings").click()
    await enter(form, "topic", "untouched")
    await change_each_field_and_back(form)
    await confirm(page, "Created topic untouched.")
    assert visit.writes == [("PUT", {})]


@pytest.mark.parametrize("kind", ["default", "production"])
async def test_a_new_topic_has_the_settings_that_its_form_showed(browser, urls, kind):
    other = "true" if kind == "default" else "false"
    edits = [{}, {"workQueue": other}, {"overflow": "drop-oldest"}, {"retention.messages": "9"}, {"levels": "a, b"}]
    async with visit_of(browser, urls[kind]) as visit:
        page, form, ages = visit.page, visit.page.locator("dialog[open] form"), []
        for number, edit in enumerate(edits):
            topic = f"new-{number}"
            await opened(page, visit.url, "#/topics")
            await page.get_by_role("button", name="Create topic").click()
            await page.get_by_text("More settings").click()
            for name, text in edit.items():
                await enter(form, name, text)
            shown = await texts_of(form)
            await enter(form, "topic", topic)
            await confirm(page, f"Created topic {topic}.")
            await opened(page, visit.url, f"#/topics/{topic}/settings")
            await expect(page.locator(f"form.settings[data-topic={topic}]")).to_be_visible()
            stored = await texts_of(page.locator("form.settings"))
            assert stored | {"topic": ""} == shown | {"deadLetterTopic": f"{topic}.dead"}, edit
            retention = (await visit.client.topic(topic)).settings["retention"]
            assert [shown[f"retention.{name}"] for name in ("ms", "bytes")] == [
                str(retention.get(name, "")) for name in ("ms", "bytes")
            ]
            ages.append(bool(shown["retention.ms"]))
    assert ages[:2] == [kind == "default", kind != "default"]


async def test_a_seek_and_a_deletion_name_the_jobs_that_they_skip(visit):
    page, client, dialog = visit.page, visit.client, visit.page.locator("dialog[open]")
    await client.put_topic("backlog", {"workQueue": True})
    await client.publish_batch("backlog", [{"message": 1}] * 1824)
    await client.pull("backlog", "c", count=4)
    await opened(page, visit.url, "#/topics/backlog")
    await page.get_by_role("button", name="Delete consumer").click()
    await expect(dialog).to_contain_text("It has 1,824 unfinished jobs. They stay in the topic")
    await page.keyboard.press("Escape")
    await page.get_by_role("button", name="Seek").click()
    await page.get_by_role("dialog").get_by_label("Position").select_option("latest")
    await dialog.locator("button.primary").click()
    await expect(dialog).to_contain_text("Skip 1,824 unfinished jobs?")
    await expect(dialog).to_contain_text("The queue deletes them.")
    assert (await findings(page), visit.writes) == ([], [])
    await page.get_by_label("Type backlog to confirm").fill("backlog")
    await dialog.locator("button.primary").click()
    await expect(dialog).to_contain_text("Moved backlogIt has moved in partition 0 from offset 0 to 1,824.")

    async def is_empty():
        return (await client.topic("backlog")).stored_count == 0

    await until("the jobs are deleted", is_empty)


async def test_settings_that_remove_or_hide_jobs_are_confirmed_or_refused(visit):
    page, client = visit.page, visit.client
    form, dialog, save = page.locator("form.settings"), page.locator("dialog[open]"), page.get_by_text("Save changes")
    await client.publish_batch("limited", [{"message": 1}] * 100)
    await client.consume("limited", "c", count=40)
    await kill(client, "limited", 30)
    await opened(page, visit.url, "#/topics/limited/settings")
    await enter(form, "deadLetterTopic", "elsewhere")
    await save.click()
    await expect(form.locator(".error")).to_contain_text("would hide the dead jobs in 'limited.dead', which holds 30")
    await enter(form, "deadLetterTopic", "limited.dead")
    await enter(form, "workQueue", "true")
    await save.click()
    await expect(dialog).to_contain_text("Remove up to 70 messages from limited?")
    await page.keyboard.press("Escape")
    await enter(form, "workQueue", "false")
    await enter(form, "overflow", "drop-oldest")
    await enter(form, "retention.messages", "10")
    await save.click()
    await expect(dialog).to_contain_text("Up to 30 of them are unfinished")
    assert visit.writes == []
    await page.get_by_label("Type limited to confirm").fill("limited")
    await confirm(page, "Saved the settings")
    assert visit.writes == [("PATCH", {"overflow": "drop-oldest", "retention": {"ms": 1_209_600_000, "messages": 10}})]


async def test_a_selection_outlasts_paging_and_an_emptied_page_is_left(visit):
    page, client = visit.page, visit.client
    await client.publish_batch("paged", [{"message": 1}] * 30)
    await kill(client, "paged", 30)
    await opened(page, visit.url, "#/topics/paged/dead")
    await page.locator("tbody").get_by_role("checkbox").first.check()
    await page.get_by_role("link", name="Next").click()
    await expect(page.locator("main")).to_contain_text("Page 2")
    await page.locator("tbody").get_by_role("checkbox").first.check()
    await page.get_by_role("button", name="Retry now").click()
    await confirm(page, "Retried 2 jobs.")
    await page.get_by_role("button", name="Retry all").click()
    await confirm(page, "Retrying 28 jobs.")
    await expect(page.locator("main")).to_contain_text("No job is dead.")
    await expect(page.locator("main")).not_to_contain_text("Page 2")

    await page.get_by_role("button", name="Pause").click()
    await page.get_by_label("Length").fill("30")
    await page.click("dialog[open] button.primary")
    await expect(page.locator("dialog .error")).to_contain_text("must be a duration with its unit")
