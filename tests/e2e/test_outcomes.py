"""Each action of the dashboard loses a race or has nothing to do, and its message agrees with the node's state."""

import asyncio
import re
from dataclasses import dataclass
from importlib.resources import files

import pytest
import pytest_asyncio
from playwright.async_api import Page, expect

from falconq_cluster.client import AsyncClient, Nack
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.nginx import nginx
from tests.cluster.support.waiting import until
from tests.e2e.browser import opened, shared_loop, visiting
from tests.e2e.visits import ADMIN

pytestmark = shared_loop

CASES = {}
"""The test of each action, by the action's name in the scripts."""
OTHERS = {"transferLeadership", "publish"}
"""The tests with three nodes cover these."""
NOTHING = "Nothing was changed"
AS_ADMIN = {"Authorization": f"Bearer {ADMIN}"}
SIGN_IN = f"sessionStorage.setItem('falconq-token', '{ADMIN}')"


@dataclass
class Desk:
    """An operator's page, and a colleague's client. Each test has a topic of its own."""

    page: Page
    client: AsyncClient
    http: Http
    url: str
    topic: str

    async def call(self, method, path="", /, **body):
        url = f"{self.url}/v1/topics/{self.topic}{path}"
        response = await self.http.call(method, url, json=body or None, headers=AS_ADMIN)
        assert response.status < 300, response.body
        return response.body

    async def queue(self, **settings):
        await self.client.put_topic(self.topic, {"workQueue": True, "leaseMs": 600_000, **settings})
        await self.client.put_consumer(self.topic, "default")

    async def job(self, **options):
        await self.queue()
        return (await self.client.publish(self.topic, "job", keep_outcome_ms="1h", **options)).id

    async def take(self):
        [job] = await self.client.pull(self.topic, "default", wait_ms=20_000)
        return job

    async def dead_job(self):
        job_id = await self.job()
        await (await self.take()).reject("broken")
        return job_id

    async def flow(self, step=None, **more):
        """Returns the ids of a first job and of its only step."""
        first = await self.job(unique_key="doc-7")
        forward = {"ack": [(await self.take()).lease.id], "topic": self.topic, "messages": [step or {"message": 1}]}
        await self.call("POST", "/consumers/default/forward", **forward, **more)
        return first, (await self.client.steps(self.topic, first)).steps[1].id

    async def question(self):
        return await self.flow({"message": "draft", "delayMs": 7_200_000}, questions=["legal"])

    async def answer(self, first, answer):
        await self.client.answer_flow(self.topic, first, question_topic=self.topic, name="legal", answer=answer)

    async def schedule(self):
        await self.queue()
        await self.call("PUT", "/schedules/nightly", message=1, everyMs=86_400_000)

    async def status(self, job_id):
        return (await self.client.job(self.topic, job_id)).status

    async def ask(self, action, view="", /, *, selects=False, **values):
        """Opens the action's dialog on a page of the topic, and fills it in."""
        await opened(self.page, self.url, view if view.startswith("#") else f"#/topics/{self.topic}{view}")
        if selects:
            await self.page.get_by_label("This page").check()
        await self.page.locator(f"main button[data-action={action}]").first.click()
        await expect(self.page.locator("dialog[open] form")).to_be_visible()
        await self.fill(**values)

    async def fill(self, **values):
        for name, text in values.items():
            control = self.page.locator(f"dialog[open] [name='{name}']")
            await (control.select_option(text) if name == "to" else control.fill(text))
        if await (confirmation := self.page.locator("dialog[open] [name=confirmation]")).count():
            await confirmation.fill(self.topic)

    async def says(self, *texts):
        """Confirms the dialog. The message is a toast, a report or an error."""
        await self.page.click("dialog[open] button.primary")
        for text in texts:
            await expect(self.page.locator("#toast, dialog[open]").filter(has_text=text)).to_have_count(1)


def case(*actions):
    def register(test):
        CASES.update(dict.fromkeys(actions, test))
        return test

    return register


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def node(tmp_path_factory):
    async with Http() as http:
        cluster = Cluster(tmp_path_factory.mktemp("outcomes"), http, count=1, admin_token=ADMIN)
        try:
            cluster.start()
            await cluster.wait_ready()
            yield cluster["n1"]
        finally:
            cluster.close()


@pytest_asyncio.fixture(loop_scope="session")
async def desk(browser, node, request):
    async with visiting(browser) as page, Http() as http, AsyncClient(node.url, token=ADMIN) as client:
        errors = []
        page.on("pageerror", errors.append)
        await page.add_init_script(SIGN_IN)
        yield Desk(page, client, http, node.url, re.sub(r"\W", "-", request.node.name).rstrip("-")[5:])
    assert errors == []


async def test_every_action_has_a_case():
    scripts = files("falconq_cluster.server.gateway.dashboard").joinpath("static").iterdir()
    tables = [each.read_text().partition("ACTIONS = {")[2] for each in scripts if each.name.endswith("actions.js")]
    actions = {name for table in tables for name in re.findall(r"^  (\w+): ", table.partition("\n};")[0], re.MULTILINE)}
    assert actions == CASES.keys() | OTHERS


@case("cancelFlow")
async def test_cancelling_a_flow_that_has_succeeded(desk):
    first, _ = await desk.flow()
    await desk.ask("cancelFlow", f"/messages/{first}")
    await (await desk.take()).ack()
    await desk.says(f"{NOTHING}, because the flow has already succeeded.")
    assert (await desk.client.flow_progress(desk.topic, first)).flow_status == "succeeded"


@case("retryFlow")
async def test_retrying_a_flow_that_was_retried(desk):
    first, step = await desk.flow()
    await (await desk.take()).reject("broken")
    await desk.ask("retryFlow", f"/messages/{first}")
    await desk.client.retry_flow(desk.topic, first)
    await desk.says(f"{NOTHING}, because the flow has no dead step.")
    assert (await desk.client.job(desk.topic, step)).redrives == 1


@case("startFinalJob")
async def test_starting_a_final_job_that_has_run(desk):
    first, _ = await desk.flow(finalJob={"topic": desk.topic, "job": {"message": "report"}})
    await (await desk.take()).reject("broken")
    final = (await desk.client.job(desk.topic, first)).final_job.id
    await desk.ask("startFinalJob", f"/messages/{final}")
    assert (await desk.client.retry_jobs(desk.topic, "default", [final], status="delayed")).count == 1
    await (await desk.take()).ack()
    await desk.says(NOTHING, "status is acked")
    assert await desk.status(final) == "acked"


@case("timeOutQuestion")
async def test_timing_out_a_question_that_was_answered(desk):
    first, step = await desk.question()
    await desk.ask("timeOutQuestion", f"/messages/{step}")
    await desk.answer(first, "yes")
    await desk.says(NOTHING, "The question has been answered.")
    assert (await desk.take()).headers["falconq-answer"] == '"yes"'


@case("answerQuestion")
@pytest.mark.parametrize(("own", "text"), [('"yes"', "already had this answer"), ('"no"', "answer")])
async def test_answering_a_question_that_was_answered(desk, own, text):
    first, step = await desk.question()
    await desk.ask("answerQuestion", f"/messages/{step}", answer=own)
    await desk.answer(first, "yes")
    await desk.page.click("dialog[open] button.primary")
    await expect(desk.page.locator("#toast" if own == '"yes"' else "dialog[open] .error")).to_contain_text(text)
    assert (await desk.take()).headers["falconq-answer"] == '"yes"'


@case("retryAllDead")
async def test_retrying_the_dead_steps_of_a_cancelled_flow(desk):
    first, step = await desk.flow()
    await (await desk.take()).reject("broken")
    await desk.ask("retryAllDead", "/dead")
    await desk.client.cancel_flow(desk.topic, first)
    await desk.says("No job is retried", "1 job will not run. The steps of a cancelled flow")
    assert await desk.client.pull(desk.topic, "default", wait_ms=1000) == []
    assert await desk.status(step) == "cancelled"


@case("retryDead", "deleteDead", "deleteAllDead")
@pytest.mark.parametrize("action", ["retryDead", "deleteDead", "deleteAllDead", "retryAllDead"])
async def test_dead_jobs_that_were_retried(desk, action):
    job_id = await desk.dead_job()
    await desk.ask(action, "/dead", selects="All" not in action)
    await desk.client.redrive(desk.topic)
    await desk.says(NOTHING)
    job = await desk.client.job(desk.topic, job_id)
    assert (job.status, job.redrives) == ("waiting", 1)


@case("stopRetryAll")
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_stopping_a_paced_retry(desk, is_stopped):
    await desk.queue()
    await desk.client.publish_batch(desk.topic, list(range(300)))
    jobs = await desk.client.pull(desk.topic, "default", count=300)
    await desk.call("POST", "/consumers/default/ack", reject=[{"id": job.lease.id} for job in jobs])
    await desk.ask("retryAllDead", "/dead", rate="1")
    await desk.says("Retrying 300 jobs.")
    notice = desk.page.locator(".notice[data-key=redrive]")
    await expect(notice).to_contain_text(re.compile(r"Retrying 2\d\d more dead jobs, at most 1 a second"))
    await notice.get_by_role("button", name="Stop").click()
    if is_stopped:
        await desk.client.redrive(desk.topic, count=0)
    await desk.says(f"{NOTHING}, because no redrive was in progress." if is_stopped else "Stopped the retry")
    await expect(notice).to_have_count(0)
    page = await desk.call("GET", "/dead-letters?max=1")
    assert (page["redrive"], len(page["deadLetters"])) == (None, 1)


@case("retryJobs", "giveUpJobs", "cancelJobs")
@pytest.mark.parametrize("action", ["retryJobs", "giveUpJobs", "cancelJobs"])
async def test_a_retrying_job_that_has_succeeded(desk, action):
    job_id = await desk.job()
    await desk.client.settle(desk.topic, "default", nack=[Nack((await desk.take()).lease.id, 3_600_000)])
    await desk.ask(action, "/retrying", selects=True)
    await desk.client.retry_jobs(desk.topic, "default", [job_id])
    await (await desk.take()).ack()
    await desk.says(NOTHING, "status is acked")
    assert await desk.status(job_id) == "acked"


@case("hastenJobs", "hastenMessages", "cancelMessages")
@pytest.mark.parametrize("action", ["hastenJobs", "hastenMessages", "cancelMessages"])
async def test_a_delayed_job_that_is_running(desk, action):
    job_id = await desk.job(delay_ms="1h")
    is_listed = action == "hastenJobs"
    await desk.ask(action, "/delayed" if is_listed else f"/messages/{job_id}", selects=is_listed)
    await desk.client.retry_jobs(desk.topic, "default", [job_id])
    await desk.take()
    await desk.says(NOTHING)
    assert await desk.status(job_id) == "running"


@case("pause", "resume")
async def test_pausing_and_resuming_twice(desk):
    await desk.queue()
    await desk.ask("pause")
    await desk.client.pause(desk.topic)
    await desk.says(f"{NOTHING}, because the consumer was already paused.")
    assert (await desk.client.consumer(desk.topic, "default")).paused
    await desk.ask("resume")
    await desk.client.resume(desk.topic)
    await desk.says(f"{NOTHING}, because the consumer was not paused.")
    assert not (await desk.client.consumer(desk.topic, "default")).paused


@case("pauseKey", "resumeKey")
async def test_pausing_and_resuming_a_key_twice(desk):
    await desk.queue(fairness="key")
    for number in range(2):
        await desk.client.publish(desk.topic, number, partition_key="acme")
    await desk.take()
    await desk.ask("pauseKey")
    await desk.client.pause(desk.topic, partition_key="acme", for_ms="1d", reason="first")
    await desk.says(f"{NOTHING}, because a pause that ends later is in force")
    assert [each.reason for each in (await desk.client.keys(desk.topic, "default")).pauses] == ["first"]
    await desk.ask("resumeKey")
    await desk.client.resume(desk.topic, partition_key="acme")
    await desk.says(f"{NOTHING}, because the key was not paused.")
    assert (await desk.client.keys(desk.topic, "default")).pauses == []


@case("editRates")
async def test_rates_that_would_be_dropped_or_are_set(desk):
    await desk.queue()
    await desk.ask("editRates", **{"rate.burst": "5"})
    await desk.says('A rate needs its number of "Messages"')
    await desk.fill(**{"rate.messages": "10", "rate.per": "60d"})
    await desk.says("at most 31 days")
    assert (await desk.call("GET", "/consumers/default"))["rate"] is None
    await desk.fill(**{"rate.per": "1m"})
    stored = await desk.call("PATCH", "/consumers/default", rate={"messages": 10, "perMs": 60_000, "burst": 5})
    await desk.says(f"{NOTHING}, because the consumer already had these settings.")
    assert (await desk.call("GET", "/consumers/default"))["rate"] == stored["rate"]


@case("limitAnyKey")
async def test_limiting_a_key_that_has_limits(desk):
    await desk.queue()
    await desk.ask("limitAnyKey", key="acme", **{"rate.per": "1m", "rate.burst": "5"})
    await desk.says('A rate needs its number of "Messages"')
    await desk.client.limit_key(desk.topic, "acme", rate="20/s")
    await desk.fill(maxInFlight="3", **{"rate.per": "", "rate.burst": ""})
    await desk.says("The key already has limits")
    await expect(desk.page.get_by_label("Messages", exact=True)).to_have_value("20")
    await desk.says("Saved the key's limits: 3 running jobs, and deliveries of 20 in 1 s.")
    limit = await desk.client.key_limit(desk.topic, "acme")
    assert (limit.max_in_flight, limit.rate["messages"]) == (3, 20)


@case("limitKey", "removeLimits")
async def test_limits_that_were_set_and_removed(desk):
    await desk.queue()
    await desk.client.limit_key(desk.topic, "acme", max_in_flight=1)
    await desk.ask("limitKey", maxInFlight="2")
    await desk.client.limit_key(desk.topic, "acme", max_in_flight=2)
    await desk.says(f"{NOTHING}, because the key already had these limits.")
    await desk.ask("removeLimits")
    await desk.client.limit_key(desk.topic, "acme")
    await desk.says(f"{NOTHING}, because the key had no limits of its own.")
    assert await desk.client.key_limit(desk.topic, "acme") is None


@case("seek", "skipJobs")
async def test_seeking_to_where_the_consumer_is(desk):
    await desk.job()
    await desk.ask("seek", to="latest")
    await desk.says("Skip 1 unfinished job?")
    await desk.fill()
    await desk.client.seek(desk.topic, to="latest")
    await desk.says(f"{NOTHING}, because the consumer was already at this position.")
    assert [each["offset"] for each in (await desk.call("GET", "/consumers/default/position"))["partitions"]] == [1]


@case("purge")
async def test_purging_a_purged_topic(desk):
    await desk.job()
    await desk.ask("purge", "/settings")
    await desk.call("POST", "/purge")
    await desk.says(f"{NOTHING}, because the topic had no such messages.")
    assert (await desk.call("GET"))["stored"]["messages"] == 0


@case("deleteOutcomes")
async def test_deleting_deleted_outcomes(desk):
    async def has_none():
        await desk.client.delete_outcomes(desk.topic)
        return not (await desk.call("GET"))["stored"]["outcomeBytes"]

    await desk.job()
    await (await desk.take()).ack(result="done")
    await desk.ask("deleteOutcomes", "/settings")
    await until("the outcomes are gone", has_none)
    await desk.says(f"{NOTHING}, because the topic had no outcomes.")


@case("deleteTopic", "deleteConsumer")
@pytest.mark.parametrize(("action", "view"), [("deleteTopic", "/settings"), ("deleteConsumer", "")])
async def test_deleting_what_was_deleted(desk, action, view):
    await desk.queue()
    await desk.ask(action, view)
    await desk.client.delete_topic(desk.topic)
    await desk.says("There is no topic")
    assert desk.topic not in [each.name for each in await desk.client.topics()]


@case("createTopic")
async def test_creating_what_was_created(desk):
    await desk.ask("createTopic", "#/topics", topic=desk.topic)
    await desk.queue(partitions=2)
    await desk.says("already exists")
    assert (await desk.call("GET"))["partitions"] == 2


@case("saveSettings", "removeMessages")
async def test_saving_settings_that_were_changed(desk):
    await desk.client.publish_batch(desk.topic, [1, 2, 3])
    await opened(desk.page, desk.url, f"#/topics/{desk.topic}/settings")
    await desk.page.get_by_role("button", name="Save changes").click()
    await expect(desk.page.locator("#toast")).to_have_text(f"{NOTHING}, because every field has its old value.")
    await desk.page.locator("[name=overflow]").select_option("drop-oldest")
    await desk.page.locator("[name='retention.messages']").fill("1")
    await desk.page.get_by_role("button", name="Save changes").click()
    await expect(desk.page.locator("dialog[open]")).to_contain_text("Remove up to")
    await desk.fill()
    await desk.call("PATCH", leaseMs=5000)
    await desk.says("Somebody else has changed the settings")
    assert (await desk.call("GET"))["stored"]["messages"] == 3


@case("pauseSchedule", "resumeSchedule")
async def test_pausing_and_resuming_a_schedule_twice(desk):
    await desk.schedule()
    await desk.ask("pauseSchedule", "/schedules")
    await desk.client.pause_schedule(desk.topic, "nightly")
    await desk.says(f"{NOTHING}, because the schedule was already paused.")
    await desk.ask("resumeSchedule", "/schedules")
    await desk.client.resume_schedule(desk.topic, "nightly")
    await desk.says(f"{NOTHING}, because the schedule was not paused.")
    assert not (await desk.call("GET", "/schedules/nightly"))["paused"]


@case("runSchedule", "deleteSchedule", "editSchedule")
@pytest.mark.parametrize("action", ["runSchedule", "deleteSchedule", "editSchedule"])
async def test_a_schedule_that_was_deleted(desk, action):
    await desk.schedule()
    await desk.ask(action, "/schedules", **({"message": "2"} if action == "editSchedule" else {}))
    await desk.client.delete_schedule(desk.topic, "nightly")
    await desk.page.click("dialog[open] button.primary")
    await expect(desk.page.locator("dialog[open] .error")).to_contain_text(re.compile("no schedule|Somebody else"))
    assert (await desk.call("GET", "/schedules"))["schedules"] == []
    assert (await desk.call("GET"))["stored"]["messages"] == 0


@case("createSchedule")
async def test_a_schedule_in_a_missing_topic(desk):
    await desk.ask("createSchedule", "#/schedules", topic=desk.topic, schedule="nightly", cron="0 2 * * *", message="2")
    await desk.says(f"There is no topic {desk.topic}.")
    assert desk.topic not in [each.name for each in await desk.client.topics()]
    await desk.page.get_by_label("Create the topic too").check()
    await desk.schedule()
    await desk.says("The schedule nightly already exists")
    assert (await desk.call("GET", "/schedules/nightly"))["message"] == 1


@case("revokeToken")
async def test_revoking_a_revoked_token(desk):
    await opened(desk.page, desk.url, "#/tokens")
    await desk.client.create_token("later", ["consume"])
    await desk.ask("revokeToken", "#/tokens")
    await desk.client.revoke_token("later")
    await desk.page.click("dialog[open] button.primary")
    await expect(desk.page.locator("dialog[open] .error")).to_contain_text("no token")
    assert await desk.client.tokens() == []


@pytest_asyncio.fixture(loop_scope="session")
async def three(tmp_path, request):
    settings = {"admin_token": ADMIN} if request.param else {}
    async with Http() as http:
        cluster = Cluster(tmp_path, http, election_timeout_min_ms=1500, election_timeout_max_ms=2000, **settings)
        try:
            cluster.start()
            await cluster.wait_ready()
            nodes = list(cluster.nodes.values())
            async with AsyncClient([each.url for each in nodes], token=settings.get("admin_token")) as client:
                await client.put_consumer("orders", "default")
                yield cluster, client
        finally:
            cluster.close()


async def publish_until_confirmed(page):
    """Confirms the open dialog until the node has confirmed it, and returns the id that the page names."""
    toast, error = page.locator("#toast"), page.locator("dialog[open] .error")

    async def is_confirmed():
        await page.click("dialog[open] button.primary")
        await expect(toast.filter(has_text="Published").or_(error.filter(has_text=re.compile(".")))).to_have_count(1)
        return "Published" in await toast.inner_text()

    await until("the publish is confirmed", is_confirmed)
    return re.fullmatch(r"Published message (.*)\.", await toast.inner_text())[1]


@pytest.mark.parametrize("three", [False], indirect=True, ids=["open"])
async def test_actions_during_a_failover_happen_once_and_a_lost_dialog_is_reported(browser, three):
    cluster, client = three
    async with visiting(browser) as page:
        old, (new, watched) = await cluster.leader(), await cluster.followers()
        await opened(page, watched.url, "#/cluster")
        await page.get_by_role("button", name=f"Transfer leadership: {new.name}").click()
        await client.move_leader(new.name)
        await expect(page.get_by_role("button", name=f"Transfer leadership: {old.name}")).to_have_count(1)
        await page.click("dialog[open] button.primary")
        await expect(page.locator("#toast")).to_have_text(f"{NOTHING}, because the member was already the leader.")
        assert (await cluster.leader()) is new

        await opened(page, watched.url, "#/topics/orders")
        await page.get_by_role("button", name="Publish").click()
        await page.locator("[name=message]").fill("during the election")
        new.kill()
        published = await publish_until_confirmed(page)
        assert [job.id for job in await client.pull("orders", "default", count=10)] == [published]

        new.start()
        await cluster.wait_ready()
        await page.get_by_role("button", name="Pause").click()
        watched.kill()
        await expect(page.locator("main")).to_contain_text("The move to this node has closed your dialog")
        assert not (await client.consumer("orders", "default")).paused


@pytest.mark.parametrize("three", [True], indirect=True, ids=["tokens"])
async def test_behind_a_proxy_the_token_and_the_dialog_outlive_the_leader(browser, three, tmp_path):
    cluster, client = three
    leader = cluster[(await client.cluster()).leader]
    with nginx(tmp_path / "proxy", [each.url for each in cluster.nodes.values()]) as url:
        async with visiting(browser) as page:
            await page.goto(f"{url}/dashboard#/topics/orders")
            await page.get_by_label("Token").fill(ADMIN)
            await page.get_by_role("button", name="Sign in").click()
            await page.get_by_role("button", name="Publish").click()
            await page.locator("[name=message]").fill("through the proxy")
            await asyncio.to_thread(leader.kill)
            published = await publish_until_confirmed(page)
            assert [job.id for job in await client.pull("orders", "default", count=10)] == [published]
            await expect(page.locator(".health")).to_have_text("Degraded")
            await expect(page.locator(".tabs a", has_text="Running")).to_have_text("Running1")
            assert page.url == f"{url}/dashboard#/topics/orders"
