"""Many calls at once in the TypeScript client: its bound, its shared requests, and the way that requests take."""

# ruff: noqa: F811 (the imported names are fixtures)

import asyncio
import subprocess

import pytest

from tests.clients.test_typescript import between, client, cluster, node, program, project, script, stored, topic  # noqa: F401 (fixtures)
from tests.clients.ways import running
from tests.cluster.support.proxy_faults import LOSSES
from tests.cluster.support.relay import respond
from tests.cluster.support.waiting import DEADLINE_SECONDS

WATCH = """
import { subscribe } from "node:diagnostics_channel";
const sent = [];
const sockets = new Set();
subscribe("undici:client:sendHeaders", ({ request, socket }) => {
  if (request.path.endsWith("/livez")) return;
  sent.push(request.path.split("?")[0].split("/").at(-1));
  sockets.add(socket);
});
const times = (count, call) => Array.from({ length: count }, (_, number) => call(number));
"""
"""`sent` gets the last word of each request's path."""
HOLD = """
const held = [];
let isOpen = false;
function passAll() {
  isOpen = true;
  for (const { pass } of held) pass();
}
async function hold(to, init) {
  // If the node responded to probes, the client would repeat a request that is held for long.
  if (to.endsWith("/livez")) throw new Error("refused");
  if (!isOpen && isHeld(to, init)) {
    await new Promise((resolve, reject) => {
      held.push({ pass: resolve, init });
      init.signal.addEventListener("abort", () => reject(init.signal.reason));
    });
  }
  return await fetch(to, init);
}
const holding = (options) => connect(url, { fetch: hold, silenceMs: 3_600_000, ...options });
"""
"""A client from `holding` keeps back the requests that the program's `isHeld` chooses, until they are passed."""


# The bound.


def test_a_burst_of_each_kind_of_call_succeeds_with_few_open_files(project, node, client, topic):
    text = """
    import { readFileSync } from "node:fs";
    const opening = setInterval(() => readFileSync("package.json"), 1);
    const { signal } = new AbortController();
    const published = await Promise.all(times(5000, (number) => client.publish(topic, number, { ...KEEP, signal })));
    assert.equal(new Set(published.map(({ id }) => id)).size, 5000);
    const jobs = await Promise.all(times(1000, (number) => client.job(topic, published[number].id, { signal })));
    assert.deepEqual(jobs.map(({ message }) => message), times(1000, (number) => number));
    const waits = Promise.all(times(500, (number) => client.wait(topic, published[number].id, { signal })));
    await client.worker(topic, "c", ({ message }) => -message - 1).drain();
    assert.deepEqual((await waits).map(({ result }) => result), times(500, (number) => -number - 1));
    clearInterval(opening);
    """
    command = ("prlimit", "--nofile=256", *program(WATCH + text, url=node.url, topic=topic))
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS)
    assert (done.returncode, "Warning" in done.stderr) == (0, False), done.stderr
    assert client.topic(topic).stored_count == 5000


def test_calls_take_turns_on_the_connections_of_the_bound(script, client, topic):
    text = """
    const bounded = connect(url, { maxConnections: 1, shareRequests: false });
    await Promise.all(times(50, (number) => bounded.publish(topic, number)));
    assert.deepEqual([sent.filter((each) => each !== "messages"), sockets.size <= 2], [[], true]);
    assert.throws(() => connect(url, { maxConnections: 0 }), /maxConnections must be a whole number/);
    assert.throws(() => connect(url, { shareRequests: "no" }), /shareRequests must be true or false/);
    """
    script(WATCH + text)
    assert stored(client, topic) == [*range(50)]


def test_a_topic_whose_requests_hang_leaves_a_free_connection_to_the_other_topics(script, client, topic):
    text = """
    const isHeld = (to) => to.includes("/slow/");
    const busy = holding({ maxConnections: 2 });
    const first = busy.publish(topic, 0);
    const hanging = times(5, (number) => busy.publish("slow", number));
    await Promise.all([first, ...times(9, (number) => busy.publish(topic, number + 1))]);
    passAll();
    await Promise.all(hanging);
    """
    script(WATCH + HOLD + text)
    assert stored(client, topic) == [*range(10)]


def test_a_call_that_ends_while_it_waits_was_not_sent_and_work_goes_on_beside_it(script, client, topic):
    client.publish_batch(topic, ["pulled", "handled"])
    text = """
    const isHeld = (to, { body }) => body?.includes("first");
    const busy = holding({ maxConnections: 1 });
    const first = busy.publish(topic, "first");
    await until(() => held.length > 0);
    const late = { name: "Unreachable", message: /not sent.*maxConnections/ };
    await assert.rejects(busy.publish(topic, "late", { timeoutMs: 50 }), late);
    await assert.rejects(busy.publish(topic, "aborted", { signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
    const [{ lease }] = await busy.pull(topic, "c");
    assert.equal((await busy.settle(topic, "c", { ack: [lease.id] })).ok, 1);
    assert.equal(await busy.worker(topic, "c", () => {}).drain(), 1);
    const next = busy.publish(topic, "next");
    passAll();
    await Promise.all([first, next]);
    """
    script(HOLD + text)
    assert sorted(stored(client, topic)) == ["first", "handled", "next", "pulled"]


def test_a_wait_beyond_the_long_polls_looks_again_within_its_first_second(script):
    text = """
    const { id } = await client.publish(topic, 1, KEEP);
    let lookupCount = 0;
    const job = await client.job(topic, id);
    const respond = async (to, init) => {
      if (to.includes("waitMs")) await once(init.signal, "abort");
      else if (to.includes("/messages/")) lookupCount++;
      return Response.json(job, { headers: { "FalconQ-Node": "n1" } });
    };
    const crowded = connect(url, { fetch: respond });
    const polling = new AbortController();
    const polls = Promise.allSettled(times(100, () => crowded.wait(topic, id, { signal: polling.signal })));
    await assert.rejects(crowded.wait(topic, id, { timeoutMs: 1000 }), { name: "WaitTimeout" });
    polling.abort();
    await polls;
    assert.ok(lookupCount > 3, `${lookupCount} lookups`);
    """
    script(WATCH + text)


def test_a_worker_without_a_backlog_sets_no_timer_for_a_result(script):
    text = """
    import { createHook } from "node:async_hooks";
    let timerCount = 0;
    const init = (_, type, __, timer) => (timerCount += type === "Timeout" && timer._idleTimeout === 20);
    const worker = client.worker(topic, "c", () => 1, { logger });
    const running = worker.run();
    const round = async () => await client.wait(topic, (await client.publish(topic, 0, KEEP)).id);
    for (let count = 0; count < 10; count++) await round();
    createHook({ init }).enable();
    for (let count = 0; count < 30; count++) await round();
    assert.ok(timerCount < 5, `${timerCount} results have waited for a pull`);
    await Promise.all([worker.stop(), running]);
    """
    script(text)


# Shared requests.


def test_publishes_that_overlap_share_a_request_and_keep_their_own_results_and_errors(script, client, topic):
    text = """
    const alone = await client.publish(topic, "alone", { idempotencyKey: "known" });
    await client.publish(topic, "after it");
    const [first, good, bad, again, delayed, unique] = await Promise.allSettled([
      client.publish(topic, "first"),
      client.publish(topic, "good"),
      client.publish(topic, "bad", { priority: "no such level" }),
      client.publish(topic, "alone", { idempotencyKey: "known" }),
      client.publish(topic, "delayed", { delayMs: "1h" }),
      client.publish(topic, "unique", { uniqueKey: "key" }),
    ]);
    // After lone publishes, "first" goes at once. "bad" goes on alone after its refusal.
    assert.deepEqual(sent.sort(), [...times(4, () => "messages"), "messages:batch"]);
    assert.deepEqual([first.status, unique.status, bad.reason.code], ["fulfilled", "fulfilled", "unknown_priority"]);
    assert.equal((await client.job(topic, good.value.id)).message, "good");
    assert.deepEqual(Object.keys(good.value), Object.keys(alone));
    assert.deepEqual(again.value, await client.publish(topic, "alone", { idempotencyKey: "known" }));
    assert.deepEqual(Object.keys(delayed.value), Object.keys(await client.publish(topic, 1, { delayMs: "1h" })));
    """
    script(WATCH + text)
    assert sorted(stored(client, topic)) == ["after it", "alone", "first", "good", "unique"]


@pytest.mark.parametrize("loss", LOSSES)
def test_the_messages_of_a_shared_request_whose_response_is_lost_are_stored_once(script, between, client, topic, loss):
    between.actions = [LOSSES[loss]]
    text = """
    const published = await Promise.all(times(10, (number) => client.publish(topic, number)));
    assert.deepEqual(published.map(({ offset }) => offset), times(10, (number) => number));
    """
    script(WATCH + text, url=between.url)
    assert (stored(client, topic), b":batch" in between.heads[0]) == ([*range(10)], True)


@pytest.mark.parametrize("refusals", [[respond(403)] * 3, [respond(429, "Retry-After: 3600")]])
def test_a_refusal_after_a_lost_shared_request_leaves_each_outcome_unknown_with_its_own_key(script, between, refusals):
    between.actions = [LOSSES["502"], *refusals]
    text = """
    const calls = times(2, (number) => client.publish(topic, number, { idempotencyKey: `k${number}` }));
    const errors = (await Promise.allSettled(calls)).map(({ reason }) => [reason.name, reason.details.idempotencyKey]);
    assert.deepEqual(errors, [["UnknownOutcome", "k0"], ["UnknownOutcome", "k1"]]);
    """
    script(WATCH + text, url=between.url)


def test_an_aborted_publish_ends_alone_and_is_left_out_of_a_request_that_is_not_yet_sent(script, client, topic):
    text = """
    const isHeld = (to) => to.includes("/messages") && held.length < 2;
    const sharing = holding({ shareRequests: true, maxConnections: 1 });
    const [early, late] = [new AbortController(), new AbortController()];
    const first = sharing.publish(topic, "first");
    await until(() => held.length === 1);
    const unsent = sharing.publish(topic, "unsent", { signal: early.signal });
    const left = sharing.publish(topic, "left", { signal: late.signal });
    const kept = sharing.publish(topic, "kept");
    await sleep(20); // The batch now waits for the only connection.
    early.abort();
    await assert.rejects(unsent, { name: "AbortError" });
    held[0].pass();
    await until(() => held.length === 2);
    late.abort();
    await assert.rejects(left, { name: "AbortError" });
    held[1].pass();
    await Promise.all([first, kept]);
    """
    script(HOLD + text)
    assert stored(client, topic) == ["first", "left", "kept"]


def test_a_shared_request_that_hangs_ends_with_its_calls_timeout_or_their_signal(script):
    text = """
    const isHeld = (to) => to.includes("/messages");
    const sharing = holding({ shareRequests: true });
    const ended = await Promise.allSettled(times(3, (number) => sharing.publish(topic, number, { timeoutMs: 2000 })));
    assert.deepEqual(ended.map(({ reason }) => reason.name), times(3, () => "UnknownOutcome"));
    held.length = 0;
    const caller = new AbortController();
    const aborted = Promise.allSettled(times(3, (number) => sharing.publish(topic, number, { signal: caller.signal })));
    await until(() => held.length === 1);
    caller.abort();
    await aborted;
    assert.deepEqual(held.map(({ init }) => init.signal.aborted), [true]);
    """
    script(WATCH + HOLD + text)


def test_each_publish_of_a_burst_to_a_full_topic_is_stored_once_there_is_room(script, client, topic):
    client.put_topic(topic, {"retention": {"messages": 100}, "overflow": "reject"})
    text = """
    const kept = [];
    const publish = (number) => client.publish(topic, number).then(() => kept.push(number));
    const burst = Promise.allSettled(times(400, publish));
    await until(() => kept.length === 100 && sent.length > 400);
    await client.publish(`${topic}-other`, "is not held up");
    await put("", { retention: { messages: 400 } });
    await burst;
    assert.equal(kept.length, 400);
    """
    script(WATCH + text)
    assert sorted(stored(client, topic)) == [*range(400)]


def test_a_handlers_burst_uses_the_reserve_of_a_full_topic(script, client, topic):
    full = client.put_topic(f"{topic}-full", {"retention": {"messages": 100}, "overflow": "reject"}).name
    client.publish_batch(full, [0] * 100)
    client.publish(topic, 1)
    text = """
    const handle = async () => void (await Promise.all(times(3, (number) => client.publish(full, number + 1))));
    await client.worker(topic, "c", handle).drain();
    assert.ok(sent.includes("messages:batch"));
    """
    script(WATCH + text, full=full)
    assert sorted(stored(client, full)[100:]) == [1, 2, 3]


def test_a_publish_never_gets_the_token_the_headers_or_the_trace_of_another(script, client, topic):
    text = """
    import { AsyncLocalStorage } from "node:async_hooks";
    const callers = new AsyncLocalStorage();
    const burst = (own) => Promise.all(times(4, (number) => callers.run(number, () => own.publish(topic, number))));
    const trace = () => `00-${String(callers.getStore() + 1).repeat(32)}-${"1".repeat(16)}-00`;
    const traced = (to, init) => fetch(to, { ...init, headers: { ...init.headers, traceparent: trace() } });
    await burst(connect(url, { token: () => `token-${callers.getStore()}` }));
    await burst(connect(url, { fetch: traced }));
    subscribe("undici:request:create", ({ request }) => request.addHeader("traceparent", trace()));
    await burst(client);
    assert.equal(sent.includes("messages:batch"), false);
    """
    script(WATCH + text)
    traced = client.replay(topic, count=12).messages[4:]
    assert [int(each.headers["traceparent"][3]) - each.message for each in traced] == [1] * 8


async def test_a_burst_is_stored_once_through_a_paused_node_and_a_killed_leader(project, cluster, monkeypatch):
    text = """
    Math.random = () => 0; // The client begins at the first address.
    const sharing = connect(url);
    await sharing.putTopic(topic);
    const burst = (first) => Promise.all(times(1500, (number) => sharing.publish(topic, first + number)));
    process.kill(follower, "SIGSTOP");
    await burst(0);
    process.kill(follower, "SIGCONT");
    const second = burst(1500);
    const count = sent.length;
    await until(() => sent.length > count + 1);
    process.kill(leader, "SIGKILL");
    await Promise.all([second, burst(3000)]);
    """
    monkeypatch.chdir(project)
    leader = await cluster.leader()
    paused, other = await cluster.followers()
    values = {"url": [paused.url, leader.url, other.url], "leader": leader.process.pid, "follower": paused.process.pid}
    async with asyncio.timeout(DEADLINE_SECONDS), running(*program(WATCH + text, topic="load", **values)) as producer:
        assert await producer.wait() == 0
    assert sorted(each["message"] for each in await cluster.read_all(other, "load")) == [*range(4500)]


# The way of a request.


def test_requests_go_around_fetch_but_through_the_programs_dispatcher(script, between):
    text = """
    const symbol = Symbol.for("undici.globalDispatcher.1");
    const usual = globalThis[symbol];
    const marked = (options) => ({ ...options, headers: { ...options.headers, Own: "1" } });
    globalThis[symbol] = { dispatch: (options, handler) => usual.dispatch(marked(options), handler) };
    const message = "é".repeat(300_000) + times(20_000, Math.random);
    await client.publish(topic, message);
    assert.equal((await client.pull(topic, "c"))[0].message, message);
    """
    script(WATCH + text, url=between.url)
    for head in between.heads:
        assert all(line in head for line in (b"Own: 1", b"User-Agent: node", b"Accept-Encoding: gzip"))
        assert b"sec-fetch-mode" not in head


def test_the_programs_dispatcher_gets_each_publish_in_the_context_of_its_caller(script):
    text = """
    const caller = new (await import("node:async_hooks")).AsyncLocalStorage();
    const symbol = Symbol.for("undici.globalDispatcher.1");
    const usual = globalThis[symbol];
    const { dispatch } = Object.getPrototypeOf(usual);
    const seen = [];
    function watched(options, handler) {
      if (!options.path.endsWith("/livez")) seen.push([caller.getStore(), JSON.parse(options.body).message]);
      return dispatch.call(usual, options, handler);
    }
    await client.publish(topic, 0);
    for (const intercept of [() => (usual.dispatch = watched), () => (globalThis[symbol] = { dispatch: watched })]) {
      intercept();
      await Promise.all(times(3, (number) => caller.run(number, () => client.publish(topic, number))));
      assert.deepEqual(seen.splice(0), times(3, (number) => [number, number]));
      delete usual.dispatch;
    }
    """
    script(WATCH + text)


def test_a_replaced_global_fetch_gets_every_request_even_if_it_poses_as_the_original(script):
    text = """
    await client.publish(topic, 0);
    const original = fetch;
    const seen = [];
    globalThis.fetch = (to, init) => (to.endsWith("/livez") || seen.push(init.body), original(to, init));
    fetch.toString = () => String(original);
    await Promise.all(times(3, (number) => client.publish(topic, number)));
    assert.deepEqual(seen, times(3, (message) => JSON.stringify({ message })));
    """
    script(WATCH + text)
