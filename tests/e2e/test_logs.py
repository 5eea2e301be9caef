"""The dashboard shows a log with its positions and its newest messages, and lists the limits of keys."""

import asyncio

from playwright.async_api import expect

from tests.e2e.browser import findings, opened, photograph, shared_loop
from tests.e2e.visits import confirm, visited

pytestmark = shared_loop

SALES = "sales"


async def test_a_log_shows_positions_and_a_tail_and_a_seek_names_the_old_position(browser, tmp_path):
    async with visited(browser, tmp_path, True, SALES) as visit:
        page, client = visit.page, visit.client
        await client.put_topic(SALES, {"partitions": 2})
        for partition, count in enumerate((5, 3)):
            for number in range(count):
                await client.publish(SALES, number, partition=partition)
        await client.put_consumer(SALES, "audit")
        await client.put_consumer(SALES, "billing", {"start": "latest"})

        await opened(page, visit.url, f"#/topics/{SALES}")
        await expect(page.get_by_role("region", name="Positions").locator("tbody tr")).to_have_text(
            [
                "auditPartition 0: 0 of 5, lag 5Partition 1: 0 of 3, lag 3",
                "billingPartition 0: 5 of 5, lag 0Partition 1: 3 of 3, lag 0",
            ]
        )
        assert await findings(page) == []
        await photograph(page, tmp_path / "positions")

        await page.get_by_role("link", name="Live").click()
        tail = page.get_by_role("region", name="Live messages")
        await expect(tail).to_contain_text("Waiting for the next message.")
        await client.publish(SALES, "<b>first</b>", partition=0)
        await expect(tail.locator(".preview")).to_have_text(['"<b>first</b>"'])
        await tail.get_by_role("button", name="Stop").click()
        await client.publish(SALES, "second", partition=1)
        await tail.get_by_role("button", name="Continue").click()
        await expect(tail.locator(".preview")).to_have_text(['"second"', '"<b>first</b>"'])
        assert await findings(page) == []
        await photograph(page, tmp_path / "tail")
        assert [each.lag_count for each in await client.consumers(SALES)] == [10, 2]

        await opened(page, visit.url, f"#/topics/{SALES}/consumers/billing")
        await page.get_by_role("button", name="Seek").click()
        dialog = page.locator("dialog[open]")
        await expect(dialog).to_contain_text("It is now at offset 5 in partition 0, offset 3 in partition 1.")
        await dialog.locator("[name=to]").select_option("offset")
        await dialog.locator("[name=offset]").fill("1")
        await dialog.get_by_label("Only in partition").fill("1")
        await dialog.locator("button.primary").click()
        await expect(dialog).to_have_text("Moved billingIt has moved in partition 1 from offset 3 to 1.Close")

        await opened(page, visit.url, f"#/topics/{SALES}/live")
        await expect(tail).to_contain_text("Waiting for the next message.")
        await client.publish_batch(SALES, list(range(500)))
        await expect(tail).to_contain_text("Some messages are left out")


async def test_the_limits_of_keys_are_sorted_paged_searched_and_removed_without_a_consumer(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit:
        page, client = visit.page, visit.client
        keys = ["acme", "acme ", *(f"customer-{number}" for number in range(30))]
        await asyncio.gather(*(client.limit_key(SALES, key, max_in_flight=2) for key in keys))

        await opened(page, visit.url, f"#/topics/{SALES}")
        card = page.get_by_role("region", name="Keys with limits of their own")
        names = card.locator("tbody th")
        await expect(names).to_have_text(["acme", '"acme "', *keys[2:25]])
        await card.get_by_role("link", name="Next").click()
        await expect(names).to_have_text(keys[25:])
        await card.get_by_label("Key contains").fill("ACM")
        await expect(names).to_have_text(["acme", '"acme "'])
        assert await findings(page) == []
        await photograph(page, tmp_path / "limits")
        await card.get_by_role("button", name="Remove").last.click()
        await confirm(page, "The key has no limits of its own now.")
        await expect(names).to_have_text(["acme"])
        assert [await client.key_limit(SALES, key) is None for key in keys[:2]] == [False, True]
