"""What pages of other sites can do to a node, tried with a real browser: nothing; those that are let in: everything."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from playwright.async_api import Browser, Page

from falconq_cluster.client import AsyncClient
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.e2e.browser import LOCAL_NAME, shared_loop, visiting

pytestmark = shared_loop

OK = 200
GUIDES = [Path(__file__).parents[2] / "docs/guides" / name for name in ("event-log.md", "event-streams.md")]
REFUSED = re.compile(r'^falconq_http_requests_total\{.*status="403".*\} (\d+)', re.MULTILINE)
ATTEMPTS = {
    "a purge": "fetch(node + '/v1/topics/feed/purge', {method: 'POST', mode: 'no-cors'})",
    "a purge that hides its page": "fetch(node + '/v1/topics/feed/purge',"
    " {method: 'POST', mode: 'no-cors', referrerPolicy: 'no-referrer'})",
    "a pause": "fetch(node + '/v1/topics/feed/consumers/worker/pause', {method: 'POST', mode: 'no-cors'})",
    "a publish": "fetch(node + '/v1/topics/feed/messages',"
    " {method: 'POST', mode: 'no-cors', headers: {'Content-Type': 'text/plain'}, body: 'forged'})",
    "a beacon": "navigator.sendBeacon(node + '/v1/topics/feed/purge', new Blob([]))",
    "a consume by an image": "picture(node + '/topic/feed/consume?consumerID=worker&batch=100')",
    "a consume that hides its page": "fetch(node + '/topic/feed/consume?consumerID=worker&batch=100',"
    " {mode: 'no-cors', referrerPolicy: 'no-referrer'})",
    "a form": "form(node + '/topic/feed/consume?consumerID=worker&batch=100', 'POST')",
    "a frame": "frame(node + '/topic/feed/consume?consumerID=worker&batch=100')",
    "a stream": "stream(node + '/v1/topics/feed/consumers/worker/events')",
    "a topic's stream": "stream(node + '/v1/topics/feed/stream?live=sse&envelope=true')",
    "a page of a topic's stream": "fetch(node + '/v1/topics/feed/stream?envelope=true')",
    "a deletion": "fetch(node + '/v1/topics/feed', {method: 'DELETE'})",
    "a read": "fetch(node + '/topic/feed/peek?batch=100')",
}
HELP = """
  const over = (element, url) => new Promise((done) => {
    element.onload = () => done("loaded"); element.onerror = () => done("failed");
    element.src = url; if (element.tagName === "IFRAME") document.body.append(element); });
  const picture = (url) => over(document.createElement("img"), url);
  const frame = (url) => over(document.createElement("iframe"), url);
  const form = (url, method) => new Promise((done) => {
    const target = document.createElement("iframe"); target.name = crypto.getRandomValues(new Uint8Array(8)).join("");
    document.body.append(target);
    const form = document.createElement("form"); Object.assign(form, {action: url, method, target: target.name});
    document.body.append(form); target.onload = () => done("loaded"); form.submit(); });
  const stream = (url) => new Promise((done) => {
    const source = new EventSource(url);
    source.onmessage = (event) => { source.close(); done(event.data); };
    source.addEventListener("data", source.onmessage);
    source.onerror = () => { source.close(); done("failed"); }; });
"""
PLAIN_FOLLOWER = """(url) => {
  Object.assign(window, {seen: [], goodbyeCount: 0});
  const source = new EventSource(url);
  source.addEventListener("data", (event) => window.seen.push(...JSON.parse(event.data)));
  source.addEventListener("control", () => { window.hasOffset = true; });
  source.addEventListener("goodbye", () => window.goodbyeCount++); }"""
BLANK = "<!doctype html><title>a page</title><link rel=icon href=data:,><body>"


@asynccontextmanager
async def another_site(page: Callable[[], str] = lambda: BLANK) -> AsyncIterator[str]:
    """The origin of a server on another port, which serves this page."""

    async def serve(_request: web.Request) -> web.Response:
        return web.Response(text=page(), content_type="text/html")

    app = web.Application()
    app.router.add_get("/", serve)
    runner = web.AppRunner(app)
    await runner.setup()
    (port,) = free_ports(1)
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        await runner.cleanup()


def page_of_guide(title: str) -> str:
    pages = re.findall(r"```html\n(.*?)```", "".join(each.read_text() for each in GUIDES), re.DOTALL)
    return str(next(page for page in pages if f"<title>{title}</title>" in page))


class ExposedNode(Node):
    """A node that other machines could reach."""

    def command(self) -> list[str]:
        words = Node.command(self)
        words[words.index("--http-address") + 1] = f"0.0.0.0:{self.http_port}"
        return [*words, "--insecure"]


class Feed:
    """A node with a topic of three messages and a consumer of it."""

    def __init__(self, node: Node, session: aiohttp.ClientSession) -> None:
        self.node = node
        self._session = session

    async def ask(self, method: str, path: str, **more: Any) -> Any:
        async with self._session.request(method, self.node.url + path, **more) as response:
            assert response.status < 300, await response.text()
            return await response.json()

    async def is_ready(self) -> bool:
        assert self.node.is_running, self.node.log_tail()
        try:
            async with self._session.get(f"{self.node.url}/readyz") as response:
                return response.status == OK
        except aiohttp.ClientError:
            return False

    async def prepare(self) -> None:
        await until("the node is ready", self.is_ready)
        for number in range(3):
            await self.ask("POST", "/v1/topics/feed/messages", json={"message": number})
        await self.ask("PUT", "/v1/topics/feed/consumers/worker", json={})

    async def refused_count(self) -> int:
        """How many requests the node has refused so."""
        async with self._session.get(f"{self.node.url}/metrics") as response:
            return sum(int(count) for count in REFUSED.findall(await response.text()))

    async def has_refused(self, count: int) -> bool:
        return await self.refused_count() >= count

    async def try_all(self, page: Page, url: str) -> None:
        """Nothing that the page tries changes anything; each reaches the node and is refused."""
        before = await self.seen()
        for what, script in ATTEMPTS.items():
            count = await self.refused_count()
            got = await attempt(page, url, script)
            await until(f"{what} is refused", partial(self.has_refused, count + 1))
            assert not [word for word in ("partitionID", "deliveryCount") if word in got], (what, got)
            assert await self.seen() == before, (what, got)

    async def seen(self) -> Any:
        """All that an attempt could change."""
        topics, messages = await self.ask("GET", "/v1/topics"), await self.ask("GET", "/topic/feed/peek?batch=100")
        consumers = (await self.ask("GET", "/v1/topics/feed/consumers"))["consumers"]
        for consumer in consumers:
            del consumer["oldestAgeMs"]  # Which only grows.
        return topics, messages, consumers


@asynccontextmanager
async def feeding(directory: Path, *, is_exposed: bool = False, **settings: object) -> AsyncIterator[Feed]:
    http_port, raft_port = free_ports(2)
    node = (ExposedNode if is_exposed else Node)("n1", directory, http_port, raft_port, settings=settings)
    node.start()
    try:
        async with aiohttp.ClientSession() as session:
            feed = Feed(node, session)
            await feed.prepare()
            yield feed
    finally:
        node.kill()


async def attempt(page: Page, node: str, script: str) -> str:
    """What the page gets of it: the body of an answer that it may read, or a word."""
    text = f"""async () => {{ {HELP} const node = {json.dumps(node)};
      try {{ const got = await {script};
        return got instanceof Response ? got.type + " " + got.status + " " + await got.text() : String(got); }}
      catch (error) {{ return "failed"; }} }}"""
    async with asyncio.timeout(DEADLINE_SECONDS):
        return str(await page.evaluate(text))


async def test_a_page_of_another_port_changes_nothing_and_reads_nothing(browser: Browser, tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, another_site() as site, visiting(browser) as page:
        await page.goto(site)
        await feed.try_all(page, feed.node.url)
        await feed.try_all(page, feed.node.url.replace("127.0.0.1", "localhost"))


@pytest.mark.parametrize("is_exposed", [False, True])
async def test_a_rebound_name_changes_nothing_and_reads_nothing(
    browser: Browser, tmp_path: Path, *, is_exposed: bool
) -> None:
    """The page comes from the node's own port under a name of its owner: to the browser, the node is its own."""
    async with feeding(tmp_path, is_exposed=is_exposed) as feed, visiting(browser) as page:
        own = feed.node.url.replace("127.0.0.1", LOCAL_NAME)
        await page.goto(f"{own}/livez")
        await feed.try_all(page, own)


async def test_a_page_of_another_name_changes_nothing(browser: Browser, tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, another_site() as site, visiting(browser) as page:
        await page.goto(site.replace("127.0.0.1", LOCAL_NAME))
        await feed.try_all(page, feed.node.url)


async def test_a_page_that_is_let_in_publishes_reads_streams_and_deletes(browser: Browser, tmp_path: Path) -> None:
    async with another_site() as site, feeding(tmp_path, cors_origins=site) as feed, visiting(browser) as page:
        await page.goto(site)
        published = await attempt(
            page,
            feed.node.url,
            "fetch(node + '/v1/topics/feed/messages', {method: 'POST', headers: {'Content-Type': 'application/json',"
            " 'Idempotency-Key': 'once'}, body: '{\"message\": \"of a page\"}'})",
        )
        assert published.startswith("cors 201 "), published
        read = await attempt(page, feed.node.url, ATTEMPTS["a read"])
        assert read.startswith("cors 200 ")
        assert "of a page" in read
        streamed = json.loads(await attempt(page, feed.node.url, ATTEMPTS["a stream"]))
        assert streamed["message"] == 0
        readable = "fetch(node + '/topics').then((got) => got.headers.get('FalconQ-Node'))"
        assert await attempt(page, feed.node.url, readable) == "n1"
        missing = await attempt(page, feed.node.url, "fetch(node + '/v1/topics/nowhere')")
        assert missing.startswith("cors 404 ")
        assert "topic_not_found" in missing
        before = await feed.seen()
        await attempt(page, feed.node.url, ATTEMPTS["a consume by an image"])
        assert await feed.seen() == before
        assert (await attempt(page, feed.node.url, ATTEMPTS["a deletion"])).startswith("cors 200 ")
        assert await feed.ask("GET", "/topics") == {"topics": []}


async def test_the_page_of_the_guide_shows_jobs_and_stops_for_good_when_a_second_tab_takes_over(
    browser: Browser, tmp_path: Path
) -> None:
    text = page_of_guide("Jobs")
    async with (
        another_site(lambda: text) as site,
        feeding(tmp_path, cors_origins=site) as feed,
        visiting(browser) as tab,
    ):
        text = text.replace("http://localhost:8081", feed.node.url)
        for number in range(10):
            await feed.ask("POST", "/v1/topics/jobs/messages", json={"message": f"job {number}"})
        await tab.goto(site)
        await tab.wait_for_selector("li:nth-child(10)")
        assert await tab.locator("li").all_inner_texts() == [f"job {number}" for number in range(10)]
        second = await tab.context.new_page()
        await second.goto(site)
        await tab.wait_for_function("document.title === 'Jobs: open in another tab'")

        async def is_all_acknowledged() -> bool:
            board = await feed.ask("GET", "/v1/topics/jobs/consumers/board")
            return bool(board["inFlight"] == 0)

        await until("what the first tab has shown is acknowledged", is_all_acknowledged)
        await feed.ask("POST", "/v1/topics/jobs/messages", json={"message": "last"})
        await second.wait_for_selector("li:text-is('last')")
        assert await tab.locator("li").count() == 10


async def test_a_plain_event_source_follows_a_node_that_restarts_and_catches_up(
    browser: Browser, tmp_path: Path
) -> None:
    async with another_site() as site, Http() as http, visiting(browser) as tab:
        cluster = Cluster(tmp_path, http, cors_origins=site)
        try:
            cluster.start()
            await cluster.wait_ready()
            leader, (watched, other) = await cluster.leader(), await cluster.followers()
            async with AsyncClient(leader.url, timeout_s=DEADLINE_SECONDS) as client:
                await client.put_topic("feed", {"partitions": 2})
                await tab.goto(site)
                await tab.evaluate(PLAIN_FOLLOWER, f"{watched.url}/v1/topics/feed/stream?live=sse&offset=now")
                await tab.wait_for_function("window.hasOffset")
                watched.kill()
                await client.publish_batch("feed", list(range(100)))
                for node in (leader, other):  # Without them, the restarted node can't finish catching up.
                    node.pause()
                watched.start()
                await tab.wait_for_function("window.goodbyeCount > 0")
                for node in (leader, other):
                    node.resume()
                await client.publish("feed", 100)
                await tab.wait_for_function("window.seen.length >= 101")
                assert sorted(await tab.evaluate("window.seen")) == list(range(101))
        finally:
            cluster.close()


@pytest.mark.parametrize("title", ["Scores", "Jobs"])
async def test_the_pages_of_the_guide_go_on_after_a_restart_and_a_proxys_502(
    browser: Browser, tmp_path: Path, title: str
) -> None:
    text = page_of_guide(title)
    async with (
        another_site(lambda: text) as site,
        feeding(tmp_path, cors_origins=site) as feed,
        visiting(browser) as tab,
    ):

        async def publish_and_see(number: int) -> None:
            message = {"home": number, "away": 0} if title == "Scores" else f"{number} : 0"
            await feed.ask("POST", f"/v1/topics/{title.lower()}/messages", json={"message": message})
            await tab.wait_for_selector(f"li:text-is('{number} : 0')")

        text = text.replace("http://localhost:8081", feed.node.url)
        await feed.ask("PUT", f"/v1/topics/{title.lower()}", json={})
        await tab.goto(site)
        await publish_and_see(1)
        await tab.route(f"{feed.node.url}/**", lambda route: route.fulfill(status=502), times=1)
        async with tab.expect_response(lambda response: response.status == 502):
            feed.node.kill()
        feed.node.start()
        await until("the node is ready", feed.is_ready)
        await publish_and_see(2)
        if title == "Scores":  # The page with a consumer may repeat what it had not acknowledged.
            assert await tab.locator("li").all_inner_texts() == ["1 : 0", "2 : 0"]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "broker.localhost"])
async def test_an_address_that_is_typed_and_the_nodes_own_page_work(
    browser: Browser, tmp_path: Path, host: str
) -> None:
    async with feeding(tmp_path) as feed, visiting(browser) as page:
        url = feed.node.url.replace("127.0.0.1", host)
        answer = await page.goto(f"{url}/topic/feed/consume?consumerID=typed")
        assert answer is not None
        assert answer.status == 200
        await page.goto(f"{url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        assert (await attempt(page, url, ATTEMPTS["a purge"])).startswith("basic 200 ")
