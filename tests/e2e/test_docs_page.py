"""/v1/docs in a real browser: all of the contract is there, readable, and nothing comes from elsewhere."""

import asyncio
import shlex

import pytest
from playwright.async_api import Browser, expect

from falconq_cluster.server.gateway.routes.openapi import each_operation
from tests.e2e.browser import browsing, shared_loop
from tests.unit.server.gateway.examples import gateway_for_examples
from tests.unit.server.gateway.rig import running_gateway

pytestmark = shared_loop

ARTICLES = """(all) => all.map((article) => { const [method, path] = article.querySelector(".path").childNodes;
  return [`${method.textContent} ${path.textContent}`, article.innerText]; })"""
OPEN_ALL = "document.querySelectorAll('details').forEach((details) => { details.open = true; })"


async def test_the_page_shows_every_operation_with_what_it_takes_and_gives(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, complaints):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        await page.evaluate(OPEN_ALL)
        texts = dict(await page.eval_on_selector_all("#operations article", ARTICLES))
        for route, method, operation in each_operation(rig.gateway.router.routes):
            if method == "HEAD":
                continue
            text = texts[f"{method} {route.pattern}"]
            assert operation.summary in text
            for parameter in (*operation.parameters, *operation.headers):
                assert parameter.name in text, (route.pattern, parameter.name)
            for reply in operation.replies:
                assert f"{reply.status}" in text
            for code in operation.all_problems():
                assert code in text, (route.pattern, code)
        schemas = await page.locator("#shapes h3").all_text_contents()
        assert schemas == list(rig.gateway.described.document["components"]["schemas"])
        whole = await page.locator("main").inner_text()
        assert not [word for word in ("[object", "undefined", "NaN") if word in whole]
        missing = await page.evaluate(
            "[...document.querySelectorAll('a[href^=\"#\"]')].map((a) => a.getAttribute('href').slice(1))"
            ".filter((id) => !document.getElementById(id))"
        )
        assert missing == []
    assert (complaints.console, complaints.elsewhere) == ([], [])


async def test_the_page_begins_with_publish_pull_and_acknowledge_and_its_menu_has_paths(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url, width=400) as (page, _):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        titles = await page.locator("#operations h3").all_inner_texts()
        assert [title.strip() for title in titles[:3]] == ["Publish", "Pull", "Acknowledge"]
        assert await page.locator("#list .route").first.inner_text() == "/v1/topics/{topic}/messages"
        original = await page.locator("#list li:has(.original) .route").all_inner_texts()
        assert set(original) == {
            each.pattern for each in rig.gateway.router.routes if each.pattern.startswith("/topic")
        }
        await page.evaluate(OPEN_ALL)
        assert await page.evaluate("document.documentElement.scrollWidth") <= 400
        await page.fill("#filter", "publish")
        for operation in ("createMessage", "createMessages"):
            assert await page.locator(f"[data-for={operation}]").is_visible()


async def test_details_are_closed_until_somebody_opens_them_or_follows_a_link_to_them(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, complaints):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        assert await page.locator("details[open]").count() == 0
        closed = await page.evaluate("document.documentElement.scrollHeight")
        await page.click("[data-for=createMessage] a")
        await page.wait_for_selector("#createMessage details[open]")
        assert await page.locator("details[open]").count() == 1
        await page.locator("#createMessage details summary").click()
        assert await page.locator("details[open]").count() == 0
        await page.evaluate(OPEN_ALL)
        assert await page.evaluate("document.documentElement.scrollHeight") > 2 * closed
    assert complaints.console == []


async def test_the_filter_leaves_what_has_the_word(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, complaints):
        await page.goto(f"{rig.url}/v1/docs#peek")
        await page.wait_for_selector("body[data-ready]")
        await page.fill("#filter", "messages:batch")
        shown = await page.locator("#operations article:visible .path").all_inner_texts()
        assert [text.split() for text in shown] == [["POST", "/v1/topics/{topic}/messages:batch"]]
        assert await page.locator("#list li:visible").count() == 1
    assert complaints.console == []


async def test_the_filter_finds_parameters_and_fields(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, _):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        for word, found in (("idempotency-key", "createMessage"), ("delayms", "createMessage"), ("retry", "putTopic")):
            await page.fill("#filter", word)
            assert await page.locator(f"#{found}").is_visible(), word
            assert await page.locator("#none").inner_text() == ""
        await page.fill("#filter", "no such word")
        assert await page.locator("#none").inner_text() == "Nothing matches “no such word”."


async def test_the_older_routes_stand_behind_the_others(browser: Browser) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, _):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        for name in ("Messages", "Topics"):
            paths = await page.locator(f"#operations section:has(h2:text-is('{name}')) .path").all_inner_texts()
            are_older = ["/v1/" not in path for path in paths]
            assert are_older == sorted(are_older), paths


@pytest.mark.parametrize("has_clipboard", [True, False])
async def test_an_example_can_be_copied_also_where_browsers_have_no_clipboard(
    browser: Browser, *, has_clipboard: bool
) -> None:
    async with running_gateway() as rig, browsing(browser, rig.url) as (page, complaints):
        if not has_clipboard:
            await page.add_init_script("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
        await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        await page.locator("#createMessage .example button").click()
        await expect(page.locator("#said")).to_have_text("Copied")
        await page.fill("#filter", "")
        await page.press("#filter", "Control+V")
        assert (await page.input_value("#filter")).startswith("curl -X POST")
    assert complaints.console == []


@pytest.mark.needs("curl")
async def test_every_command_on_the_page_works_as_it_stands(browser: Browser) -> None:
    async with gateway_for_examples() as rig, browsing(browser, rig.url) as (page, _):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        commands = await page.locator("#operations pre").all_inner_texts()
        assert len(commands) >= 10
        for command in commands:
            words = shlex.split(command.replace("\\\n", " "))
            process = await asyncio.create_subprocess_exec(
                *words, "-s", "-o", "/dev/null", "-w", "%{http_code}", stdout=asyncio.subprocess.PIPE
            )
            status, _error = await process.communicate()
            # Without access control there are no tokens: none is created, revoked or found.
            is_refused = "/v1/tokens/" in command or (" -X " in command and "/v1/tokens" in command)
            is_refused &= not command.endswith("/schedules'")  # Schedules outlive their token.
            # This cluster has one shard, and no address for others.
            is_of_shards = "/v1/shards" in command or "/v1/families" in command
            is_refused |= is_of_shards and (" -X " in command or "/shard-1" in command)
            assert status[:1] == (b"4" if is_refused else b"2"), (command, status)
