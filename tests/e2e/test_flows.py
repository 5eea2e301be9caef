"""The dashboard lists flows with their own status, and retries the dead steps of one."""

from __future__ import annotations

from playwright.async_api import expect

from tests.cluster.support.clients import Http
from tests.e2e.browser import findings, opened, shared_loop
from tests.e2e.visits import ADMIN, confirm, visited

pytestmark = shared_loop

IMPORTS, ROWS, REPORTS = "crm.imports", "crm.rows", "crm.reports"
DEAD_COUNT = 450
"""This is more than one request retries."""
BATCH_SIZE = 400


async def test_imports_are_listed_with_their_own_status_and_one_button_retries_the_dead_rows(browser, tmp_path):
    async with visited(browser, tmp_path, True, "crm") as visit, Http() as http:
        page, client = visit.page, visit.client

        async def call(topic, path, /, **body):
            url, headers = f"{visit.url}/v1/topics/{topic}/{path}", {"Authorization": f"Bearer {ADMIN}"}
            response = await http.call("POST", url, json=body or None, headers=headers)
            assert response.status < 300, response.body
            return response.body

        async def take(topic, count=1):
            leases = []
            while left := count - len(leases):
                jobs = await client.pull(topic, "worker", count=min(left, BATCH_SIZE), wait_ms=20_000)
                assert jobs, f"{left} jobs of {topic} are missing"
                leases += [job.lease.id for job in jobs]
            return leases

        async def settle(topic, **outcomes):
            await call(topic, "consumers/worker/ack", **outcomes)

        async def reject(count):
            leases = await take(ROWS, count)
            for start in range(0, count, BATCH_SIZE):
                await settle(ROWS, reject=[{"id": each} for each in leases[start : start + BATCH_SIZE]])

        async def begin(customer, row_count):
            job = await call(IMPORTS, "messages", message="file", partitionKey=customer, keepOutcomeMs=600_000)
            rows, final = [{"message": line} for line in range(row_count)], {"topic": REPORTS, "job": {"message": 1}}
            held = await take(IMPORTS)
            await call(IMPORTS, "consumers/worker/forward", ack=held, topic=ROWS, messages=rows, finalJob=final)
            return job["id"]

        for topic in (IMPORTS, ROWS, REPORTS):
            await client.put_topic(topic, {"workQueue": True, "leaseMs": 600_000})
            await client.put_consumer(topic, "worker")
        reported = await begin("acme", 2)
        for part in await take(ROWS, 2):
            await call(ROWS, "consumers/worker/forward", ack=[part], topic=ROWS, messages=[{"message": 1}] * 250)
        await reject(DEAD_COUNT)
        await settle(ROWS, ack=await take(ROWS, 50))
        await settle(REPORTS, complete=[{"id": (await take(REPORTS))[0], "result": {"imported": 50}}])
        cancelled = await begin("globex", 3)
        await reject(1)
        await call(IMPORTS, f"messages/{cancelled}/steps/cancel")
        running = await begin("initech", 4)
        await settle(ROWS, ack=await take(ROWS, 3))
        await take(ROWS)

        await opened(page, visit.url, f"#/topics/{IMPORTS}")
        await page.get_by_role("link", name="Flows").click()
        names, statuses = page.locator("tbody th"), page.locator("[data-label=Status]")
        await expect(names).to_have_text([running, cancelled, reported])
        await expect(statuses).to_have_text(
            ["Running", "Cancelled1 failed step", f"Succeeded{DEAD_COUNT} failed steps"]
        )
        await expect(page.locator("[data-label='Succeeded steps']")).to_have_text(["4 of 6", "1 of 5", "54 of 504"])
        await expect(page.get_by_role("button", name="Retry dead steps")).to_have_count(1)
        await page.screenshot(path=tmp_path / "flows.png")
        await page.set_viewport_size({"width": 375, "height": 900})
        await page.screenshot(path=tmp_path / "flows-phone.png")
        assert await findings(page) == []
        await page.get_by_label("Status").select_option("running")
        await expect(names).to_have_text([running])
        await page.get_by_label("Status").select_option("succeeded")

        await page.get_by_role("link", name=reported, exact=True).click()
        title = page.locator(".title .badge")
        await expect(title).to_have_text(["Succeeded", f"{DEAD_COUNT} failed steps"])
        await expect(page.get_by_role("region", name="Flow")).to_contain_text('Result{"imported": 50}')
        await page.screenshot(path=tmp_path / "flow.png")
        await page.get_by_role("button", name="Retry dead steps").click()
        await confirm(page, f"Retried {DEAD_COUNT} steps.")
        await expect(title).to_have_text(["Running"])
        leases = await take(ROWS, DEAD_COUNT)
        for start in range(0, DEAD_COUNT, BATCH_SIZE):
            await settle(ROWS, ack=leases[start : start + BATCH_SIZE])
        await expect(title).to_have_text(["Succeeded"])
        assert await client.pull(ROWS, "worker") == []


async def test_a_flow_finds_its_dead_step_on_a_later_page_and_says_why_it_has_no_result(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit, Http() as http:
        page, client = visit.page, visit.client

        async def call(topic, path, /, **body):
            response = await http.call("POST", f"{visit.url}/v1/topics/{topic}/{path}", json=body)
            assert response.status < 300, response.body
            return response.body

        async def take(topic, count=1):
            return [job.lease.id for job in await client.pull(topic, "worker", count=count, lease_ms=600_000)]

        job = await call(IMPORTS, "messages", message="file", keepOutcomeMs=600_000)
        rows = [{"message": 1}] * 300
        await call(IMPORTS, "consumers/worker/forward", ack=await take(IMPORTS), topic=ROWS, messages=rows)
        await call(ROWS, "consumers/worker/forward", ack=await take(ROWS), topic=REPORTS, messages=rows)
        *others, last = await take(ROWS, 299)
        await call(ROWS, "consumers/worker/ack", ack=others, reject=[{"id": last, "reason": "no such customer"}])
        await call(REPORTS, "consumers/worker/ack", ack=await take(REPORTS, 300))

        await opened(page, visit.url, f"#/topics/{IMPORTS}/messages/{job['id']}")
        steps = page.get_by_role("region", name="Steps")
        await steps.get_by_label("Status").select_option("dead")
        await expect(steps.locator("tbody tr")).to_contain_text(["no such customer"])
        await page.get_by_role("button", name="Retry dead steps").click()
        await confirm(page, "Retried 1 step.")
        await call(ROWS, "consumers/worker/ack", ack=await take(ROWS))
        await expect(page.get_by_role("region", name="Flow")).to_contain_text("No resultthe flow ends in several jobs")
