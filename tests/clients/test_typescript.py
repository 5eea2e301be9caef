"""The TypeScript client, installed from its package, against real nodes and the proxy faults of the Python client."""

import asyncio
import fcntl
import itertools
import json
import os
import re
import signal
import subprocess
from contextlib import AsyncExitStack

import pytest
from msgspec import Raw

from falconq_cluster import __version__
from falconq_cluster.client import Client
from falconq_cluster.common import min_release
from tests.certificates import OpensslAuthority
from tests.clients import typescript_types
from tests.clients.tools import HERE, modules_with, run, tool
from tests.clients.typescript import SOURCE, install
from tests.clients.ways import running
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.nginx import nginx
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.proxy_faults import LOSSES, faulty_proxy, in_chunks
from tests.cluster.support.relay import relay, respond, rewrite
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for
from tests.history import LAST_RELEASE
from tools.site import typescript_reference

PRELUDE = f"""
import assert from "node:assert/strict";
import {{ once }} from "node:events";
import {{ setTimeout as sleep }} from "node:timers/promises";
import {{ Client, Postpone, RejectMessage, RetryLater }} from "falconq-cluster";
const connect = (url, options) => new Client(url, {{ timeoutMs: {DEADLINE_SECONDS * 500:.0f}, ...options }});
const until = async (isTrue) => {{ while (!(await isTrue())) await sleep(10); }};
const all = async (items) => {{ const list = []; for await (const item of items) list.push(item); return list; }};
const KEEP = {{ keepOutcomeMs: 3_600_000 }};
const logged = [];
const logger = {{ warn: (text) => logged.push(text), error: (text) => logged.push(text) }};
const put = (path, body, method = "PUT") => fetch(`${{url}}/v1/topics/${{topic}}${{path}}`,
  {{ method, headers: {{ "Content-Type": "application/json" }}, body: JSON.stringify(body) }});
const consumer = async () => (await fetch(`${{url}}/v1/topics/${{topic}}/consumers/c`)).json();
"""
USUAL_LINES = re.compile(r"^The worker of \S+ has (started|stopped).*\n", re.MULTILINE)
MESSAGE_COUNT = 1_000
_numbers = itertools.count()


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return install(tmp_path_factory.mktemp("typescript"))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), http_hosts="falconq") as started:
        yield started


@pytest.fixture(scope="module")
def proxy(node):
    with faulty_proxy(node) as url:
        yield url


@pytest.fixture
def between(node):
    with relay(node.http_port) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url, timeout_s=DEADLINE_SECONDS) as connected:
        yield connected


@pytest.fixture
def topic(client):
    return client.put_topic(f"t{next(_numbers)}", {"retry": {"minMs": 1, "maxMs": 1, "factor": 1}}).name


def program(text, **values):
    """Returns the command that runs JavaScript, in which the values are constants and `client` is a client of `url`."""
    constants = f"const {{ {', '.join(values)} }} = {json.dumps(values)};"
    return "node", "--input-type=module", "-e", f"{constants}{PRELUDE}const client = connect(url);\n{text}"


@pytest.fixture
def script(project, node, topic):
    """Runs a program, which must end by itself and without a warning, and returns what it printed."""

    def run_script(text, **values):
        command = program(text, **{"url": node.url, "topic": topic, **values})
        done = subprocess.run(
            command, cwd=project, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS
        )
        assert (done.returncode, USUAL_LINES.sub("", done.stderr)) == (0, ""), done.stderr
        return done.stdout

    return run_script


def stored(client, topic):
    return [each.message for each in client.replay(topic, count=1000).messages]


def dead_letter(client, topic):
    """Waits for the topic's only dead letter, which the leader moves shortly after its last failure."""

    async def probe():
        return client.dead_letters(topic).dead_letters or None

    (letter,) = asyncio.run(until("there is a dead letter", probe))
    return letter


def unsettled(client, topic):
    consumer = client.consumer(topic, "c")
    return consumer.lag_count + consumer.in_flight + consumer.returned


# The package.


def test_the_source_is_clean_for_the_linter():
    run(SOURCE, tool("biome"), "check", "--error-on-warnings")


def test_the_types_are_those_of_the_openapi_document():
    texts = typescript_types.TYPES.read_text(), typescript_types.generated(tool("openapi-typescript"))
    committed, generated = (re.sub(r" */\*\*.*?\*/\n", "", text, flags=re.DOTALL) for text in texts)
    assert committed == generated, "run `make typescript-types`"


def test_the_reference_has_every_class_and_function_that_the_package_exports():
    written = typescript_reference.page(modules_with("typescript"))
    lists = re.findall(r"^export \{(.*?)\}", (SOURCE / "src/index.ts").read_text(), re.MULTILINE | re.DOTALL)
    exported = {name for name in re.split(r",\s*", ",".join(map(str.strip, lists))) if not name.startswith("type ")}
    assert "Queue" in exported
    assert exported <= set(re.findall(r"^## (\w+)$", written, re.MULTILINE))


def test_the_package_has_the_release_number_no_dependency_and_the_tested_tools(project):
    installed = project / "node_modules/falconq-cluster"
    package = json.loads((installed / "package.json").read_text())
    assert (package["version"], package.get("dependencies")) == (__version__.replace(".dev", "-dev"), None)
    assert package["devDependencies"].items() <= json.loads((HERE / "package.json").read_text())["dependencies"].items()
    assert {path.name for path in installed.iterdir()} == {"LICENSE", "README.md", "dist", "package.json"}


def test_a_commonjs_project_compiles_and_its_copy_of_the_outcomes_counts(project, script, client, topic):
    (project / "old.cts").write_text('export { Postpone, RejectMessage, RetryLater } from "falconq-cluster";')
    run(project, tool("tsc"), "--strict", "--skipLibCheck", "--module", "node16", "--lib", "es2022", "old.cts")
    # Like Jest, this option leaves `require` without the ability to load an ES module.
    run(project, "node", "--no-experimental-require-module", "old.cjs")
    client.put_topic(topic, {"maxDeliveries": 1})
    client.publish_batch(topic, ["postponed", "rejected"])
    text = """
    import same from "./old.cjs";
    import other from "./node_modules/falconq-cluster/dist/commonjs/index.js";
    assert.deepEqual([same.Postpone === Postpone, other.Postpone === Postpone], [true, false]);
    await client.worker(topic, "c", ({ message }) => {
      throw message === "postponed" ? new other.Postpone(3_600_000) : new other.RejectMessage("no such shelf");
    }).drain();
    """
    script(text)
    assert (dead_letter(client, topic).reason, unsettled(client, topic)) == ("no such shelf", 1)


# Proxies and lost responses.


@pytest.mark.parametrize(("prefix", "says"), [("moved", "redirected .* to .*/plain/v1/topics"), ("login", "sign-in")])
def test_a_redirect_or_a_sign_in_page_is_never_a_success(script, proxy, client, topic, prefix, says):
    text = """
    const expected = { name: "ProxyError", message: new RegExp(says) };
    await assert.rejects(client.publish(topic, 1), expected);
    await assert.rejects(client.publishBatch(topic, [{ message: 1 }]), expected);
    await assert.rejects(client.pull(topic, "c"), expected);
    await assert.rejects(client.settle(topic, "c", { ack: ["lease"] }), expected);
    await assert.rejects(client.worker(topic, "c", () => {}).run(), expected);
    """
    script(text, url=f"{proxy}/{prefix}", says=says)
    assert stored(client, topic) == []


def test_no_redirect_is_followed(script, between, node, client, topic):
    statuses = [302, 303, 307, 308]
    between.actions = [respond(status, f"Location: {node.url}/v1/topics/{topic}/messages") for status in statuses]
    text = """
    for (const status of statuses) await assert.rejects(client.publish(topic, 1), { name: "ProxyError", status });
    """
    script(text, url=between.url, statuses=statuses)
    assert stored(client, topic) == []


def test_a_response_that_lacks_the_node_header_has_an_unknown_outcome_and_stops_a_worker(script, proxy, client, topic):
    text = """
    const expected = { name: "UnknownOutcome", message: /FalconQ-Node/ };
    const { details } = await client.publish(topic, 1).catch((error) => error);
    await assert.rejects(client.publish(topic, 1, details), expected);
    await assert.rejects(client.worker(topic, "c", () => {}).run(), expected);
    """
    script(text, url=f"{proxy}/hiding")
    assert stored(client, topic) == [1]


def test_calls_work_under_a_path_prefix_and_a_name_never_becomes_another_route(script, proxy):
    text = """
    await client.publish(topic, "a");
    const [{ message, headers, lease }] = await client.pull(topic, "c");
    assert.deepEqual([message, headers], ["a", {}]);
    assert.deepEqual(await client.settle(topic, "c", { ack: [lease.id] }), { ok: 1, failed: [] });
    assert.equal((await client.settle(topic, "c", { ack: [lease.id] })).failed[0].code, "lease_lost");
    assert.deepEqual(await client.pull(topic, "c"), []);
    for (const name of ["x/../../../other", "..", ".", "", "a\\n", undefined]) {
      await assert.rejects(client.pull(topic, name), /not a valid name/);
    }
    """
    script(text, url=f"{proxy}/plain/")


def test_the_size_limit_of_a_proxy_is_named(script, proxy):
    text = """
    const expected = { code: "body_too_large", message: /a proxy .* refused .*client_max_body_size/ };
    await assert.rejects(client.publish(topic, "x".repeat(2_000_000)), expected);
    """
    script(text, url=f"{proxy}/small")


def test_the_rate_limit_of_a_proxy_is_waited_for(script, proxy, between, client, topic):
    between.actions = [respond(429, f"Retry-After: {wait}") for wait in ("3600", "Fri, 31 Dec 2100 00:00:00 GMT")]
    text = """
    for (const number of [0, 1, 2]) await client.publish(topic, number);
    for (const _ of [0, 1]) await assert.rejects(connect(relay).publish(topic, 3), { code: "overloaded" });
    """
    script(text, url=f"{proxy}/limited", relay=between.url)
    assert stored(client, topic) == [0, 1, 2]


@pytest.mark.parametrize("loss", LOSSES)
def test_a_lost_response_is_retried_without_a_second_effect(script, between, client, topic, loss):
    passed = rewrite(bytes)
    between.actions = [LOSSES[loss], passed, LOSSES[loss], passed, passed, LOSSES[loss]]
    text = """
    assert.equal((await client.publish(topic, "once")).offset, 0);
    assert.equal((await client.publishBatch(topic, [{ message: "too" }]))[0].offset, 1);
    const ack = (await client.pull(topic, "c", { max: 5 })).map(({ lease }) => lease.id);
    const { ok, failed } = await client.settle(topic, "c", { ack });
    assert.equal(ok + failed.filter(({ code }) => code === "lease_lost").length, 2);
    """
    script(text, url=between.url)
    assert (stored(client, topic), unsettled(client, topic)) == (["once", "too"], 0)


def test_the_retry_of_a_pull_gets_the_leases_whose_response_was_lost(script, between, client, topic):
    client.publish_batch(topic, [1, 2])
    between.actions = [LOSSES["502"]]
    text = """
    const pulled = await client.pull(topic, "c", { max: 5 });
    assert.deepEqual(pulled.map(({ message, deliveryCount }) => [message, deliveryCount]), [[1, 1], [2, 1]]);
    """
    script(text, url=between.url)


def test_a_response_that_keeps_arriving_is_not_given_up(script, client, topic):
    client.publish(topic, "slow")
    text = """
    let requestCount = 0;
    async function trickle(url, init) {
      if (url.endsWith("/livez")) return await fetch(url, init);
      requestCount++;
      const response = await fetch(url, { ...init, signal: undefined });
      const bytes = [...new Uint8Array(await response.arrayBuffer())];
      async function pull(stream) {
        await sleep(50);
        init.signal.throwIfAborted();
        bytes.length > 0 ? stream.enqueue(new Uint8Array(bytes.splice(0, 10))) : stream.close();
      }
      return new Response(new ReadableStream({ pull }), response);
    }
    const [{ message }] = await connect(url, { fetch: trickle, silenceMs: 1500 }).pull(topic, "c");
    assert.deepEqual([message, requestCount], ["slow", 1]);
    """
    script(text)


def test_no_response_comes_from_the_cache_of_a_framework(script):
    text = """
    const stored = new Map();
    async function caching(url, init) {
      if (init.method !== "GET" || init.cache === "no-store") return await fetch(url, init);
      if (!stored.has(url)) stored.set(url, await fetch(url, init));
      return stored.get(url).clone();
    }
    const cached = connect(url, { fetch: caching });
    const { id } = await client.publish(topic, 1, KEEP);
    assert.equal((await cached.job(topic, id)).status, "waiting");
    await client.worker(topic, "c", () => {}).drain();
    assert.equal((await cached.job(topic, id)).status, "acked");
    """
    script(text)


def test_a_drain_ends_under_fake_timers(script):
    text = """
    await client.publishBatch(topic, [{ message: 1 }, { message: 2 }]);
    (await import("node:test")).mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
    const seen = [];
    await client.worker(topic, "c", (job) => void seen.push(job.message)).drain();
    assert.deepEqual(seen.sort(), [1, 2]);
    """
    script(text)


def test_a_token_function_that_hangs_ends_with_the_timeout_or_the_signal(script):
    text = """
    const hanging = connect(url, { token: () => new Promise(() => {}) });
    await assert.rejects(hanging.publish(topic, 1, { timeoutMs: 100 }), /^Unreachable: the token function/);
    await assert.rejects(hanging.publish(topic, 1, { signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
    """
    script(text)


def test_interim_and_chunked_responses_are_read(script, between):
    between.actions = [rewrite(lambda response: b"HTTP/1.1 103 Early Hints\r\n\r\n" + in_chunks(response))]
    script("assert(!(await client.publish(topic, 1)).duplicate);", url=between.url)


def test_a_refusal_of_the_retry_leaves_the_first_outcome_unknown(script, between):
    of_a_gateway = respond(403, "Content-Type: application/json", body=b'{"code": "denied", "retryable": true}')
    between.actions = [of_a_gateway, LOSSES["502"], of_a_gateway]
    text = """
    await assert.rejects(client.publish(topic, 1), { name: "ProxyError", status: 403 });
    await assert.rejects(client.publish(topic, 1), { name: "UnknownOutcome", message: /retry failed: .* 403/ });
    """
    script(text, url=between.url)


def test_a_password_in_the_address_goes_to_the_proxy_and_into_no_error(script, between):
    between.actions = [respond(401)]
    text = """
    const error = await client.publish(topic, 1).catch((error) => error);
    assert.equal(error.name, "ProxyError");
    console.log(error, client);
    assert.throws(() => connect("ftp://user:secret@host"), { message: /^"host" is not the address/ });
    """
    printed = script(text, url=between.url.replace("//", "//user:se%40cret@"))
    assert b"Authorization: Basic dXNlcjpzZUBjcmV0\r\n" in between.heads[0]
    assert "cret" not in printed


def test_each_outcome_of_a_request_has_its_verdict(script):
    text = """
    import { UnknownOutcome, Unreachable } from "falconq-cluster";
    const { judge } = await import(new URL("verdict.js", import.meta.resolve("falconq-cluster")));
    const received = (status, body, headers = { "FalconQ-Node": "n1" }) =>
      ({ address: "a", response: new Response(null, { status, headers }), text: JSON.stringify(body) });
    const problem = (status, code, details, retryable = [429, 503].includes(status)) =>
      received(status, { type: `urn:falconq:problem:${code}`, status, code, details, retryable });
    const single = { isRepeatable: false };
    // The call, the outcome, the verdict on a first request, and the verdict after one with an unknown outcome.
    for (const [call, outcome, ...expected] of [
      [{}, received(200, {}), "done", "done"],
      [{}, problem(400, "unknown_priority"), "failed", "failed"],
      [{}, problem(429, "topic_full"), "later", "later"],
      [{}, received(429, "", {}), "later", "later"],
      [single, problem(503, "no_leader"), "avoid", "avoid"],
      [single, new Unreachable("refused"), "avoid", "avoid"],
      [{}, new UnknownOutcome("lost"), "avoid", "avoid"],
      [single, new UnknownOutcome("lost"), "failed", "failed"],
      [{}, received(502, "", {}), "avoid", "avoid"],
      [{}, problem(503, "shard_unavailable"), "elsewhere", "elsewhere"],
      [{}, problem(504, "unknown_outcome", { shard: "shard-1" }), "here", "avoid"],
      [{}, received(302, "", {}), "failed", "failed"],
      [{}, received(200, {}, {}), "failed", "failed"],
    ]) {
      const verdicts = [false, true].map((mayBeDone) => judge(call, outcome, mayBeDone));
      assert.deepEqual(verdicts.map(({ way, isNodeAtFault }) => (isNodeAtFault ? "avoid" : way)), expected);
    }
    """
    script(text)


def test_the_retry_of_a_pull_waits_only_for_the_rest_of_its_time(script):
    text = """
    const waits = [];
    async function failSlowly(to, init) {
      if (!to.endsWith("/pull") || waits.push(JSON.parse(init.body).waitMs) > 1) return await fetch(to, init);
      await sleep(300);
      return new Response(null, { status: 502 });
    }
    await connect(url, { fetch: failSlowly }).pull(topic, "c", { waitMs: 300 });
    assert.deepEqual(waits, [300, 1]);
    """
    script(text)


def test_a_probe_that_waits_for_a_connection_of_a_bounded_pool_ends_no_request(script, between):
    text = """
    await client.pull(topic, "c");
    const Agent = globalThis[Symbol.for("undici.globalDispatcher.2")].constructor;
    const dispatcher = new Agent({ connections: 1 });
    const sent = [];
    const bounded = connect([url, other], { fetch: (to, init) => (sent.push(to), fetch(to, { ...init, dispatcher })) });
    const pulled = bounded.pull(topic, "c", { waitMs: 20_000 });
    const pulls = () => sent.filter((to) => to.endsWith("/pull"));
    await until(() => pulls().length > 0 && sent.length > sent.indexOf(pulls()[0]) + 3);
    await client.publish(topic, 1);
    await pulled;
    assert.equal(pulls().length, 1);
    """
    script(text, other=between.url)


def test_a_new_client_leaves_a_silent_node_that_a_balancer_gives_its_retry_too(script, client, topic):
    text = """
    import { createServer } from "node:net";
    const server = createServer((socket) => socket.on("error", () => {}).unref()).listen(0, "127.0.0.1").unref();
    await once(server, "listening");
    let [publishCount, probeCount] = [0, 0];
    async function balance(to, init) {
      // The silent node gets the publish, its first retry, and every third probe.
      const isProbe = to.endsWith("/livez");
      const isSilent = isProbe ? ++probeCount % 3 === 0 : ++publishCount <= 2;
      const headers = { "FalconQ-Node": "n2" };
      const response = await fetch(isSilent ? `http://127.0.0.1:${server.address().port}` : to, init);
      return isProbe ? new Response(response.body, { headers }) : response;
    }
    await connect(url, { fetch: balance, silenceMs: 3_600_000 }).publish(topic, 1);
    """
    script(text)
    assert stored(client, topic) == [1]


def test_a_dead_or_silent_node_is_passed_over_and_no_call_outlives_its_timeout_or_signal(script, client, topic):
    (port,) = free_ports(1)
    text = """
    import { createServer } from "node:net";
    const server = createServer((socket) => socket.on("error", () => {}).unref()).listen(0, "127.0.0.1").unref();
    await once(server, "listening");
    const silent = `127.0.0.1:${server.address().port}`;
    Math.random = () => 0;
    const asked = [];
    const failing = connect([dead, silent, url], { fetch: (url, init) => asked.push(url) && fetch(url, init) });
    await Promise.all([
      failing.publish(topic, 1).then(() => failing.publish(topic, 2)),
      assert.rejects(connect(dead).publish(topic, 3, { timeoutMs: 4000 }), RegExp(`Unreachable: .*${dead}`)),
      assert.rejects(connect(silent).publish(topic, 4, { timeoutMs: 500 }), { name: "UnknownOutcome" }),
      assert.rejects(connect(silent).publish(topic, 5, { signal: AbortSignal.timeout(500) }), { name: "TimeoutError" }),
    ]);
    const published = asked.filter((each) => !each.endsWith("/livez"));
    assert.deepEqual(published.map((each) => each.startsWith(url)), [true, true]);
    """
    script(text, dead=f"127.0.0.1:{port}")
    assert stored(client, topic) == [1, 2]


# Publishing.


def test_a_value_that_json_would_change_is_refused_before_it_is_sent(script, client, topic):
    text = """
    const values = [NaN, { a: [-Infinity] }, { file: Buffer.from("a") }, new Map(), Promise.resolve(), () => 1];
    values.push(new URLSearchParams("a=b"), [1].values(), new Error("a"), new WeakSet());
    values.push("😀".slice(1), { ["😀".slice(1)]: 1 });
    for (const message of values) {
      await assert.rejects(client.publish(topic, message), TypeError);
      await assert.rejects(client.publishBatch(topic, [{ message: 1 }, { message }]), /^TypeError: .* at index 1 /);
    }
    await assert.rejects(client.publish(topic, 1, { dueAt: new Date("never") }), /"dueAt" is an invalid date/);
    await assert.rejects(client.publish(topic, 1, { idempotencyKey: "a\\r\\nFalconQ-Priority: high" }), TypeError);
    await assert.rejects(client.publish(topic, 1, { delay: 5 }), { code: "unknown_field" });
    await assert.rejects(client.publish(topic, undefined), { code: "bad_request" });
    assert.throws(() => client.worker(topic, "c", () => {}, { concurrency: 0 }), RangeError);
    assert.throws(() => connect(undefined), /no node is named/);
    const dueAt = new Date(Date.now() + 3_600_000);
    assert.deepEqual(new Date((await client.publish(topic, 1, { dueAt })).dueAt), dueAt);
    """
    script(text)
    assert stored(client, topic) == []


def test_large_integers_and_the_exact_text_of_a_message_arrive(script, client, topic):
    texts = [
        '{"id": 1234567890123456789, "price": 19.90, "message": {"message": ["\\",}:", -9007199254740993]}}',
        '[9007199254740991, 1234567890123456789.5, 1e21, "1234567890123456789", ": 1234567890123456789"]',
        "9007199254740992",
    ]
    for text in texts:
        client.publish(topic, Raw(text.encode()), headers={"message": "a header"})
    text = """
    const jobs = [];
    assert.equal(await client.worker(topic, "c", (job) => jobs.push(job)).drain(), 3);
    assert.deepEqual(jobs.map(({ raw }) => raw), texts);
    assert.deepEqual(jobs.map(({ message }) => message), [
      { id: 1234567890123456789n, price: 19.9, message: { message: ['",}:', -9007199254740993n] } },
      JSON.parse(texts[1]),
      2n ** 53n,
    ]);
    const [rounded] = await connect(url, { largeIntegers: "number" }).pull(topic, "other");
    assert.deepEqual([rounded.message, rounded.raw], [JSON.parse(texts[0]), texts[0]]);
    await client.publish(topic, jobs[0].message);
    """
    script(text, texts=texts)
    assert stored(client, topic)[-1] == json.loads(texts[0])


def test_large_numbers_and_large_integers_keep_their_types_and_values(script):
    script("""
    const sent = [1e20, 1e21, 2 ** 53, -(2 ** 63), { ns: Date.now() * 1e6 }, "1234567890123456789"];
    // A number prints as the second of these, and equals the third.
    sent.push(1234567890123456789n, 1234567890123456800n, 1234567890123456768n);
    const published = await client.publishBatch(topic, sent.map((message) => ({ message, ...KEEP })));
    const seen = [];
    await client.worker(topic, "c", ({ message }) => (seen.push(message), message)).drain();
    const results = await Promise.all(published.map(async ({ id }) => (await client.wait(topic, id)).result));
    assert.deepEqual([seen, results], [sent, sent]);
    """)


def test_a_program_ends_only_after_the_publishes_that_it_has_not_awaited(script, project, node, client, topic):
    script("for (let number = 0; number < 100; number++) void client.publish(topic, number);")
    assert sorted(stored(client, topic)) == [*range(100)]
    refused = program('void client.publish(topic, 1, { priority: "typo" });', url=node.url, topic=topic)
    done = subprocess.run(refused, cwd=project, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS)
    assert (done.returncode, "unknown_priority" in done.stderr) == (1, True)


def test_a_batch_throws_for_a_refused_message_and_an_atomic_one_stores_nothing(script, client, topic):
    text = """
    const batch = [{ message: 1 }, { message: 2, priority: "typo" }, { message: 3 }];
    await assert.rejects(client.publishBatch(topic, batch, { atomic: true }), { code: "unknown_priority" });
    const error = await client.publishBatch(topic, batch).catch((error) => error);
    assert.match(String(error), /^BatchError: 1 of 3 messages failed; the first is at index 1: .*typo/);
    assert.deepEqual(error.results.map((each) => each.code ?? each.offset), [0, "unknown_priority", 1]);
    assert.deepEqual(await client.publishBatch(topic, []), []);
    """
    script(text)
    assert stored(client, topic) == [1, 3]


def test_a_batch_retries_the_messages_that_found_no_room(script, client, topic):
    client.put_topic(topic, {"retention": {"messages": 1}, "overflow": "reject"})
    text = """
    const batch = [{ message: 1 }, { message: 2, priority: "high" }];
    async function makeRoomAfterwards(...request) {
      const response = await fetch(...request);
      console.log((await response.clone().json()).results.map((each) => each.code ?? "stored").sort().join());
      await put("", { retention: { messages: 9 } });
      return response;
    }
    const results = await connect(url, { fetch: makeRoomAfterwards }).publishBatch(topic, batch);
    assert.deepEqual(results.map((each) => each.duplicate), [false, false]);
    """
    assert script(text).split() == ["stored,topic_full", "stored,stored"]
    assert sorted(stored(client, topic)) == [1, 2]


def test_a_token_is_renewed_appears_in_no_error_and_its_revocation_stops_a_worker(script, tmp_path):
    admin = "a-token-of-the-administrator"
    (tmp_path / "admin").write_text(admin)
    with (
        single_node(tmp_path, token=admin, admin_token_file=tmp_path / "admin") as node,
        Client(node.url, token=admin) as client,
    ):
        token = client.create_token("app", ["publish", "consume"]).token
        text = """
        await assert.rejects(client.publish(topic, 1), { code: "unauthenticated", status: 401 });
        const malformed = connect(url, { token: "sec\\nret" });
        await assert.rejects(malformed.publish(topic, 1), ({ message }) => !/ret/.test(message));
        const tokens = [`${token}\\n`, "outdated"];
        const renewing = connect(url, { token: async () => tokens.pop() });
        await assert.rejects(renewing.publish(topic, 1), { code: "unauthenticated" });
        await renewing.publish(topic, 1);
        const headers = { Authorization: `Bearer ${admin}` };
        const revoke = () => fetch(`${url}/v1/tokens/app`, { method: "DELETE", headers });
        const worker = connect(url, { token }).worker(topic, "c", revoke, { logger });
        await assert.rejects(worker.run(), { code: "unauthenticated" });
        """
        script(text, url=node.url, token=token, admin=admin)


# The worker.


def test_each_end_of_a_handler_settles_its_message(script, client, topic):
    client.publish_batch(topic, ["good", "fails", "throws null", "later", "hopeless"])
    text = """
    const seen = [];
    const worker = client.worker(topic, "c", async ({ message }) => {
      const isFirst = !seen.includes(message);
      if (seen.push(message) === 8) worker.stop();
      if (message === "hopeless") throw new RejectMessage(`\\ud83d${"😀".repeat(2000)}`);
      if (message === "fails" && isFirst) throw new Error("no database");
      if (message === "throws null" && isFirst) throw Object.create(null);
      if (message === "later" && isFirst) throw new RetryLater(20.5);
    }, { logger });
    await worker.run();
    assert.deepEqual(seen.slice(5).sort(), ["fails", "later", "throws null"]);
    assert.deepEqual(logged.map((line) => /^The handler of .* failed for message/.test(line)), [true, true]);
    """
    script(text)
    letter = dead_letter(client, topic)
    assert (letter.message, letter.reason, unsettled(client, topic)) == ("hopeless", "\ufffd" + "😀" * 1023, 0)


def test_a_dead_letter_has_the_last_error_and_a_postponement_counts_as_no_failure(script, client, topic):
    client.put_topic(topic, {"maxDeliveries": 2})
    client.publish(topic, "job")
    text = """
    const throttled = new RetryLater(0, { cause: new RangeError("no such shelf") });
    const errors = [new Postpone("1ms"), new Error("no database"), new Postpone("1ms"), new Postpone(0), throttled];
    const worker = client.worker(topic, "c", ({ deliveryCount }) => {
      console.log(deliveryCount);
      if (errors.length === 1) worker.stop();
      throw errors.shift();
    }, { logger });
    await worker.run();
    """
    assert script(text).split() == ["1", "1", "2", "2", "2"]
    assert dead_letter(client, topic).error == "RangeError: no such shelf"
    assert "Error: no database" in [each.error for each in client.consumer(topic, "c").last_errors]


def test_the_stored_error_says_what_went_wrong(script, client, topic):
    client.put_topic(topic, {"maxDeliveries": 1})
    client.publish_batch(topic, range(4))
    text = """
    const failures = [
      () => fetch(`http://127.0.0.1:${port}`),
      () => Promise.any([Promise.reject(new RangeError("no such shelf"))]),
      () => Promise.reject({ status: 402, message: "the card has expired", headers: { secret: "s3cret" } }),
      () => Promise.reject(Object.assign(new Error("duplicate key"), { code: "23505" })),
    ];
    await client.worker(topic, "c", ({ message }) => failures[message](), { logger }).drain();
    """
    script(text, port=free_ports(1)[0])
    wait_for("all are dead letters", lambda: client.topic(topic).dead_letter_count == 4)
    errors = {each.message: each.error for each in client.dead_letters(topic).dead_letters}
    for number, part in enumerate(["ECONNREFUSED", "no such shelf", "402, message: the card has expired", "23505"]):
        assert part in errors[number]
    assert "s3cret" not in errors[2]


def test_handlers_that_block_let_outcomes_and_extensions_out_without_the_help_of_a_thread(script, client, topic):
    client.publish_batch(topic, range(10))
    text = """
    const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300);
    const worker = connect(url, { fetch }).worker(topic, "c", block, { leaseMs: 2500 });
    assert.equal(await worker.drain(), 10);
    """
    script(text)
    assert (client.consumer(topic, "c").failed, unsettled(client, topic)) == (0, 0)


BLOCKS = {
    "in JavaScript": ("while (true) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20)", 1),
    "in the system": ('execFileSync("cat", { stdio: "inherit" })', -signal.SIGKILL),
}


@pytest.mark.parametrize(("block", "exit_code"), BLOCKS.values(), ids=BLOCKS)
def test_a_process_that_stays_blocked_after_a_time_limit_settles_its_other_jobs_and_ends(
    project, node, client, topic, block, exit_code
):
    """The first process of a container ignores its own SIGKILL, so the worker exits without one where it can."""
    client.put_topic(topic, {"maxDeliveries": 1})
    client.publish_batch(topic, ["succeeds", "blocks"])
    text = f"""
    import {{ execFileSync }} from "node:child_process";
    let begin;
    const hasBegun = new Promise((resolve) => (begin = resolve));
    async function handle({{ message }}) {{
      if (message === "succeeds") return await hasBegun;
      begin();
      for (let turn = 0; turn < 100; turn++) await undefined; // The other job ends, but its ack can't leave.
      {block};
    }}
    await client.worker(topic, "c", handle, {{ timeLimitMs: 1500, stopTimeoutMs: 0 }}).run({{ signals: ["SIGTERM"] }});
    """
    command = program(text, url=node.url, topic=topic)
    with subprocess.Popen(command, cwd=project, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            process.wait(DEADLINE_SECONDS)
        finally:
            process.kill()
        assert (process.returncode, "ends its process" in process.communicate()[1]) == (exit_code, True)
    letter = dead_letter(client, topic)
    assert (letter.message, "time limit" in letter.error, unsettled(client, topic)) == ("blocks", True, 0)


@pytest.mark.parametrize("log", ["closed", "full"])
def test_a_process_that_stays_blocked_ends_although_its_log_takes_nothing(project, node, client, topic, log):
    client.publish(topic, 1)
    text = f"""
    function handle() {{ {BLOCKS["in JavaScript"][0]}; }}
    const options = {{ timeLimitMs: 100, stopTimeoutMs: 0, logger }}; // Only the second thread writes to stderr.
    await client.worker(topic, "c", handle, options).run({{ signals: ["SIGTERM"] }});
    """
    ours, theirs = os.pipe()
    with os.fdopen(ours, "rb") as reader, os.fdopen(theirs, "wb", buffering=0) as writer:
        writer.write(bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
        if log == "closed":
            reader.close()
        command = program(text, url=node.url, topic=topic)
        ended = subprocess.run(command, cwd=project, stderr=writer, timeout=DEADLINE_SECONDS, check=False)
    assert ended.returncode in (1, -signal.SIGKILL)
    assert client.consumer(topic, "c").failed == 1


@pytest.mark.parametrize(("ordering", "path"), [("none", "pull"), ("partition", "ack")])
def test_pulls_carry_the_acks_that_have_no_order_and_quick_ones_are_not_compressed(
    script, client, topic, ordering, path
):
    client.put_consumer(topic, "c", {"ordering": ordering})
    client.publish_batch(topic, range(20))
    text = """
    const [paths, encodings] = [new Set(), new Set()];
    function record(url, init) {
      if (init.body?.includes('"ack"')) paths.add(url.split("/").at(-1));
      if (!url.endsWith("/livez")) encodings.add(init.headers["Accept-Encoding"]);
      return fetch(url, init);
    }
    let count = 0;
    const options = { concurrency: 1, leaseAhead: false, waitMs: 1 };
    const worker = connect(url, { fetch: record }).worker(topic, "c", () => sleep(1).then(() => count++), options);
    const running = worker.run();
    await until(async () => count === 20 && encodings.has("identity") && (await consumer()).inFlight === 0);
    await Promise.all([worker.stop(), running]);
    assert.deepEqual([...paths], [path]);
    """
    script(text, path=path)
    assert unsettled(client, topic) == 0


@pytest.mark.parametrize("has_arrived", [False, True])
def test_the_acks_of_a_refused_pull_do_not_wait_for_its_retry(script, client, topic, has_arrived):
    client.publish(topic, 1)
    text = """
    let refusedCount = 0;
    async function refuse(url, init) {
      if (!url.endsWith("/pull") || !init.body.includes('"ack"')) return fetch(url, init);
      if (hasArrived) await (await fetch(url, init)).text();
      refusedCount++;
      return new Response("", { status: 429, headers: { "Retry-After": "3000" } });
    }
    const refusing = connect(url, { fetch: refuse, timeoutMs: 3_600_000 });
    const worker = refusing.worker(topic, "c", () => sleep(1), { concurrency: 1, waitMs: 1 });
    const running = worker.run();
    await until(async () => refusedCount > 0 && (await consumer()).inFlight === 0);
    await Promise.all([worker.stop(), running]);
    """
    script(text, hasArrived=has_arrived)
    assert unsettled(client, topic) == 0


def test_a_drain_handles_what_handlers_publish_and_a_handler_may_await_the_stop(script, client, topic):
    text = """
    const worker = client.worker(topic, "c", async ({ message }) => {
      await sleep(1);
      if (message === "stop") await worker.stop();
      else if (message > 0) await client.publish(topic, message - 1);
    }, { stopTimeoutMs: 3_600_000 });
    await client.publish(topic, 3);
    assert.deepEqual([await worker.drain(), await worker.drain()], [4, 0]);
    await client.publish(topic, "stop");
    await worker.run();
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_a_handler_behind_a_scheduler_uses_the_reserve_and_is_warned_of_its_stop(script, client, topic):
    text = """
    // The stack would lead through `then(resolve)` to the handler.
    const schedule = (task) => new Promise((resolve) => setTimeout(() => task().then(() => resolve())));
    const full = `${topic}-full`;
    await put("-full", { retention: { messages: 20 }, overflow: "reject" });
    await client.publishBatch(full, Array(20).fill({ message: 0 }));
    await client.publish(topic, 1);
    const claims = [];
    const spied = connect(url, { fetch: (to, init) => (claims.push(init.headers["Use-Reserve"]), fetch(to, init)) });
    const warnings = [];
    let hasStarted = false;
    const outside = until(() => hasStarted).then(() => spied.publish(full, 3).catch(() => {}));
    const worker = client.worker(topic, "c", () => schedule(async () => {
      hasStarted = true;
      await until(() => claims.length > 1);
      await client.publish(full, 1);
      await client.publishBatch(full, [{ message: 2 }]);
      let hasStopped = false;
      void worker.stop().then(() => (hasStopped = true));
      await until(() => warnings.some((text) => text.includes("stop()")));
      assert.equal(hasStopped, false);
    }), { stopTimeoutMs: 3_600_000, logger: { ...logger, warn: (text) => warnings.push(text) } });
    await worker.run();
    assert.deepEqual(claims.filter(Boolean), []);
    await put("-full", { retention: { messages: 100 } });
    await outside;
    """
    script(text)
    assert (unsettled(client, topic), stored(client, f"{topic}-full")[20:22]) == (0, [1, 2])


def test_a_stop_that_a_handler_has_scheduled_but_does_not_await_waits_for_the_other_jobs(script, client, topic):
    text = """
    await client.publish(topic, "slow");
    let stopped;
    const worker = client.worker(topic, "c", async ({ message }) => {
      if (message === "stop") setTimeout(() => (stopped = worker.stop().then(() => process.exit())));
      else await client.publish(topic, "stop");
      await until(() => stopped !== undefined);
      if (message === "slow") await sleep(1500);
    }, { logger });
    await worker.run();
    """
    script(text)
    assert unsettled(client, topic) == 0


FULL_TOPIC = """
    const full = `${topic}-full`;
    await client.publishBatch(full, Array(10).fill({ message: 0 }));
    await put("-full", { retention: { messages: 1 }, overflow: "reject" });
    await put("", { maxDeliveries: 1 });
    const brief = connect(url, { timeoutMs: 3000 });
"""


def test_a_wrapped_refusal_at_a_limit_costs_no_try_unless_something_else_has_failed(script):
    text = """
    const calls = [brief.publish(full, 1), brief.publishBatch(full, [{ message: 1 }])];
    const [cause, batch] = await Promise.all(calls.map((call) => call.catch((error) => error)));
    const sound = [batch, new Error("not sent", { cause }), new AggregateError([cause, new Error("", { cause })])];
    const failed = [new AggregateError([cause, new Error()]), new RetryLater("1h", { cause }), new AggregateError([])];
    const errors = [...sound, ...failed];
    const jobs = await client.publishBatch(topic, errors.map((_, message) => ({ message, ...KEEP })));
    await client.worker(topic, "c", ({ message }) => Promise.reject(errors[message]), { logger }).drain();
    const found = await Promise.all(jobs.map(({ id }) => client.job(topic, id)));
    assert.deepEqual(found.map(({ error }) => Boolean(error)), errors.map((each) => failed.includes(each)));
    """
    script(FULL_TOPIC + text)


@pytest.mark.parametrize("write", ["job.forward(full, [{ message: 1 }])", "brief.publish(full, 1)"])
def test_a_drain_leaves_the_jobs_that_find_no_room_in_order_and_does_the_others(script, write):
    text = """
    await put("/consumers/c", { ordering: "key" });
    const names = ["sound", "a1", "a2", "b1"];
    await client.publishBatch(topic, names.map((message) => ({ message, partitionKey: message[0] })));
    const handle = (job) => job.message === "sound" || WRITE;
    assert.equal(await brief.worker(topic, "c", handle, { concurrency: 1, logger }).drain(), 1);
    const seen = [];
    const later = client.worker(topic, "c", ({ message }) => seen.push(message), { logger });
    await until(async () => (await later.drain()) && seen.length === 3);
    assert.deepEqual([seen.filter((name) => name !== "b1"), (await consumer()).failed], [["a1", "a2"], 0]);
    """
    script(FULL_TOPIC + text.replace("WRITE", write))


def test_a_job_that_runs_alone_may_await_a_drain(script):
    text = """
    const inner = `${topic}-inner`;
    await client.publish(topic, 1);
    await client.publishBatch(inner, [{ message: 1 }, { message: 2 }]);
    const suspecting = connect(url, { async fetch(to, init) {
      const response = await fetch(to, init);
      if (!to.endsWith("/pull") || response.status !== 200) return response;
      const body = await response.json();
      for (const each of body.deliveries) if (each.message === 1) each.crashes = { mustRunAlone: true };
      return new Response(JSON.stringify(body), response);
    } });
    const drain = (name, handler) => suspecting.worker(name, "c", handler, { logger }).drain();
    assert.equal(await drain(topic, async () => assert.equal(await drain(inner, () => {}), 2)), 1);
    assert.equal(logged.filter((text) => text.includes("runs alone")).length, 2);
    """
    script(text)


def test_many_long_reasons_do_not_make_a_request_too_large(script, client, topic):
    client.publish_batch(topic, range(400))
    text = """
    const worker = client.worker(topic, "c", () => {
      queueMicrotask(() => ++count === 400 && worker.stop());
      throw new RejectMessage("語".repeat(1024));
    }, { concurrency: 500 });
    let count = 0;
    await worker.run();
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_a_worker_leases_only_what_it_can_begin_and_a_stop_waits_for_its_handlers(script, client, topic):
    client.publish_batch(topic, range(10))
    text = """
    const ends = [];
    const worker = client.worker(topic, "c", () => new Promise((end) => ends.push(end)), { concurrency: 3 });
    const running = worker.run();
    await until(() => ends.length === 3);
    ends[0]();
    await until(async () => ends.length === 4 && (await consumer()).inFlight === 3);
    worker.stop();
    assert.equal(await Promise.race([running, sleep(100, "running")]), "running");
    for (const end of ends) end();
    await running;
    assert.equal(ends.length, 4);
    """
    script(text)
    assert unsettled(client, topic) == 6


def test_a_lease_is_extended_and_its_loss_aborts_the_signal(script, client, topic):
    client.publish(topic, "long")
    text = """
    const worker = client.worker(topic, "c", async ({ id, lease, signal }) => {
      worker.stop();
      const state = async () => (await fetch(`${url}/v1/topics/${topic}/messages/${id}`)).text();
      await until(async () => !(await state()).includes(lease.expiresAt));
      assert.match(await state(), /"leaseExpiresAt":"/);
      await put("/consumers/c/seek", { to: "earliest" }, "POST");
      await until(() => signal.aborted);
      console.log(signal.reason.code);
    }, { concurrency: 1, leaseMs: 4000, logger });
    await worker.run();
    assert.match(logged.join(), /lost their leases/);
    """
    assert (script(text), unsettled(client, topic)) == ("lease_lost\n", 1)


def test_a_stop_releases_what_a_handler_gives_up_and_what_the_last_pull_brings(script, client, topic):
    client.publish(topic, "begun")
    text = """
    let pullCount = 0;
    async function stopDuringSecondPull(url, init) {
      if (url.endsWith("/pull") && ++pullCount === 2) {
        worker.stop();
        await client.publish(topic, "late");
      }
      return fetch(url, init);
    }
    const worker = connect(url, { fetch: stopDuringSecondPull }).worker(topic, "c", async ({ message, signal }) => {
      console.log(message);
      await once(signal, "abort");
    }, { stopTimeoutMs: 50, waitMs: 20_000, leaseMs: 600_000 });
    await worker.run();
    """
    assert script(text) == "begun\n"
    assert {job.message: job.delivery_count for job in client.pull(topic, "c", count=9)} == {"begun": 1, "late": 1}


def test_an_outcome_whose_first_try_has_arrived_causes_no_warning(script, client, topic):
    text = """
    await client.publish(topic, 1, KEEP);
    let count = 0;
    async function loseFirst(to, init) {
      const response = await fetch(to, init);
      return to.endsWith("/ack") && count++ === 0 ? new Response(null, { status: 502 }) : response;
    }
    await connect(url, { fetch: loseFirst }).worker(topic, "c", () => "result", { logger }).drain();
    assert.deepEqual([count, logged], [2, []]);
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_an_ack_in_a_pull_whose_first_try_has_arrived_causes_no_warning(script, client, topic):
    client.publish_batch(topic, [1, 2, 3])
    text = """
    let count = 0;
    async function loseFirst(to, init) {
      const response = await fetch(to, init);
      const hasAcks = to.includes("/pull") && (await new Response(init.body).json()).ack;
      if (hasAcks && count++ === 0) throw new TypeError("fetch failed");
      return response;
    }
    const handled = [];
    const handle = (job) => void handled.push(job.message);
    const worker = connect(url, { fetch: loseFirst }).worker(topic, "c", handle, { concurrency: 1, logger });
    const running = worker.run();
    await until(() => handled.length === 3);
    await Promise.all([worker.stop(), running]);
    assert.deepEqual([count > 1, logged.filter((each) => /redelivered/.test(each))], [true, []]);
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_a_worker_outlasts_an_outage_and_then_settles_what_it_has_done(script, client, topic):
    client.publish(topic, "first")
    text = """
    let isDown = false;
    const behindProxy = async (...request) => isDown ? new Response("", { status: 502 }) : fetch(...request);
    const worker = connect(url, { fetch: behindProxy, timeoutMs: 2000 }).worker(topic, "c", ({ message }) => {
      console.log(message);
      isDown = message === "first";
    }, { logger, waitMs: 50, leaseMs: 600_000 });
    const running = worker.run();
    await until(() => /will be retried/.test(logged) && /will be settled later/.test(logged));
    isDown = false;
    await client.publish(topic, "second");
    await until(async () => { const { inFlight, lag } = await consumer(); return inFlight + lag.low === 0; });
    worker.stop();
    await running;
    """
    assert script(text) == "first\nsecond\n"


@pytest.mark.parametrize("ordering", ["key", "partition"])
def test_a_worker_handles_a_key_in_order_and_a_failure_counts_for_one_message(script, client, topic, ordering):
    client.put_consumer(topic, "c", {"ordering": ordering, "messagesPerKey": 5})
    text = """
    const numbers = [...Array(12).keys()];
    const batch = numbers.flatMap((message) => [..."ab"].map((partitionKey) => ({ message, partitionKey })));
    await client.publishBatch(topic, batch);
    const done = { a: [], b: [] };
    const postponed = new Set("ab");
    const worker = client.worker(topic, "c", async ({ message, partitionKey, deliveryCount }) => {
      await sleep(5 - (message % 5));
      if (message === 1 && deliveryCount === 1) throw new Error("not yet");
      if (message === 7 && postponed.delete(partitionKey)) throw new Postpone("30ms");
      done[partitionKey].push([message, deliveryCount]);
      if (done.a.length + done.b.length === 24) worker.stop();
    }, { logger, waitMs: 100 });
    await worker.run();
    const expected = numbers.map((number) => [number, number === 1 ? 2 : 1]);
    assert.deepEqual(done, { a: expected, b: expected });
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_a_key_that_is_delivered_again_waits_for_the_handler_that_lost_its_lease(script, client, topic):
    client.put_consumer(topic, "c", {"ordering": "key", "messagesPerKey": 5})
    text = """
    await client.publishBatch(topic, [1, 2].map((message) => ({ message, partitionKey: "k" })));
    const events = [];
    const worker = client.worker(topic, "c", async ({ message }) => {
      if (events.push(`begin ${message}`) === 1) {
        await put("/consumers/c/seek", { to: "earliest" }, "POST");
        await until(() => /may be redelivered/.test(logged)); // The worker has the key again, and released the old 2.
      }
      events.push(`end ${message}`);
      if (message === 2) worker.stop();
    }, { logger, waitMs: 100, leaseMs: 600_000 });
    await worker.run();
    assert.equal(events.join(), "begin 1,end 1,begin 1,end 1,begin 2,end 2");
    """
    script(text)
    assert unsettled(client, topic) == 0


def test_a_stopping_worker_releases_the_rest_of_a_key_while_its_handler_still_runs(script, client, topic):
    client.put_consumer(topic, "c", {"ordering": "key", "messagesPerKey": 5})
    text = """
    await client.publishBatch(topic, [1, 2, 3].map((message) => ({ message, partitionKey: "k" })));
    const worker = client.worker(topic, "c", async () => {
      worker.stop();
      await until(async () => (await consumer()).inFlight === 1);
    }, { waitMs: 100 });
    await worker.run();
    """
    script(text)
    assert [(job.message, job.delivery_count) for job in client.pull(topic, "c", count=9)] == [(2, 1), (3, 1)]


# Jobs and their results.


def test_a_time_limit_captures_few_stacks_of_a_handler_that_mostly_awaits(script, client, topic):
    """A capture costs as much as a hundred awaits. An earlier job that hangs keeps its place."""
    client.put_topic(topic, {"maxDeliveries": 1})
    client.publish_batch(topic, ["hangs", "awaits"])
    text = """
    let count = 0;
    const capture = Error.captureStackTrace;
    async function stuck(signal) { await new Promise((resolve) => signal.addEventListener("abort", resolve)); }
    async function handle({ message, signal }) {
      if (message === "hangs") return await stuck(signal);
      Error.captureStackTrace = (...values) => (count++, capture(...values));
      for (let line = 0; line < 200_000; line++) await line;
      Error.captureStackTrace = capture;
    }
    await client.worker(topic, "c", handle, { timeLimitMs: 3000, logger: { warn() {}, error() {} } }).drain();
    console.log(count);
    """
    assert 0 < int(script(text)) < 2_000
    assert "at stuck" in dead_letter(client, topic).error


def test_the_second_thread_keeps_the_network_options_and_warns_if_it_reaches_no_node(project, node, client, topic):
    client.publish(topic, 1)
    text = """
    import threads from "node:worker_threads";
    const [Thread, realFetch, closed] = [threads.Worker, fetch, process.env.CLOSED_URL];
    threads.Worker = function (source, options) {
      console.log(options.execArgv.join());
      return new Thread(source, options);
    };
    // Only the main thread knows the way, as with a dispatcher that trusts a private authority.
    globalThis.fetch = (address, init) => realFetch(String(address).replace(closed, url), init);
    const worker = connect(closed).worker(topic, "c", () => {
      void worker.stop();
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 5000);
    }, { leaseMs: 1000 });
    await worker.run();
    """
    variables = {"NODE_OPTIONS": "--tls-min-v1.3 --no-warnings", "CLOSED_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    command = program(text, url=node.url, topic=topic)
    done = subprocess.run(
        command,
        cwd=project,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_SECONDS,
    )
    assert (done.stdout, done.stderr.count("can't keep its leases: connect ECONNREFUSED")) == ("--tls-min-v1.3\n", 1), (
        done.stderr
    )
    assert "NODE_EXTRA_CA_CERTS" not in done.stderr


@pytest.mark.needs("openssl")
def test_a_ca_with_the_defaults_of_openssl_is_trusted(script, tmp_path, monkeypatch):
    files = OpensslAuthority(tmp_path / "ca").issue("n1")
    settings = {"http_cert_file": files.cert_file, "http_key_file": files.key_file}
    secured = Node("n1", tmp_path, *free_ports(2), settings=settings)
    monkeypatch.setenv("NODE_EXTRA_CA_CERTS", str(files.ca_file))
    secured.start()
    try:
        script("await client.publish(topic, 1);", url=f"https://127.0.0.1:{secured.http_port}")
    finally:
        secured.kill()


def test_a_wait_returns_each_result_and_says_why_a_job_has_failed(script, client, topic):
    client.put_topic(topic, {"maxDeliveries": 2})
    text = """
    const messages = ["value", "nothing", "fails", "rejected", "cancelled"];
    const published = await client.publishBatch(topic, messages.map((message) => ({ message, ...KEEP })));
    const [value, nothing, fails, rejected, cancelled] = published.map(({ id }) => id);
    await put(`/messages/${cancelled}`, undefined, "DELETE");
    const waiting = client.wait(topic, value, { timeoutMs: Infinity });
    function innermost() {
      throw new RangeError("x".repeat(5000));
    }
    const descend = (depth) => (depth > 0 ? descend(depth - 1) : innermost());
    Error.stackTraceLimit = 200;
    const shared = { id: 2n ** 60n + 1n };
    const worker = client.worker(topic, "c", ({ message }) => {
      if (message === "fails") descend(100);
      if (message === "rejected") throw new RejectMessage("no such shelf");
      if (message !== "value") return;
      setImmediate(() => (shared.id = new Map()));
      return shared;
    }, { logger });
    const running = worker.run();
    assert.deepEqual((await waiting).result, { id: 2n ** 60n + 1n });
    assert.equal((await client.wait(topic, nothing)).result, null);
    await assert.rejects(client.wait(topic, fails), {
      name: "JobFailed", status: "dead", reason: "maxDeliveries", error: /^RangeError: x/,
      traceback: /^at innermost .*\\nat descend /,
    });
    const error = await client.wait(topic, rejected).catch((error) => error);
    assert.match(error.message, /dead; reason: no such shelf/);
    assert.doesNotMatch(error.traceback, /falconq-cluster/);
    await assert.rejects(client.wait(topic, cancelled), { name: "JobFailed", status: "cancelled" });
    await Promise.all([worker.stop(), running]);
    """
    script(text)


def test_an_outcome_or_result_that_is_missing_or_ambiguous_is_an_error(script, client, topic):
    for consumer in "cd":
        client.put_consumer(topic, consumer)
    text = """
    const [kept, plain] = await client.publishBatch(topic, [{ message: 1, ...KEEP }, { message: 2 }]);
    const early = await client.job(topic, kept.id);
    assert.throws(() => early.result, { name: "NoResult", message: /its status is waiting/ });
    assert.deepEqual([early.hasResult, "result" in JSON.parse(JSON.stringify(early))], [false, false]);
    for (const name of "cd") await client.worker(topic, name, () => name).drain();
    const both = await client.wait(topic, kept.id);
    assert.throws(() => both.result, { name: "NoResult", message: /2 consumers/ });
    assert.deepEqual(both.consumers.map(({ result }) => result), ["c", "d"]);
    assert.equal((await client.wait(topic, kept.id, { consumer: "d" })).result, "d");
    const acked = await client.wait(topic, plain.id);
    assert.throws(() => acked.result, { name: "NoResult", message: /without keepOutcomeMs/ });
    await assert.rejects(client.wait(topic, "1.0"), { name: "JobUnknown" });
    await assert.rejects(client.wait("missing", kept.id), { name: "JobUnknown" });
    for (const id of [52.1, "../..", kept]) await assert.rejects(client.wait(topic, id), /not the id of a job/);
    const expiring = await client.publish(topic, 3, { ttlMs: 1, ...KEEP });
    await assert.rejects(client.wait(topic, expiring.id), { name: "JobFailed", status: "expired" });
    """
    script(text)


def test_a_wait_outlasts_outages_and_ends_with_its_timeout_or_its_signal(script, between, client, topic):
    def refusal(status, code, **details):
        problem = {"type": f"urn:falconq:problem:{code}", "code": code, "status": status, "detail": code}
        return respond(status, body=json.dumps(problem | {"retryable": status > 400, "details": details}).encode())

    between.actions = [respond(502), refusal(503, "family_moving"), respond(429, "Retry-After: 3600")]
    between.actions += [refusal(400, "bad_request", field="waitMs"), LOSSES["in the body"], LOSSES["504"]]
    text = """
    const [done, open] = await client.publishBatch(topic, [1, 2].map((message) => ({ message, ...KEEP })));
    const [{ lease }] = await client.pull(topic, "c");
    await client.settle(topic, "c", { complete: [{ id: lease.id, result: "done" }] });
    assert.equal((await connect(relay).wait(topic, done.id)).result, "done");
    for (const timeoutMs of [0, 50]) {
      await assert.rejects(client.wait(topic, open.id, { timeoutMs }), { name: "WaitTimeout" });
    }
    const early = client.wait(topic, open.id, { consumer: "later", timeoutMs: 0 });
    await assert.rejects(early, { name: "WaitTimeout" });
    const down = connect(`127.0.0.1:${port}`);
    await assert.rejects(down.wait(topic, open.id, { timeoutMs: 1 }), { name: "WaitTimeout", job: null });
    for (const each of [client, down]) {
      await assert.rejects(each.wait(topic, open.id, { signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
    }
    """
    script(text, relay=between.url, port=free_ports(1)[0])
    assert between.actions == []


def test_a_result_that_cannot_be_stored_costs_no_job_its_acknowledgement(script, client, topic):
    text = """
    const circular = {};
    circular.self = circular;
    const deep = JSON.parse("[".repeat(300) + "]".repeat(300));
    const large = [70_000, 1_048_570, 5_000_000].map((length) => "x".repeat(length));
    const values = ["good", circular, new Map(), NaN, () => {}, "\\ud83d", deep, ...large, "blocked", "good"];
    const published = await client.publishBatch(topic, values.map((_, message) => ({ message, ...KEEP })));
    const firewall = (url, init) =>
      init.body?.includes("blocked") ? new Response("", { status: 403 }) : fetch(url, init);
    const worker = connect(url, { fetch: firewall }).worker(topic, "c", ({ message }) => values[message], { logger });
    assert.equal(await worker.drain(), values.length);
    for (const [index, { id }] of published.entries()) {
      const { tries, hasResult, resultError } = await client.wait(topic, id);
      const isGood = values[index] === "good";
      assert.deepEqual([index, tries, hasResult, !resultError], [index, 1, isGood, isGood]);
    }
    """
    script(text)


def test_settle_acknowledges_jobs_whatever_their_results(script, client, topic):
    text = """
    const deep = JSON.parse("[".repeat(62) + "]".repeat(62));
    const refused = [deep, "x".repeat(3_000_000), new Map(), "x".repeat(1_048_570)];
    const results = [...refused, ...Array(20).fill("y".repeat(60_000))];
    const published = await client.publishBatch(topic, [...results, 0].map((_, message) => ({ message, ...KEEP })));
    const [last, ...leases] = (await client.pull(topic, "c", { max: 400 })).map(({ lease }) => lease.id);
    const complete = results.map((result, index) => ({ id: leases[index], result }));
    const invalid = { complete: [{ id: leases[0], result: 1 }], nack: [{ id: last, delayMs: 1e12 }] };
    await assert.rejects(client.settle(topic, "c", invalid), { code: "bad_request" });
    assert.deepEqual(await client.settle(topic, "c", { complete, ack: [last] }), { ok: published.length, failed: [] });
    for (const [index, { id }] of published.slice(1).entries()) {
      const { hasResult, resultError } = await client.wait(topic, id);
      assert.deepEqual([index, hasResult, !resultError], [index, index >= refused.length, index >= refused.length]);
    }
    """
    script(text)


def test_a_wait_says_that_a_job_has_died_of_an_expired_lease(script, client, topic):
    client.put_topic(topic, {"maxDeliveries": 1})
    text = """
    const { id } = await client.publish(topic, 1, KEEP);
    await client.pull(topic, "c", { leaseMs: 100 });
    await assert.rejects(client.wait(topic, id), /let the lease expire/);
    """
    script(text)


def test_an_action_with_a_status_leaves_a_job_that_has_another(script, client, topic):
    text = """
    const { id } = await client.publish(topic, 1);
    await client.pull(topic, "c");
    assert.equal((await client.giveUpJobs(topic, "c", [id], { status: "retrying" })).count, 0);
    assert.equal((await client.giveUpJobs(topic, "c", [id], { status: "running" })).count, 1);
    assert.equal((await client.retryJobs(topic, "c", [id], { status: "retrying" })).count, 0);
    await assert.rejects(all(client.deadLetters(topic, { error: "" })), { code: "bad_request" });
    """
    script(text)


def test_many_large_results_are_sent_in_requests_that_a_node_accepts(script, client, topic):
    text = """
    const messages = Array.from({ length: 60 }, (_, message) => ({ message, ...KEEP }));
    const published = await client.publishBatch(topic, messages);
    await client.putConsumer(topic, "c");
    const statuses = new Set();
    const record = (url, init) => fetch(url, init).then((response) => (statuses.add(response.status), response));
    const resultOf = ({ message }) => `${message}${"語".repeat(21_000)}`;
    await connect(url, { fetch: record }).worker(topic, "c", resultOf, { concurrency: 60 }).drain();
    for (const [message, { id }] of published.entries()) {
      assert.equal((await client.wait(topic, id)).result, resultOf({ message }));
    }
    assert.deepEqual([...statuses].filter((status) => status >= 400), []);
    """
    script(text)


def test_a_result_survives_a_handler_that_blocks_the_event_loop(script, client, topic):
    text = """
    const [{ id }] = await client.publishBatch(topic, [{ message: "kept", ...KEEP }, { message: "blocks" }]);
    await client.worker(topic, "c", ({ message }) => {
      if (message === "blocks") Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 800);
      return message;
    }).drain();
    assert.equal((await client.wait(topic, id)).result, "kept");
    """
    script(text)


def test_a_running_job_shows_its_worker(script, client, topic):
    text = """
    import { hostname } from "node:os";
    const { id } = await client.publish(topic, 1);
    const name = "böse; id=1";
    assert.equal(await client.worker(topic, "c", async () => {
      const [listed] = await client.workers(topic, "c");
      const { status, worker } = await client.job(topic, id, { consumer: "c" });
      assert.deepEqual([status, worker], ["running", { id: listed.id, host: hostname(), pid: process.pid, name }]);
      assert.equal(listed.oldestJob.id, id);
    }, { name }).drain(), 1);
    """
    script(text)


def test_the_jobs_of_one_key_are_listed_retried_and_given_up_beyond_one_page(script, client, topic):
    client.put_topic(topic, {"retry": {"minMs": 3_600_000, "maxMs": 3_600_000}})
    text = """
    const keys = [...Array(410).fill("a&b c"), "other"];
    await client.publishBatch(topic, keys.map((partitionKey) => ({ message: 1, partitionKey })));
    await client.worker(topic, "c", () => assert.fail("declined"), { logger, concurrency: 400 }).drain();
    const idsOf = async (filter) => (await all(client.jobs(topic, "c", filter))).map(({ id }) => id);
    const ids = await idsOf({ status: "retrying", partitionKey: "a&b c", error: "declined" });
    const { count, failed } = await client.retryJobs(topic, "c", [...ids, "1.0"]);
    assert.deepEqual([count, failed.map(({ id }) => id)], [410, ["1.0"]]);
    const rest = await idsOf({ status: "retrying", partitionKey: "other" });
    assert.deepEqual(await client.giveUpJobs(topic, "c", rest, { reason: "closed" }), { count: 1, failed: [] });
    assert.deepEqual(await idsOf({ status: "dead", error: "closed" }), rest);
    assert.equal(await client.worker(topic, "c", () => {}).drain(), 410);
    """
    script(text)


def test_selected_dead_letters_return_to_the_failed_consumer_or_are_deleted(script, between, client, topic):
    between.actions = [LOSSES["502"]]
    text = """
    await client.publishBatch(topic, ["a", "b", "c", "d", "e"].map((message) => ({ message, partitionKey: message })));
    const drain = (name, handler = () => {}) => client.worker(topic, name, handler).drain();
    await drain("billing");
    await drain("c", ({ message }) => Promise.reject(new RejectMessage(`no shelf ${message}`)));
    const idsOf = async (filter) => (await all(client.deadLetters(topic, filter))).map(({ id }) => id);
    await until(async () => (await idsOf()).length === 5);
    assert.deepEqual(await idsOf({ consumer: "billing" }), []);
    assert.deepEqual(await client.redrive(topic, { ids: [] }), { count: 0, failed: [] });
    assert.equal((await client.redrive(topic, { ids: await idsOf({ partitionKey: "a" }), to: "failed" })).count, 1);
    assert.deepEqual([await drain("c"), await drain("billing")], [1, 0]);
    assert.equal((await client.deleteDeadLetters(topic, await idsOf({ error: "shelf b" }))).count, 1);
    await assert.rejects(connect(relay).redrive(topic, { max: 1 }), { name: "UnknownOutcome" });
    await until(async () => (await idsOf()).length === 2);
    assert.deepEqual([(await client.purgeDeadLetters(topic)).count, await idsOf()], [2, []]);
    """
    script(text, relay=between.url)
    assert len(between.heads) == 1


def test_calls_about_jobs_need_no_name_for_the_only_consumer(script):
    script("""
    const [first, second] = await client.publishBatch(topic, [{ message: 1 }, { message: 2 }]);
    await assert.rejects(client.cancelJobs(topic, [first.id]), { code: "consumer_not_found", message: /yet/ });
    await client.pull(topic, "c");
    assert.deepEqual((await all(client.jobs(topic, { status: "running" }))).map(({ id }) => id), [first.id]);
    assert.equal((await client.giveUpJobs(topic, [first.id], { reason: "why" })).count, 1);
    assert.equal((await client.cancelJobs(topic, [second.id])).count, 1);
    assert.equal((await client.retryJobs(topic, [first.id], { status: "dead" })).count, 1);
    await until(async () => (await client.worker(topic, "c", () => {}).drain()) === 1);
    assert.ok((await client.workers(topic)).some(({ pid }) => pid === process.pid));
    assert.equal((await client.consumer(topic, { timeoutMs: "1m" })).consumer, "c");
    await client.putConsumer(topic, "d");
    await assert.rejects(client.consumer(topic), { code: "bad_request", details: { consumers: ["c", "d"] } });
    await assert.rejects(client.cancelJobs(topic, first.id), TypeError);
    """)


def test_each_timeout_takes_a_unit_and_an_integer_key_stands_for_its_text(script):
    script("""
    const call = { timeoutMs: "1m" };
    const [{ id }] = await client.publishBatch(topic, [{ message: 1, uniqueKey: 7, partitionKey: 8n }], call);
    assert.equal((await client.publish(topic, 2, { uniqueKey: 7, partitionKey: 8 })).id, id);
    const { uniqueKey, partitionKey } = await client.job(topic, id, call);
    assert.deepEqual([uniqueKey, partitionKey], ["7", "8"]);
    const ack = (await client.pull(topic, "c")).map(({ lease }) => lease.id);
    assert.equal((await client.settle(topic, "c", { ack }, call)).ok, 1);
    await assert.rejects(client.topic(topic, { timeoutMs: "soon" }), /is not a duration/);
    await assert.rejects(client.topic(topic, { timeoutMs: "1s".repeat(41) }), /…" is not a duration/);
    """)


def test_a_node_of_the_last_release_refuses_every_call_with_the_message_of_the_python_client(script, tmp_path):
    node = Node("n1", tmp_path, *free_ports(1), 0, settings={})
    node.start(**earlier_release(LAST_RELEASE, tmp_path).environment)
    text = (
        f"const refusal = {json.dumps({'code': 'operation_unknown', 'message': min_release.TOO_OLD})};"
        """
    await Promise.all([1, 2, 3].map((number) => assert.rejects(client.publish(topic, number), refusal)));
    await assert.rejects(client.publishBatch(topic, [{ message: 1 }]), refusal);
    await assert.rejects(client.putTopic(topic, {}), refusal);
    await assert.rejects(client.pull(topic, "c"), refusal);
    await assert.rejects(client.wait(topic, "0.0"), refusal);
    await assert.rejects(client.worker(topic, "c", () => {}).run(), refusal);
    assert.deepEqual((await (await fetch(`${url}/v1/topics`)).json()).topics, []);
    """
    )
    try:
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            wait_for("the node leads", lambda: client.cluster().leader)
        script(text, url=node.url, topic="old")
    finally:
        node.kill()


def test_a_queue_needs_no_consumers_name_and_takes_computed_values(script, topic):
    text = """
    assert.equal((await client.putConsumer(topic, { leaseMs: 60_000.5 })).leaseMs, 60_001);
    await client.putTopic(topic, { maxDeliveries: 1 });
    assert.equal((await client.publish(topic, "late", { delayMs: -2000.5, partitionKey: "a" })).dueAt, null);
    assert.ok((await client.publish(topic, "jittered", { delayMs: 3_600_000.5 })).dueAt);
    const [job] = await client.pull(topic);
    assert.equal(job.isLastTry, true);
    await client.settle(topic, { reject: [{ id: job.lease.id }] });
    for (const [partitionKey, count] of [["a", 1], ["b", 0]]) {
      assert.equal((await all(client.jobs(topic, { status: "dead", partitionKey }))).length, count);
      assert.equal((await all(client.deadLetters(topic, { partitionKey }))).length, count);
    }
    assert.equal((await client.consumer(topic)).consumer, "default");
    """
    script(text, topic=f"{topic}-nameless")


def test_a_loop_that_retries_each_dead_job_ends_although_all_die_again(script):
    script("""
    await client.publishBatch(topic, Array.from({ length: 150 }, (_, message) => ({ message })));
    const rejectAll = async () => {
      for (let jobs; (jobs = await client.pull(topic, { max: 400 })).length > 0; )
        await client.settle(topic, { reject: jobs.map(({ lease }) => ({ id: lease.id })) });
    };
    await rejectAll();
    while ((await client.topic(topic)).deadLetters < 150);
    let count = 0;
    for await (const job of client.jobs(topic, { status: "dead" })) {
      assert.ok(++count <= 150);
      await client.retryJobs(topic, [job.id]);
      if (count % 50 === 0) await rejectAll();
    }
    assert.equal(count, 150);
    """)


def test_topics_and_rates_are_set_and_durations_take_units(script):
    script("""
    const warnings = [];
    console.warn = (text) => warnings.push(text);
    const name = `${topic}-new`;
    const { rate } = await client.putConsumer(name, "c", { rate: "100/min" });
    assert.deepEqual([rate, (await client.consumer(name, "c")).rate], [{ messages: 100, perMs: 60_000 }, rate]);
    await client.putTopic(name, { retention: "10GB", leaseMs: "2m", defaultPriority: "high" });
    await client.putTopic(`${name}.dead`, { retention: "10GB" });
    assert.match(warnings.join(), /does not limit the dead letters/);
    await client.putTopic(name, { workQueue: true });
    const { retention, leaseMs } = await client.topic(name);
    assert.deepEqual([retention, leaseMs], [{ bytes: 1e10, acked: true }, 120_000]);
    assert.equal((await client.publish(name, 1, { ttlMs: "1h" })).priority, "high");
    const left = [];
    await client.worker(name, "c", (job) => left.push(Date.parse(job.lease.expiresAt) - Date.now())).drain();
    assert.ok(left[0] > 30_000);
    await client.publish(name, 2);
    const { id } = (await client.pull(name, "c", { waitMs: "20s" }))[0].lease;
    for (const settlement of [{ extend: [{ id, leaseMs: "1m" }] }, { nack: [{ id, delayMs: "1m" }] }])
      assert.deepEqual((await client.settle(name, "c", settlement)).failed, []);
    assert.deepEqual([new RetryLater("1m30s").delayMs, new Postpone("0.5 s").delayMs], [90_000, 500]);
    for (const delayMs of ["60", "", "1M", "1 fortnight", "-1s"])
      await assert.rejects(client.publish(name, 1, { delayMs }), TypeError);
    assert.equal(new RetryLater("60").delayMs, 60_000); // This is the text of a Retry-After header.
    await client.deleteConsumer(name, "c");
    await client.deleteTopic(name);
    await assert.rejects(client.topic(name), { code: "topic_not_found" });
    """)


def test_a_schedule_is_set_paused_run_once_and_deleted_though_responses_are_lost(script, between, client, topic):
    between.actions = [LOSSES["502"], rewrite(bytes)] * 2
    text = """
    const set = await client.putSchedule(topic, "report", { day: 1 }, { cron: "0 3 29 2 *", timeZone: "Asia/Tokyo" });
    assert.deepEqual([set.message, await client.schedule(topic, "report")], [{ day: 1 }, set]);
    assert.equal((await client.pauseSchedule(topic, "report")).paused, true);
    assert.deepEqual((await all(client.schedules(topic))).map(({ nextRunAt }) => nextRunAt), [null]);
    assert.equal((await client.resumeSchedule(topic, "report")).paused, false);
    assert.equal((await connect(relay).runSchedule(topic, "report")).lastRun.outcome, "published");
    await connect(relay).deleteSchedule(topic, "report");
    await assert.rejects(client.deleteSchedule(topic, "report"), { code: "schedule_not_found" });
    """
    script(text, relay=between.url)
    assert stored(client, topic) == [{"day": 1}]


def test_a_queue_limits_a_key_before_its_first_job(script, client, topic):
    script("""
    import { Queue } from "falconq-cluster";
    const queue = new Queue(`${topic}.plans`, { partitionKey: () => 7 });
    const set = await queue.limitKey(client, 7, { maxInFlight: 2, rate: "20/s,burst=10" });
    assert.deepEqual(set, { partitionKey: "7", maxInFlight: 2, rate: { messages: 20, perMs: 1000, burst: 10 } });
    assert.deepEqual([await client.keyLimit(queue.name, 7), await all(client.keyLimits(queue.name))], [set, [set]]);
    await queue.publishBatch(client, [1, 2, 3, 4, 5]);
    assert.equal((await client.pull(queue.name, { max: 5 })).length, 2);
    await assert.rejects(queue.limitKey(client, undefined, { maxInFlight: 2 }), TypeError);
    await assert.rejects(queue.limitKey(client, 7, { maxInflight: 2 }), { code: "unknown_field" });
    await client.limitKey(queue.name, 7);
    assert.equal(await client.keyLimit(queue.name, 7), null);
    assert.equal((await client.pull(queue.name, { max: 5 })).length, 3);
    """)
    assert client.topic(f"{topic}.plans").settings["workQueue"]


# Three nodes.


@pytest.fixture
async def cluster(tmp_path_factory):
    async with Http() as http:
        made = Cluster(tmp_path_factory.mktemp("cluster"), http, http_hosts="falconq")
        try:
            made.start()
            await made.wait_ready()
            yield made
        finally:
            made.close()


PRODUCER = """
const numbers = [...Array(count).keys()];
const waits = [];
async function publishOne(number) {
  const { id } = await client.publish(topic, number, number % 10 === 1 ? KEEP : {});
  if (number % 10 === 1) waits.push(client.wait(topic, id).then(({ result }) => assert.equal(result, -number)));
}
async function produce() {
  while (numbers.length > 0) {
    if (numbers[0] % 50 === 0) await client.publishBatch(topic, numbers.splice(0, 10).map((message) => ({ message })));
    else await publishOne(numbers.shift());
  }
}
async function killLeader() {
  await until(() => numbers.length < count * 0.7);
  process.kill(leader, "SIGSTOP"); // Requests gather at the leader, so that its death certainly breaks some.
  // Overlapping publishes of one client share a request, which may wait at a follower. These reach every node.
  const apart = numbers.splice(-6).map((number) => connect(url).publish(topic, number));
  await sleep(200);
  process.kill(leader, "SIGKILL");
  await Promise.all(apart);
}
await Promise.all([killLeader(), ...Array.from({ length: 16 }, produce)]);
assert.ok((await Promise.all(waits)).length > 50);
"""
WORKER = """
const handle = ({ message }) => (console.log(message), -message);
const worker = client.worker(topic, "c", handle, { concurrency: 20, leaseMs: 5000 });
await worker.run({ signals: ["SIGTERM"] });
"""


async def test_a_thousand_messages_pass_through_nginx_once_though_the_leader_is_killed(project, cluster, monkeypatch):
    monkeypatch.chdir(project)
    leader = await cluster.leader()
    survivor = next(node for node in cluster.running if node is not leader)
    async with AsyncExitStack() as stack:
        url = stack.enter_context(nginx(cluster.directory, [node.url for node in cluster.running]))
        await stack.enter_async_context(asyncio.timeout(DEADLINE_SECONDS))
        values = {"url": url, "topic": "load", "count": MESSAGE_COUNT, "leader": leader.process.pid}
        worker = await stack.enter_async_context(running(*program(WORKER, **values)))
        await cluster.http.call("PUT", f"{leader.url}/v1/topics/load", json={})

        async def consumer():
            answer = await cluster.http.ask(survivor, "/v1/topics/load/consumers/c?consistency=linearizable")
            return answer.body if answer is not None and answer.status == 200 else None

        async def is_all_settled():
            seen = await consumer()
            return seen is not None and not any([*seen["lag"].values(), seen["inFlight"], seen["returned"]])

        await until("the worker pulls", consumer)
        producer = await stack.enter_async_context(running(*program(PRODUCER, **values)))
        assert (await producer.wait(), leader.is_running) == (0, False)
        await until("all messages are settled", is_all_settled)
        worker.send_signal(signal.SIGTERM)
        handled, _ = await worker.communicate()
    assert (worker.returncode, set(map(int, handled.split()))) == (0, set(range(MESSAGE_COUNT)))
    assert sorted(each["message"] for each in await cluster.read_all(survivor, "load")) == [*range(MESSAGE_COUNT)]
    (log,) = cluster.directory.glob("nginx-*/access.log")
    assert re.search(r'" 50[234] ', log.read_text()), "the kill broke no request"


def test_a_unique_job_is_replaced_found_and_cancelled(script):
    script("""
      const uniqueKey = "a/../b é&?";
      const first = await client.publish(topic, 1, { uniqueKey });
      const [second] = await client.publishBatch(topic, [{ message: 2, uniqueKey, ifWaiting: "replace" }]);
      assert.deepEqual([first.unique, second.unique, second.id], ["created", "replaced", first.id]);
      assert.equal((await client.uniqueJob(topic, uniqueKey)).message, 2);
      assert.equal((await client.pull(topic, "c"))[0].uniqueKey, uniqueKey);
      await assert.rejects(client.cancelUniqueJob(topic, uniqueKey), { code: "already_delivered" });
      await client.publish(topic, 3, { uniqueKey });
      await client.cancelUniqueJob(topic, uniqueKey);
      assert.deepEqual(await client.pull(topic, "c"), []);
      await assert.rejects(client.uniqueJob(topic, "another"), { code: "message_not_found" });
    """)


def test_steps_progress_and_cancellation_are_followed(script):
    script("""
      const later = `${topic}-later`;
      const { id } = await client.publish(topic, 1, KEEP);
      const [first] = await client.pull(topic, "c");
      const messages = [{ message: "a" }, { message: "b" }];
      await put("/consumers/c/forward", { ack: [first.lease.id], topic: later, messages }, "POST");
      const [a, b] = await client.pull(later, "c", { max: 2 });
      await client.settle(later, "c", { complete: [{ id: a.lease.id, result: 1 }], reject: [{ id: b.lease.id }] });
      await assert.rejects(client.waitForSteps(topic, id), { name: "JobFailed", message: new RegExp(`step ${b.id} `) });
      const failed = await client.steps(topic, id);
      assert.throws(() => failed.results, { name: "NoResult" });

      await client.retryJobs(later, "c", [b.id]);
      const [again] = await client.pull(later, "c");
      assert.deepEqual([again.jobId, again.id === b.id], [b.id, false]);
      await client.cancelJobs(later, "c", [b.id]);
      const { cancelled } = await client.settle(later, "c", { progress: [{ id: again.lease.id, progress: 40 }] });
      assert.deepEqual([cancelled, (await client.job(later, b.id)).progress], [[again.lease.id], 40]);
      await client.settle(later, "c", { complete: [{ id: again.lease.id, result: 2 }] });
      assert.deepEqual((await client.waitForSteps(topic, id)).results, [1, 2]);
      assert.equal((await all(client.jobs(topic, "c", { status: "acked" })))[0].jobId, id);

      await put("/consumers/debug", {});
      const timeout = { name: "WaitTimeout", message: /waits for consumer debug, and has succeeded for consumer c/ };
      await assert.rejects(client.wait(topic, id, { timeoutMs: 1000 }), timeout);
      const lost = await client.publish(topic, 2, KEEP);
      for (const name of ["c", "debug"]) await put(`/consumers/${name}/seek`, { to: "latest" }, "POST");
      const abandoned = { name: "JobFailed", message: /abandoned by consumers c, debug/ };
      await assert.rejects(client.wait(topic, lost.id), abandoned);
      await client.deleteOutcomes(later);
      await until(async () => !(await client.job(later, a.id)).hasResult);
    """)


@pytest.mark.rule("P31")
def test_a_request_that_is_given_up_resets_its_connection_so_that_it_is_not_retransmitted(script):
    script("""
      const { createServer } = await import("node:net");
      const [puts, ends] = [[], []];
      const silent = createServer((socket) => {
        socket.on("error", () => {}).once("data", (data) => {
          if (String(data).startsWith("PUT")) puts.push(socket.on("close", (hasError) => ends.push(hasError)));
        });
      }).listen(0, "127.0.0.1");
      await once(silent, "listening");
      const leaving = connect(`http://127.0.0.1:${silent.address().port}`, { timeoutMs: 3000 });
      await assert.rejects(leaving.putTopic(topic, {}), { name: "UnknownOutcome" });
      await until(() => ends.length);
      assert.equal(ends[0], true);
      const count = puts.length;
      const caller = new AbortController();
      const patient = connect(`http://127.0.0.1:${silent.address().port}`);
      const aborted = patient.putTopic(topic, {}, { signal: caller.signal });
      await until(() => puts.length > count);
      caller.abort();
      await assert.rejects(aborted, { name: "AbortError" });
      await until(() => ends.length > count);
      assert.equal(ends[count], true);
      process.exit();
    """)
