"""The dashboard lists flows with their own status, retries their dead steps, and answers their questions."""

import re

import pytest
from playwright.async_api import expect

from tests.cluster.support.clients import Http
from tests.e2e.browser import findings, opened, photograph, shared_loop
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
            held, final = await take(IMPORTS), final | {"despiteFailures": True}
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


async def begin_import(visit, *rows, unique_key="file-7", **more):
    """Publishes an import that forwards these rows with a final job, and returns its id."""
    client = visit.client
    for topic in (IMPORTS, ROWS, REPORTS):
        await client.put_topic(topic, {"workQueue": True, "leaseMs": 600_000})
        await client.put_consumer(topic, "worker")
    first = await client.publish(IMPORTS, "file", unique_key=unique_key, keep_outcome_ms="1h")
    [job] = await client.pull(IMPORTS, "worker")
    final = {"topic": REPORTS, "job": {"message": "report"}}
    body = {"ack": [job.lease.id], "topic": ROWS, "messages": rows, "finalJob": final, **more}
    async with Http() as http:
        url = f"{visit.url}/v1/topics/{IMPORTS}/consumers/worker/forward"
        response = await http.call("POST", url, json=body, headers={"Authorization": f"Bearer {ADMIN}"})
    assert response.status < 300, response.body
    return first.id


async def test_an_operator_sees_what_a_flow_waits_for_and_answers_its_questions(browser, tmp_path):
    async with visited(browser, tmp_path, True, "crm") as visit:
        page, client, names = visit.page, visit.client, ["<b>legal</b>", ""]
        rows = [{"message": {"draft": number}, "delayMs": 7_200_000} for number in (1, 2)]
        first = await begin_import(visit, *rows, questions=names)
        _, legal, unnamed, final = (step.id for step in (await client.steps(IMPORTS, first)).steps)

        await opened(page, visit.url, f"#/topics/{REPORTS}/messages/{final}")
        await expect(page.locator(".title .badge")).to_have_text(["Waits for steps"])
        await expect(page.get_by_role("region", name="Status")).to_contain_text("Waiting since")
        await expect(page.locator("main").get_by_role("button")).to_have_text(["Cancel job"])
        await expect(page.locator("dt").filter(has_text=re.compile("Due|Next try|Times out"))).to_have_count(0)

        await opened(page, visit.url, f"#/topics/{IMPORTS}")
        await page.get_by_role("link", name="Flows").click()
        await expect(page.locator("[data-label='Unique key']")).to_have_text(["file-7"])
        await page.screenshot(path=tmp_path / "flows.png")
        await page.get_by_role("link", name=first, exact=True).click()
        statuses = page.locator("[data-label=Status]")
        await expect(statuses).to_have_text(["Succeeded", "Waits for answer", "Waits for answer", "Waits for steps"])
        await expect(page.locator("tbody tr").nth(1)).to_contain_text(re.compile("<b>legal</b> Asked .*, times out in"))
        await expect(page.locator(".bar").filter(has_text="Waits for")).to_contain_text(", ")
        await expect(page.get_by_role("button", name="Run now")).to_have_count(0)
        await page.screenshot(path=tmp_path / "flow.png")
        assert await findings(page) == []

        await page.get_by_role("button", name=f"Answer: {legal}").click()
        await expect(page.locator("dialog pre")).to_contain_text('"draft"')
        await page.get_by_label("Answer, as JSON").fill('{"approved": tru}')
        await page.click("dialog[open] button.primary")
        await expect(page.get_by_role("alert").filter(has_text="must be JSON")).to_be_visible()
        await page.screenshot(path=tmp_path / "answer.png")
        await page.get_by_label("Answer, as JSON").fill('{"limit": 12345678901234567890.10}')
        await expect(page.locator("dialog")).to_contain_text(f"It is for file-7, the flow of job {first}")
        await confirm(page, f"Answered the question of the flow of job {first}.")
        await expect(page.locator("tbody tr").nth(1)).to_contain_text('Answer{"limit":12345678901234567890.10}')
        [job] = await client.pull(ROWS, "worker", count=2)
        assert (job.id, job.headers["falconq-answer"]) == (legal, '{"limit":12345678901234567890.10}')

        await page.get_by_role("link", name=f"{unnamed} in {ROWS}").first.click()
        await expect(page.get_by_role("region", name="Status")).to_contain_text(re.compile("Waiting since.*Times out"))
        await page.screenshot(path=tmp_path / "question.png")
        await page.get_by_role("button", name="Time out now").click()
        await confirm(page, f"Timed out job {unnamed}.")
        [job] = await client.pull(ROWS, "worker", wait_ms=20_000)
        assert job.id == unnamed
        assert "falconq-answer" not in (job.headers or {})
        await expect(page.locator("main")).to_contain_text("The question has ended without an answer")

        await opened(page, visit.url, f"#/topics/{ROWS}/messages/{legal}")
        status = page.get_by_role("region", name="Status")
        await expect(status).to_contain_text("Question<b>legal</b>Asked forfile-7")
        await expect(status.locator("pre")).to_have_text('{"limit":12345678901234567890.10}')


async def test_flows_are_found_by_their_key_and_their_questions_and_keep_their_cause(browser, tmp_path):
    async with visited(browser, tmp_path, True, "crm") as visit:
        page, client, long_key = visit.page, visit.client, "contracts/2031/acme-corporation/revision-17.pdf"
        failed = await begin_import(visit, {"message": "row"}, unique_key=long_key)
        await (await client.pull(ROWS, "worker"))[0].reject("no such customer")
        asking = await begin_import(visit, {"message": "draft", "delayMs": 7_200_000}, questions=["legal"])

        await opened(page, visit.url, f"#/topics/{IMPORTS}/acked")
        names, why = page.locator("tbody th"), page.locator("[data-label='Cause or question']")
        await expect(page.locator("[data-label=Status]").first).to_have_text("RunningWaits for answer")
        await expect(why).to_have_text(["legal", re.compile("no such customer$")])
        assert await page.get_by_text(long_key).evaluate(
            "(key) => key.parentNode.scrollWidth <= key.parentNode.clientWidth"
        )
        assert await findings(page) == []
        await photograph(page, tmp_path / "flows")
        await page.get_by_label("Status").select_option("answer")
        await expect(names).to_have_text([asking])
        await page.get_by_label("Status").select_option("")
        await page.get_by_label("Unique key").fill(long_key)
        await expect(names).to_have_text([failed])

        await client.cancel_flow(IMPORTS, failed)
        await page.get_by_role("link", name=failed, exact=True).click()
        await expect(page.locator(".title .badge").first).to_have_text("Cancelled")
        await expect(page.locator(".cause")).to_contain_text("no such customer")


@pytest.mark.parametrize("has_consumer", [True, False])
async def test_running_all_delayed_jobs_now_times_no_question_out(browser, tmp_path, has_consumer):
    async with visited(browser, tmp_path, True) as visit:
        page, client = visit.page, visit.client
        await begin_import(visit, {"message": "draft", "delayMs": 7_200_000}, questions=["legal"])
        await client.publish(ROWS, "reminder", delay_ms="1h")
        if not has_consumer:
            await client.delete_consumer(ROWS, "worker")

        await opened(page, visit.url, f"#/topics/{ROWS}")
        await page.get_by_role("link", name="Delayed").first.click()
        due = page.locator("[data-label=Due]")
        await expect(due).to_have_text([re.compile("^Waits for answerlegalfor file-7times out in"), re.compile("^in ")])
        await page.get_by_role("button", name="Select all that match").click()
        await page.screenshot(path=tmp_path / "delayed.png")
        await page.get_by_role("button", name="Run now").click()
        await expect(page.locator("dialog")).to_contain_text("questions and final jobs keep waiting")
        await confirm(page, "Ended the delay of 1 job.")
        await expect(due).to_have_count(1)
        await page.get_by_label("This page").check()
        await page.get_by_role("button", name="Run now").click()
        await expect(page.locator("#toast")).to_contain_text("None of these jobs can run now")
        assert [job.message for job in await client.pull(ROWS, "worker", count=2, wait_ms=20_000)] == ["reminder"]


async def test_a_blocked_final_job_waits_for_the_retried_step_and_its_long_result_can_be_read(browser, tmp_path):
    async with visited(browser, tmp_path, True) as visit:
        page, client = visit.page, visit.client
        first = await begin_import(visit, {"message": "row"})
        await (await client.pull(ROWS, "worker"))[0].reject("no such customer")

        await opened(page, visit.url, f"#/topics/{IMPORTS}/messages/{first}")
        statuses = page.locator("[data-label=Status]")
        await expect(statuses).to_have_text(["Succeeded", "Dead", "Blocked"])
        await expect(page.locator(".title .badge")).to_have_text(["Failed", "1 failed step"])
        await expect(page.locator(".cause")).to_have_text(re.compile(f"^CauseDead.* in {ROWS}no such customer$"))
        await page.screenshot(path=tmp_path / "blocked.png")
        await page.get_by_role("button", name="Retry dead steps").click()
        await confirm(page, "Retried 1 step.")
        [row] = await client.pull(ROWS, "worker")
        await expect(statuses).to_have_text(["Succeeded", "Running", "Waits for steps"])
        assert await client.pull(REPORTS, "worker") == []
        await row.ack()
        await (await client.pull(REPORTS, "worker", wait_ms=20_000))[0].ack(result="word " * 100 + "end")

        flow = page.get_by_role("region", name="Flow")
        await expect(flow.locator("code")).to_contain_text("…")
        await flow.get_by_text("Show the whole result").click()
        await expect(flow.get_by_text('word end"')).to_be_visible()
        await page.screenshot(path=tmp_path / "result.png")


async def test_a_deleted_dead_step_is_shown_as_such_and_offers_no_retry(browser, tmp_path):
    async with visited(browser, tmp_path, True) as visit:
        page, client = visit.page, visit.client
        first = await begin_import(visit, {"message": "row"})
        [row] = await client.pull(ROWS, "worker")
        await row.reject("no such customer")
        await opened(page, visit.url, f"#/topics/{IMPORTS}")
        await page.get_by_role("link", name="Flows").click()
        await page.get_by_role("button", name="Retry dead steps").click()
        assert (await client.purge_dead_letters(ROWS)).count == 1
        await page.click("dialog[open] button.primary")
        await expect(page.locator("dialog")).to_contain_text("publish its first job again")
        await page.get_by_role("button", name="Close").click()

        await page.get_by_role("link", name=first, exact=True).click()
        await expect(page.locator("[data-label=Status]")).to_have_text(["Succeeded", "Dead Deleted", "Blocked"])
        await expect(page.get_by_role("button", name="Retry")).to_have_count(0)
        await page.get_by_role("link", name=f"{row.id} in {ROWS}").first.click()
        await expect(page.locator(".title .badge")).to_have_text(["Dead", "Deleted"])
        await expect(page.get_by_role("region", name="Status")).to_contain_text("so it can't be retried")

        await page.get_by_role("link", name=f"{first} in {IMPORTS}").click()
        await page.get_by_role("button", name="Cancel flow").click()
        await confirm(page, "Cancelled the flow.")
        await expect(page.locator("[data-label=Status]").last).to_have_text("Cancelled")


async def test_a_final_job_behind_a_cancelled_step_is_started_by_hand(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit:
        page, client = visit.page, visit.client
        first = await begin_import(visit, {"message": "row"})
        _, row, final = (step.id for step in (await client.steps(IMPORTS, first)).steps)

        await opened(page, visit.url, f"#/topics/{IMPORTS}/messages/{first}")
        await page.get_by_role("button", name=f"Cancel job: {row}").click()
        await expect(page.locator("dialog")).to_contain_text("holds back a final job")
        await confirm(page, f"Cancelled job {row}.")
        await expect(page.locator("[data-label=Status]")).to_have_text(["Succeeded", "Cancelled", "Blocked"])
        await expect(page.locator(".cause")).to_have_text(f"CauseCancelled{row} in {ROWS}")
        await expect(page.get_by_role("button", name=f"Run now: {final}")).to_be_visible()
        await expect(page.get_by_role("button", name="Cancel flow")).to_be_visible()
        await page.screenshot(path=tmp_path / "held.png")
        assert await findings(page) == []

        await page.get_by_role("link", name=f"{final} in {REPORTS}").first.click()
        await expect(page.locator(".title .badge")).to_have_text(["Blocked"])
        await page.get_by_role("button", name="Run now").click()
        await confirm(page, f"Started final job {final}.")
        assert [job.id for job in await client.pull(REPORTS, "worker", wait_ms=20_000)] == [final]


async def test_a_reopened_question_shows_its_error_and_a_job_behind_its_flow_keeps_waiting(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit, Http() as http:
        page, client, error = visit.page, visit.client, "the field <b>approved</b> is missing"
        first = await begin_import(visit, {"message": "draft", "delayMs": 7_200_000}, questions=["legal"])
        await client.answer_flow(IMPORTS, first, question_topic=ROWS, answer={"aproved": True}, name="legal")
        [step] = await client.pull(ROWS, "worker", wait_ms=20_000)
        url = f"{visit.url}/v1/topics/{ROWS}/consumers/worker/reopen"
        reopened = (await http.call("POST", url, json={"lease": step.lease.id, "error": error})).body["id"]
        await client.publish(IMPORTS, "newer file", unique_key="file-7", keep_outcome_ms="1h")

        await opened(page, visit.url, f"#/topics/{IMPORTS}")
        await page.get_by_role("link", name="Delayed").first.click()
        await expect(page.locator("[data-label=Due]")).to_have_text(["Waits for flow"])
        await page.get_by_label("This page").check()
        await page.get_by_role("button", name="Run now").click()
        await expect(page.locator("#toast")).to_contain_text("None of these jobs can run now")

        await opened(page, visit.url, f"#/topics/{IMPORTS}/messages/{first}")
        await expect(page.get_by_role("region", name="Steps")).to_contain_text(f"Asked again: {error}")
        await page.screenshot(path=tmp_path / "reopened.png")
        await page.get_by_role("link", name=f"{reopened} in {ROWS}").first.click()
        await expect(page.get_by_role("region", name="Status")).to_contain_text(error)
        await page.get_by_role("button", name="Answer").click()
        await expect(page.locator("dialog")).to_contain_text(error)
        await page.get_by_label("Answer, as JSON").fill('{"approved": true}')
        await page.screenshot(path=tmp_path / "answer.png")
        await confirm(page, f"Answered the question of the flow of job {first}.")
        [job] = await client.pull(ROWS, "worker", wait_ms=20_000)
        assert job.headers["falconq-answer"] == '{"approved":true}'
