"""/v1/docs sends requests to its node, and its examples run in each language."""

import asyncio
import os
import sys
from pathlib import Path

from playwright.async_api import Browser, expect

from tests.deploy.tools import run, tool
from tests.e2e.browser import browsing, findings, shared_loop
from tests.e2e.test_docs_page import OPEN_ALL
from tests.unit.server.gateway.examples import gateway_for_examples
from tests.unit.server.gateway.rig import ask, running_gateway

pytestmark = shared_loop

SHORTEN = """() => { for (const list of document.querySelectorAll("#list ul, #operations section, #shapes"))
  [...list.querySelectorAll(":scope > li, :scope > article")].slice(1).forEach((more) => more.remove()); }"""
"""Leaves one operation of each group, and one schema. All are built alike, and axe would take long for all of them."""


async def test_a_request_is_tried_with_a_token_on_a_phone(browser: Browser, tmp_path: Path) -> None:
    async with (
        running_gateway(admin_tokens=["of-admins"]) as rig,
        browsing(browser, rig.url, width=400) as (page, complaints),
    ):
        await ask(rig, "PUT", "/v1/topics/orders/consumers/billing", Authorization="Bearer of-admins")
        await page.goto(f"{rig.url}/v1/docs")

        async def send(operation: str, **fields: str) -> None:
            for name, text in fields.items():
                await page.fill(f"#{operation} [name={name}]", text)
            await page.click(f"#{operation} [name=send]")

        for operation in ("createMessage", "listClusterEvents", "deleteConsumer"):
            await page.click(f"#{operation} .try")
        form = page.locator("#createMessage form")
        await send("createMessage")
        await expect(form).to_contain_text("401 Unauthorized")
        await page.fill("#token", "of-admins")
        await send("createMessage", path="//elsewhere.example/")
        await expect(form).to_contain_text("only to its own node")
        await send("createMessage", path="/v1/topics/mine/messages", body='{"message": 1}')
        await expect(form).to_contain_text("201 Created")
        await expect(form).to_contain_text('"topic":"mine"')
        assert await page.evaluate("document.documentElement.scrollWidth") <= 400
        await page.screenshot(path=Path(os.environ.get("FALCONQ_SHOTS", tmp_path)) / "docs-request.png")

        await send("listClusterEvents", headers="Accept: text/event-stream")
        await expect(page.locator("#listClusterEvents .answer")).to_contain_text("id: e2")
        await page.click("#listClusterEvents [name=stop]")
        await expect(page.locator("#listClusterEvents form")).to_contain_text("Stopped.")

        await send("deleteConsumer")  # Nobody says yes to its question.
        page.once("dialog", lambda dialog: dialog.accept())
        await send("deleteConsumer")
        await expect(page.locator("#deleteConsumer form")).to_contain_text("200 OK")
        assert rig.service.requests.count(("delete_consumer", "orders", "billing")) == 1
        await page.evaluate(SHORTEN)
        await page.evaluate(OPEN_ALL)
        assert await findings(page) == []
    assert ([text for text in complaints.console if "401" not in text], complaints.elsewhere) == ([], [])


async def test_every_example_runs_in_python_and_in_javascript_with_the_token_of_the_environment(
    browser: Browser,
) -> None:
    async with gateway_for_examples(admin_tokens=["of-admins"]) as rig, browsing(browser, rig.url) as (page, _):
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        await page.fill("#token", "never-shown")
        for language, command, frame in (
            ("Python", (sys.executable, "-"), "%s"),
            ("JavaScript", (tool("node"), "--input-type=module"), "{ %s if (!answer.ok) throw answer.url; }"),
        ):
            await page.select_option("#language", language)
            examples = await page.locator("#operations .example pre").all_inner_texts()
            # This cluster has one shard, and no secret from which to derive key pairs.
            refused = ("shard-1", "shards:adopt", "tokens/billing/keys")
            examples = [each for each in examples if not any(part in each for part in refused)]
            program = "\n".join(frame % each for each in examples)
            assert len(examples) > 40
            assert "never-shown" not in program
            await asyncio.to_thread(run, *command, stdin=program, FALCONQ_TOKEN="of-admins")
