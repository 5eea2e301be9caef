// The cases of TypeScript's typed queues. The arguments are an empty node's URL and admin token, and the name of a case.
import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";
import { setTimeout } from "node:timers/promises";
import { Client, Handlers, NoResult, outboxRow, Question, Queue, RejectMessage, Unreachable } from "falconq-cluster";
import { z } from "zod";

const [url, token, name] = process.argv.slice(2);
const client = new Client(url, { token });
const lines = [];
/** Like pino, it drops a second argument. */
const logger = { warn: (text) => lines.push(`warn: ${text}`), error: (text) => lines.push(`error: ${text}`) };
const handlers = new Handlers({ logger });
const Build = z.object({ number: z.number(), branch: z.string().default("main") });
const BUILDS = new Queue("apps", Build, z.coerce.date(), { partitionKey: (build) => build.number });
const UPLOADS = new Queue("docs", z.string(), { uniqueKey: (id) => id, partitionKey: () => "acme" });
const Verdict = z.object({ by: z.bigint(), at: z.date() });
const REVIEWS = new Question("docs.reviews", z.string(), Verdict, { timeoutMs: "3d" });
const DAY_MS = 86_400_000;

async function until(condition) {
  while (!(await condition())) await setTimeout(10);
}

async function clientWith(role) {
  const body = JSON.stringify({ name: role, roles: [role] });
  const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
  const created = await (await fetch(`${url}/v1/tokens`, { method: "POST", headers, body })).json();
  return new Client(url, { token: created.token });
}

const cases = {
  async a_queue_is_a_work_queue_that_keeps_its_results() {
    const seen = [];
    handlers.on(BUILDS, (job) => (seen.push([job.message, job.partitionKey]), new Date(0)));
    const { id } = await BUILDS.publish(client, { number: 17 });
    assert.equal((await client.topic("apps")).workQueue, true);
    assert.equal(await handlers.drain(client), 1);
    assert.deepEqual(seen, [[{ number: 17, branch: "main" }, "17"]]);
    const job = await BUILDS.wait(client, id);
    assert.deepEqual([job.result, job.keepOutcomeMs, lines], [new Date(0), DAY_MS, []]);
    await assert.rejects(new Queue("apps", Build, z.number()).wait(client, id), NoResult);
  },

  async one_request_publishes_a_job_and_returns_its_result() {
    const paths = [];
    // The first response is lost, and the retry must find the same job.
    const losing = async (address, init) => {
      // On a busy machine, the job may take longer than the publish would wait.
      if (address.includes(":wait")) assert.ok(new URL(address).searchParams.get("waitMs") <= 500);
      const response = await fetch(address.replace(/(?<=:wait\?waitMs=)\d+/, "10000"), init);
      if (!address.endsWith("/livez") && paths.push(new URL(address).pathname) === 1) throw new TypeError("lost");
      return response;
    };
    handlers.on(BUILDS, (job) => new Date(job.message.number));
    const calling = BUILDS.publishAndWait(new Client(url, { token, fetch: losing }), { number: 17 });
    await until(async () => (await handlers.drain(client)) === 1);
    assert.deepEqual((await calling).result, new Date(17));
    assert.deepEqual(paths, Array(2).fill("/v1/topics/apps/messages:wait"));
    assert.equal(await handlers.drain(client), 0);
  },

  async a_wait_that_ends_first_gives_the_id_of_its_job() {
    handlers.on(BUILDS, (job) => new Date(job.message.number));
    const error = await BUILDS.publishAndWait(client, { number: 17 }, { timeoutMs: 10 }).catch((thrown) => thrown);
    assert.equal(error.name, "WaitTimeout");
    await assert.rejects(BUILDS.publishAndWait(await clientWith("publish"), { number: 1 }), { code: "forbidden" });
    await assert.rejects(BUILDS.publishAndWait(client, { number: 1 }, { timeoutMs: -1 }), RangeError);
    assert.equal(await handlers.drain(client), 1);
    assert.deepEqual((await BUILDS.wait(client, error.jobId)).result, new Date(17));
  },

  async a_question_gets_its_answer_or_times_out() {
    const [seen, verdict] = [{}, { by: 2n ** 60n, at: new Date(0) }];
    const answer = (uniqueKey, given = verdict, more = {}) =>
      REVIEWS.answer(client, given, { to: UPLOADS, flow: { uniqueKey }, ...more });
    const refused = (reason) => (error) => error.code === "precondition_failed" && error.details.reason === reason;
    handlers.on(UPLOADS, (job) => REVIEWS.ask(job, job.message, job.message === "slow" ? { timeoutMs: 1 } : {}));
    handlers.on(REVIEWS, async (job) => void (seen[job.message] = await REVIEWS.answerOf(job)));
    await UPLOADS.publishBatch(client, ["early", "a/late & one", "slow", "cancelled"]);
    await answer("early");
    await until(async () => (await handlers.drain(client), "slow" in seen));
    const open = (await client.steps("docs", { uniqueKey: "a/late & one" })).steps[1];
    assert.deepEqual([open.awaits, open.question, seen], ["answer", "", { early: verdict, slow: null }]);

    await client.cancelFlow("docs", { uniqueKey: "cancelled" }, { partitionKey: "acme" });
    await assert.rejects(answer("a/late & one", verdict, { partitionKey: "birch" }), { code: "message_not_found" });
    await assert.rejects(answer("a/late & one", "yes"), /TypeError: the answer does not fit question docs.reviews/);
    await assert.rejects(answer(undefined), /TypeError: uniqueKey must be/);
    for (const _ of [1, 2]) await answer("a/late & one");
    await assert.rejects(answer("a/late & one", { ...verdict, by: 1n }), refused("answered"));
    await assert.rejects(answer("slow"), refused("timed_out"));
    await assert.rejects(answer("cancelled"), refused("cancelled"));
    assert.equal(await handlers.drain(client), 1);
    assert.equal((await client.waitForSteps("docs", { uniqueKey: "a/late & one" })).status, "acked");
    assert.equal((await UPLOADS.flowProgress(client, { uniqueKey: "cancelled" })).flowStatus, "cancelled");
    assert.deepEqual([seen["a/late & one"], lines], [verdict, []]);
    assert.equal((await client.uniqueJob("docs", "early")).keepOutcomeMs, DAY_MS);
  },

  async a_final_job_joins_named_questions() {
    const [VOTES, SUMS] = [new Question("docs.votes", { timeoutMs: "1h" }), new Queue("docs.sums")];
    handlers.on(UPLOADS, (job) => {
      SUMS.setFinalJob(job, "sum");
      for (const name of ["ann", "bob"]) VOTES.ask(job, name, { name });
    });
    handlers.on(VOTES, (job) => VOTES.answerOf(job));
    handlers.on(SUMS, async (job) => {
      const votes = [];
      for await (const each of job.stepResults()) votes.push(each);
      return votes;
    });
    const { id } = await UPLOADS.publish(client, "doc");
    await handlers.drain(client);
    await VOTES.answer(client, false, { to: "docs", flow: id, name: "bob" });
    await client.answerFlow("docs", id, "docs.votes", 0, { name: "ann" });
    await until(async () => (await handlers.drain(client), (await UPLOADS.flowProgress(client, id)).ended));
    assert.deepEqual((await UPLOADS.flowProgress(client, id)).result, [0, false]);
  },

  async steps_inherit_their_key_unless_they_say_otherwise() {
    const [STEPS, SUMS, keys] = [new Queue("docs.steps"), new Queue("docs.sums"), {}];
    handlers.on(UPLOADS, (job) => {
      if (job.message === "asks") return REVIEWS.ask(job, "question", { timeoutMs: 1 });
      STEPS.forward(job, ["step"]);
      STEPS.forward(job, ["own"], { partitionKey: "birch" });
      STEPS.forward(job, ["none"], { keepKey: false });
      job.forward(STEPS.name, [{ message: "by name" }]);
      SUMS.setFinalJob(job, "final");
    });
    for (const each of [STEPS, SUMS, REVIEWS]) handlers.on(each, (job) => void (keys[job.message] = job.partitionKey));
    await UPLOADS.publishBatch(client, ["forwards", "asks"]);
    await until(async () => (await handlers.drain(client), "question" in keys));
    const inherited = { step: "acme", "by name": "acme", final: "acme", question: "acme" };
    assert.deepEqual(keys, { ...inherited, own: "birch", none: null });
  },

  async one_drain_runs_each_final_job() {
    const [STEPS, SUMS] = [new Queue("docs.steps"), new Queue("docs.sums")];
    handlers.on(UPLOADS, (job) => (STEPS.forward(job, [1]), SUMS.setFinalJob(job, "sum")));
    for (const each of [STEPS, SUMS]) handlers.on(each, () => {});
    for (let round = 0; round < 5; round++) {
      const { id } = await UPLOADS.publish(client, `doc-${round}`);
      assert.equal(await handlers.drain(client), 3);
      assert.equal((await UPLOADS.flowProgress(client, id)).flowStatus, "succeeded");
    }
  },

  async a_failed_flow_is_listed_with_its_cause_and_tells_its_failure_queue() {
    const [FAILED, STEPS, heard] = [new Queue("docs.failed", z.string()), new Queue("docs.steps"), []];
    const DOCS = new Queue("docs", z.string(), { onFailure: FAILED, partitionKey: (name) => name.split("-")[0] });
    handlers.on(DOCS, (job) => (assert.equal(job.cause, undefined), STEPS.forward(job, [job.message])));
    handlers.on(STEPS, (job) => (job.message.endsWith("bad") ? new RejectMessage("it is blurred") : undefined));
    handlers.on(FAILED, (job) => void heard.push([job.message, job.partitionKey, job.cause]));
    const [bad, good, other] = await DOCS.publishBatch(client, ["acme-bad", "acme-good", "birch-good"]);
    assert.equal(await handlers.drain(client), 6);

    const { id } = (await client.steps("docs", bad.id)).steps[1];
    const died = { status: "dead", reason: "it is blurred", error: null, leaseExpired: false };
    const cause = { topic: "docs.steps", id, ...died, failure: "it is blurred" };
    assert.deepEqual(heard, [["acme-bad", "acme", { ...cause, firstJob: { topic: "docs", id: bad.id } }]]);
    assert.deepEqual((await DOCS.flowProgress(client, bad.id)).cause, cause);
    const listed = (filter) => Array.fromAsync(DOCS.flows(client, filter), (flow) => [flow.id, flow.cause]);
    assert.deepEqual(await listed({ status: "failed" }), [[bad.id, cause]]);
    assert.deepEqual(await listed({ status: "succeeded", partitionKey: "acme" }), [[good.id, null]]);
    assert.deepEqual(await listed({ partitionKey: "birch" }), [[other.id, null]]);
  },

  async flows_are_listed_beyond_their_first_page() {
    const published = await UPLOADS.publishBatch(client, Array.from({ length: 120 }, (_, at) => `doc-${at}`));
    const ids = await Array.fromAsync(client.flows("docs"), ({ id }) => id);
    assert.deepEqual(ids.reverse(), published.map(({ id }) => id));
  },

  async each_way_to_publish_names_the_failure_queue() {
    const [FAILED, heard] = [new Queue("docs.failed"), []];
    const [DOCS, onFailure] = [new Queue("docs", { onFailure: FAILED }), FAILED.name];
    handlers.on(DOCS, () => new RejectMessage("no"));
    handlers.on(FAILED, (job) => void heard.push(job.message));
    await DOCS.publish(client, "queue");
    await client.publish("docs", "name", { onFailure });
    await client.publishBatch("docs", [{ message: "batch", onFailure }]);
    await DOCS.putSchedule(client, "a", "queue's schedule", { cron: "@yearly" });
    await client.putSchedule("docs", "b", "schedule", { cron: "@yearly", onFailure });
    for (const schedule of ["a", "b"]) await DOCS.runSchedule(client, schedule);
    const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
    for (const { body } of [DOCS.outboxRow("queue's row"), outboxRow("docs", "row", { onFailure })]) {
      assert.ok((await fetch(`${url}/v1/topics/docs/messages`, { method: "POST", headers, body })).ok);
    }
    await handlers.drain(client);
    assert.deepEqual(heard.sort(), ["batch", "name", "queue", "queue's row", "queue's schedule", "row", "schedule"]);
  },

  async only_a_first_job_has_a_failure_queue_and_that_is_another_work_queue() {
    for (const onFailure of [new Queue("steps"), new Queue("events", { log: true }), "failed", REVIEWS]) {
      assert.throws(() => new Queue("steps", { onFailure }), /TypeError: .*onFailure/);
    }
    assert.throws(() => new Queue("events", { log: true, onFailure: new Queue("failed") }), /fails by itself/);
    const STEPS = new Queue("steps", { onFailure: new Queue("failed") });
    handlers.on(UPLOADS, (job) => {
      assert.throws(() => job.forward("steps", [{ message: 1, onFailure: "failed" }]), /can't have onFailure/);
      STEPS.forward(job, [1]);
      STEPS.setFinalJob(job, 2);
    });
    handlers.on(STEPS, () => {});
    await UPLOADS.publish(client, "doc");
    assert.deepEqual([await handlers.drain(client), lines], [3, []]);
  },

  async a_unique_key_of_two_customers_needs_its_partition_key() {
    const [flow, acme, birch] = [{ uniqueKey: "doc" }, { partitionKey: "acme" }, { partitionKey: "birch" }];
    const [ofAcme, ofBirch] = [await UPLOADS.publish(client, "doc"), await UPLOADS.publish(client, "doc", birch)];
    const answer = (options) => REVIEWS.answer(client, { by: 1n, at: new Date(0) }, { to: UPLOADS, flow, ...options });
    const calls = [
      (options) => UPLOADS.job(client, flow, options),
      (options) => UPLOADS.flowProgress(client, flow, options),
      (options) => client.steps("docs", flow, options),
      (options) => UPLOADS.retryFlow(client, flow, options),
      answer,
      (options) => client.cancelUniqueJob("docs", "doc", options),
    ];
    for (const call of calls) await assert.rejects(call(), { code: "ambiguous_key", status: 409 });
    for (const call of calls) await call(birch);
    const statuses = [await UPLOADS.job(client, ofAcme.id), await UPLOADS.job(client, ofBirch.id)];
    assert.deepEqual(statuses.map(({ status }) => status), ["waiting", "cancelled"]);
    assert.equal((await UPLOADS.cancelFlow(client, flow, acme)).flowStatus, "cancelled");
  },

  async an_answer_that_does_not_fit_reopens_its_question() {
    const [seen, verdict, flow] = [[], { by: 1n, at: new Date(0) }, { uniqueKey: "doc" }];
    handlers.on(UPLOADS, (job) => REVIEWS.ask(job, job.message));
    handlers.on(REVIEWS, async (job) => void seen.push(await REVIEWS.answerOf(job)));
    await UPLOADS.publish(client, "doc");
    assert.equal(await client.answerFlow("docs", flow, REVIEWS.name, { by: "a secret" }), false);
    assert.deepEqual([await handlers.drain(client), seen], [1, []]);
    const [open] = (await UPLOADS.flowProgress(client, flow)).openQuestions;
    assert.match(open.error, /the answer does not fit its schema: by/);
    assert.match(lines.join("\n"), /^warn: .* asks its question again\.[^\n]*$/);
    assert.doesNotMatch(lines[0], /secret/);

    assert.equal(await REVIEWS.answer(client, verdict, { to: UPLOADS, flow }), true);
    assert.deepEqual([await handlers.drain(client), seen], [1, [verdict]]);
    const { flowStatus, openQuestions } = await UPLOADS.flowProgress(client, flow);
    assert.deepEqual([flowStatus, openQuestions], ["succeeded", []]);
  },

  async a_batch_has_only_the_answers_that_fit() {
    const seen = [];
    handlers.on(UPLOADS, (job) => REVIEWS.ask(job, job.message));
    handlers.on(REVIEWS, (jobs) => void seen.push(jobs.map((job) => job.message)), { batch: 8 });
    await UPLOADS.publishBatch(client, ["bad", "good"]);
    await handlers.drain(client);
    await client.answerFlow("docs", { uniqueKey: "bad" }, REVIEWS.name, "yes");
    await REVIEWS.answer(client, { by: 1n, at: new Date(0) }, { to: UPLOADS, flow: { uniqueKey: "good" } });
    assert.deepEqual([await handlers.drain(client), seen, lines.length], [1, [["good"]], 1]);
    assert.equal((await UPLOADS.flowProgress(client, { uniqueKey: "bad" })).openQuestions.length, 1);
  },

  async a_question_times_out_without_an_answer_that_does_not_fit() {
    const seen = [];
    handlers.on(UPLOADS, (job) => REVIEWS.ask(job, job.message, { timeoutMs: 300 }));
    handlers.on(REVIEWS, async (job) => void seen.push(await REVIEWS.answerOf(job)));
    const { id } = await UPLOADS.publish(client, "doc");
    await client.answerFlow("docs", id, REVIEWS.name, "yes");
    await until(async () => (await handlers.drain(client), (await UPLOADS.flowProgress(client, id)).ended));
    assert.deepEqual([(await UPLOADS.flowProgress(client, id)).flowStatus, seen], ["succeeded", [null]]);
  },

  async a_question_needs_a_timeout() {
    for (const options of [{}, { timeoutMs: 0 }]) assert.throws(() => new Question("q", options), /timeoutMs above 0/);
    assert.throws(() => new Question("q", { timeoutMs: 1, uniqueKey: String }), /these options/);
  },

  async a_cancellation_is_the_row_that_python_writes() {
    const body = '{"cancelFlow":true,"uniqueKey":"7","partitionKey":"acme"}';
    assert.deepEqual(UPLOADS.outboxCancelRow(7, { partitionKey: "acme" }), { topic: "docs", body });
    assert.throws(() => UPLOADS.outboxCancelRow(undefined), TypeError);
  },

  async an_existing_topic_decides_and_stays_as_it_is() {
    const { version } = await client.putTopic("apps", { keepOutcomeMs: 5000 });
    const kept = async (options) =>
      (await client.job("apps", (await BUILDS.publish(client, { number: 1 }, options)).id)).keepOutcomeMs;
    assert.deepEqual([await kept(), await kept({ keepOutcomeMs: "7s" })], [5000, 7000]);
    handlers.on(BUILDS, () => 0, { consumer: "builder" });
    await handlers.drain(client);
    assert.deepEqual([(await client.topic("apps")).version, lines], [version, []]);
    assert.equal((await client.consumer("apps")).consumer, "builder");
  },

  async a_drain_runs_the_jobs_that_a_failed_handler_has_published() {
    const [notices, seen] = [new Queue("notices"), []];
    handlers.on(notices, (job) => void seen.push(job.message));
    handlers.on(BUILDS, async () => {
      await notices.publish(client, "the build has failed");
      throw new RejectMessage("it does not compile");
    });
    await BUILDS.publish(client, { number: 1 });
    assert.deepEqual([await handlers.drain(client), seen], [1, ["the build has failed"]]);
  },

  async a_drain_starts_no_worker_for_a_queue_without_jobs() {
    await client.putTopic("empty");
    for (const name of ["empty", "missing", "texts"]) handlers.on(new Queue(name), () => {});
    await new Queue("texts").publish(client, "text");
    const paths = [];
    subscribe("undici:client:sendHeaders", ({ request }) => paths.push(request.path));
    assert.equal(await handlers.drain(client), 1);
    assert.deepEqual(paths.filter((path) => /topics\/(empty|missing)/.test(path)), []);
    const lists = paths.filter((path) => path.startsWith("/v1/topics?"));
    const names = lists.map((path) => new URL(path, url).searchParams.get("names"));
    assert.deepEqual(names, ["empty,missing,texts", "empty,missing,texts"]);
  },

  async a_token_with_one_role_creates_the_work_queue() {
    handlers.on(BUILDS, () => 0);
    assert.equal(await handlers.drain(await clientWith("consume")), 0);
    await new Queue("texts").publishBatch(await clientWith("publish"), ["text"]);
    for (const name of ["apps", "texts"]) assert.equal((await client.topic(name)).workQueue, true);
    assert.deepEqual(lines, []);
  },

  async a_queue_in_place_of_its_name_is_explained() {
    const advice = /^TypeError: .*EMAILS\.name$/;
    await assert.rejects(async () => await client.publish(BUILDS, { number: 1 }), advice);
    await assert.rejects(async () => await client.cancelJobs(BUILDS, ["1.0"]), advice);
    handlers.on(BUILDS, (job) => {
      assert.throws(() => job.forward(BUILDS, [{ message: 1 }]), /STEPS\.forward/);
      assert.throws(() => job.setFinalJob(BUILDS, { message: 1 }), /TOTALS\.setFinalJob/);
      return 0;
    });
    await BUILDS.publish(client, { number: 1 });
    assert.equal(await handlers.drain(client), 1);
  },

  async a_message_that_does_not_fit_is_refused() {
    await assert.rejects(BUILDS.publish(client, { number: "x" }), /TypeError: .*queue apps: number: /);
    await assert.rejects(BUILDS.publishBatch(client, [{ number: 1 }, {}]), TypeError);
    assert.throws(() => BUILDS.outboxRow({}), TypeError);
    await assert.rejects(new Queue("apps", z.string()).publish(client, new Date()), TypeError);
    await assert.rejects(new Queue("apps", z.string().refine(async () => false)).publish(client, ""), TypeError);
    await assert.rejects(client.topic("apps"), { code: "topic_not_found" });
    for (const wrong of [[{ partitionKey: "a" }], [{ colour: 1 }], [Date], [{ delayMs: "soon" }], [undefined, Build]])
      assert.throws(() => new Queue("apps", ...wrong), TypeError);
  },

  async a_call_replaces_the_defaults() {
    const options = { delayMs: "1h", headers: { a: "1" }, uniqueKey: (each) => each, ifWaiting: "replace" };
    const queue = new Queue("apps", options);
    const row = (given) => JSON.parse(queue.outboxRow(7, given).body);
    const usual = { message: 7, delayMs: 3_600_000, headers: { a: "1" }, uniqueKey: "7", ifWaiting: "replace", workQueue: true, keepOutcome: true };
    assert.deepEqual(row({ delayMs: undefined }), usual);
    const dueAt = "2030-01-01T00:00:00Z";
    const { delayMs, ...others } = { ...usual, dueAt, uniqueKey: "k", headers: { a: "1", b: "2" } };
    assert.deepEqual(row({ dueAt, uniqueKey: "k", headers: { b: "2" } }), others);
    const keyless = new Queue("apps", { uniqueKey: () => null, ifWaiting: "replace", replaceWithinMs: "1m" });
    assert.deepEqual(JSON.parse(keyless.outboxRow(7).body), { message: 7, workQueue: true });
    assert.equal(JSON.parse(BUILDS.outboxRow({ number: 1 }).body).keepOutcome, true);
  },

  async a_flow_creates_its_queues_and_has_a_typed_result() {
    const [first, steps] = [new Queue("texts", { keepOutcomeMs: "1h" }), new Queue("texts.words")];
    const final = new Queue("texts.ends", z.null(), z.coerce.date(), { delayMs: "1h", ttlMs: "2h" });
    handlers.on(first, (job) => {
      steps.forward(job, job.message);
      final.setFinalJob(job, null);
    });
    handlers.on(steps, () => {});
    handlers.on(final, () => new Date(5));
    const { id } = await first.publish(client, ["to", "be"]);
    let flow;
    do {
      await handlers.drain(client);
      flow = await first.flowProgress(client, id, { finalQueue: final });
    } while (!flow.ended);
    assert.deepEqual([flow.succeeded, flow.result, lines], [4, new Date(5), []]);
    for (const { name } of [first, steps, final]) assert.equal((await client.topic(name)).workQueue, true);
  },

  async a_burst_stores_every_message_as_it_was_at_the_call() {
    const [queue, message] = [new Queue("apps"), {}];
    await Promise.all(Array.from({ length: 300 }, (_, at) => queue.publish(client, Object.assign(message, { at }))));
    const seen = new Set();
    handlers.on(queue, (job) => void seen.add(job.message.at));
    await handlers.drain(client);
    assert.equal(seen.size, 300);
    const nobody = new Client("http://127.0.0.1:1", { timeoutMs: 100 });
    await Promise.all([1, 2].map((each) => assert.rejects(queue.publish(nobody, each), Unreachable)));
  },

  async a_first_burst_shares_its_requests() {
    let count = 0;
    subscribe("undici:client:sendHeaders", () => count++);
    await Promise.all(Array.from({ length: 1000 }, (_, number) => BUILDS.publish(client, { number })));
    assert.equal((await client.topic("apps")).stored.messages, 1000);
    assert.ok(count < 30, `${count} requests`);
  },

  async a_deleted_queue_becomes_a_work_queue_again() {
    await BUILDS.publish(client, { number: 1 });
    await client.deleteTopic("apps");
    await BUILDS.publish(client, { number: 2 });
    assert.equal((await client.topic("apps")).workQueue, true);
  },

  async deleting_a_queue_stops_no_worker() {
    const others = new Queue("others", z.number(), z.number());
    let finish;
    handlers.on(others, (job) => new Promise((resolve) => (finish = () => resolve(job.deliveryCount))));
    handlers.on(BUILDS, (job) => job.message.number);
    const ending = new AbortController();
    const running = handlers.run(client, { signal: ending.signal });
    const build = async (number) => (await BUILDS.wait(client, (await BUILDS.publish(client, { number })).id)).result;
    const { id } = await others.publish(client, 1);
    assert.deepEqual(await build(1), new Date(1));
    await until(async () => finish);
    // A pull that arrives after the deletion creates the topic again, so the deletion must meet one that waits.
    await until(async () => {
      await client.deleteTopic("apps").catch((error) => assert.equal(error.code, "topic_not_found"));
      return lines.length > 0;
    });
    await client.putTopic("apps", { workQueue: true, autoCreateConsumers: false });
    await client.putConsumer("apps", "default");
    assert.deepEqual(await build(2), new Date(2));
    finish();
    assert.equal((await others.wait(client, id)).result, 1);
    ending.abort();
    await running;
    assert.match(lines.join("\n"), /^warn: The topic apps does not exist\..*$/);
  },

  async a_busy_worker_stops_if_its_queue_is_replaced_by_one_with_another_consumer() {
    const replace = async (job) => {
      if (job.message.number > 1) return 0;
      await client.deleteTopic("apps");
      await client.putTopic("apps", { workQueue: true, autoCreateConsumers: false });
      await client.putConsumer("apps", "second");
      await BUILDS.publish(client, { number: 2 });
      return 0;
    };
    handlers.on(BUILDS, replace, { concurrency: 1, leaseAhead: false });
    await BUILDS.publish(client, { number: 1 });
    await assert.rejects(handlers.drain(client), /name one of second /);
  },

  async the_text_of_a_failure_has_its_error() {
    handlers.on(BUILDS, () => Promise.reject(new RangeError("no such\nbranch")));
    await BUILDS.publish(client, { number: 1 });
    await handlers.drain(client);
    assert.match(lines[0], /^error: The handler of apps\/default failed .* RangeError: no such branch$/);
  },

  async a_signal_ends_one_drain_or_run_and_a_stopped_worker_warns() {
    await client.publishBatch("apps", [1, 2, 3].map((message) => ({ message })));
    let ending;
    const worker = client.worker("apps", () => ending.abort(), { concurrency: 1, leaseAhead: false, logger });
    const next = () => ({ signal: (ending = new AbortController()).signal });
    assert.equal(await worker.drain({ signal: AbortSignal.abort() }), 0);
    assert.equal(await worker.drain(next()), 1);
    await worker.run(next());
    await worker.run(next());
    assert.deepEqual([await worker.drain(), lines], [0, []]);
    await worker.stop();
    await Promise.all([worker.run(), worker.drain()]);
    assert.equal(lines.filter((line) => line.includes("does not start, because it was stopped")).length, 2);
  },

  async a_job_is_found_by_its_id_or_its_key_with_its_parsed_result() {
    handlers.on(BUILDS, () => new Date(0));
    const { id } = await BUILDS.publish(client, { number: 17 }, { uniqueKey: 17 });
    assert.equal((await BUILDS.job(client, id)).status, "waiting");
    await handlers.drain(client);
    for (const name of [id, { uniqueKey: 17 }]) {
      assert.deepEqual((await BUILDS.job(client, name, { partitionKey: "17" })).result, new Date(0));
      await assert.rejects(BUILDS.job(client, name, { partitionKey: "18" }), { code: "message_not_found" });
    }
  },

  async jobs_are_listed_retried_and_cancelled() {
    handlers.on(UPLOADS, () => Promise.reject(new RejectMessage("it is empty")));
    await UPLOADS.publishBatch(client, ["a", "b", "c"]);
    const cancelled = await UPLOADS.cancelFlow(client, { uniqueKey: "c" }, { partitionKey: "acme" });
    assert.equal(cancelled.flowStatus, "cancelled");
    await handlers.drain(client);
    assert.equal((await UPLOADS.retryFlow(client, { uniqueKey: "a" })).count, 1);
    for (const consumer of [undefined, "default"]) {
      const dead = [];
      for await (const job of UPLOADS.jobs(client, { status: "dead", consumer })) dead.push(job);
      assert.deepEqual([dead.length, dead[0].message], [1, "b"]);
      const status = consumer ? "dead" : "retrying";
      assert.equal((await UPLOADS.retryJobs(client, [dead[0].id], { status, consumer })).count, consumer ? 1 : 0);
    }
  },

  async a_schedule_creates_a_work_queue_and_has_the_options_of_its_queue() {
    const options = { partitionKey: (build) => build.number, priority: "high", delayMs: "1h", keepOutcomeMs: 0 };
    const queue = new Queue("apps", Build, options);
    await assert.rejects(queue.putSchedule(client, "nightly", { number: "x" }, { cron: "@daily" }), /does not fit/);
    await assert.rejects(UPLOADS.putSchedule(client, "nightly", "a", { cron: "@daily" }), /unique key/);
    const made = await queue.putSchedule(client, "nightly", { number: 17 }, { everyMs: "1d", timeoutMs: "1m" });
    assert.deepEqual([made.priority, made.partitionKey, made.message], ["high", "17", { number: 17, branch: "main" }]);
    assert.equal((await client.topic("apps")).workQueue, true);
    await queue.runSchedule(client, "nightly");
    handlers.on(queue, () => {});
    assert.equal(await handlers.drain(client), 1);
  },

  async a_scheduled_job_keeps_its_result() {
    const queue = new Queue("apps", Build, Build);
    await queue.putSchedule(client, "nightly", { number: 17 }, { cron: "@daily" });
    const { lastRun } = await queue.runSchedule(client, "nightly");
    handlers.on(queue, (job) => job.message);
    await handlers.drain(client);
    assert.equal((await queue.wait(client, lastRun.id)).result.number, 17);
  },

  async a_schedule_skips_its_runs_while_a_step_of_the_last_one_waits() {
    const [queue, steps] = [new Queue("apps", { ifWaiting: "replace", replaceWithinMs: "1m" }), new Queue("apps.steps")];
    handlers.on(queue, (job) => steps.forward(job, ["step"]));
    const made = await queue.putSchedule(client, "often", "a", { everyMs: "1s", skipIfUnsettled: true });
    assert.equal(made.keepOutcomeMs, null);
    await until(async () => await handlers.drain(client));
    const { skipped } = (await client.schedule("apps", "often")).runs;
    await until(async () => (await client.schedule("apps", "often")).runs.skipped > skipped);
    assert.equal(await handlers.drain(client), 0);
  },

  async subscribers_of_a_log_get_the_kinds_that_the_publisher_has_put_into_a_header() {
    const Event = z.object({ kind: z.string() });
    const orders = new Queue("orders", Event, { log: true, headers: (event) => ({ type: event.kind }) });
    const [billed, mailed] = [[], []];
    handlers.on(orders, (job) => void billed.push(job.headers), { consumer: "billing", only: { type: ["paid"] } });
    const mail = (jobs) => void mailed.push(...jobs.map((job) => job.message.kind));
    handlers.on(orders, mail, { consumer: "mail", batch: 2, only: { shop: "a" } });
    assert.throws(() => handlers.on(orders, () => {}, { consumer: "mail" }), /has a handler already/);
    assert.equal(await handlers.drain(client), 0);
    assert.equal((await client.topic("orders")).workQueue ?? false, false);
    await client.publishBatch("orders", [{ message: "of an unknown kind" }, { message: "and another" }]);
    await orders.publishBatch(client, [{ kind: "placed" }, { kind: "paid" }], { headers: { shop: "a" } });
    assert.equal(await handlers.drain(client), 3);
    assert.deepEqual([billed, mailed, lines], [[{ type: "paid", shop: "a" }], ["placed", "paid"], []]);
  },

  async each_write_of_a_log_asks_for_one_and_its_workers_refuse_a_work_queue() {
    const log = (name) => new Queue(name, { log: true });
    await log("published").publish(client, 1);
    await log("scheduled").putSchedule(client, "hourly", 1, { everyMs: "1h" });
    await log("limited").limitKey(client, "acme", { rate: "1/s" });
    for (const name of ["published", "scheduled", "limited"]) assert.ok(!(await client.topic(name)).workQueue, name);
    assert.equal(JSON.parse(log("orders").outboxRow(1).body).workQueue, false);
    assert.throws(() => new Queue("orders", { log: "yes" }), TypeError);
    await new Queue("jobs").publish(client, 1);
    handlers.on(log("jobs"), () => {});
    await assert.rejects(handlers.drain(client), { code: "precondition_failed" });
  },

  async a_named_subscriber_creates_no_work_queue_and_a_pull_without_a_name_leaves_its_messages() {
    handlers.on(new Queue("orders"), () => {}, { consumer: "billing" });
    await handlers.drain(client);
    await assert.rejects(client.topic("orders"), { code: "topic_not_found" });
    await client.publish("orders", 1);
    assert.equal(await handlers.drain(client), 1);
    await assert.rejects(client.pull("orders"), /name one of billing /);
    assert.equal((await client.pull("orders", "mail")).length, 1);
  },

  async a_mistaken_filter_is_refused() {
    for (const only of [{}, null, ["paid"], "paid", { "": "paid" }, { type: [] }, { type: [1] }, { type: undefined }]) {
      assert.throws(() => client.worker("orders", "billing", () => {}, { only }), /TypeError: .*only/);
    }
  },

  async a_new_queue_can_be_paused_before_its_first_worker() {
    handlers.on(BUILDS, () => new Date(0));
    await BUILDS.publish(client, { number: 17 });
    assert.equal((await client.pause("apps")).paused, true);
    assert.equal(await handlers.drain(client), 0);
    await client.resume("apps");
    assert.equal((await client.pause("apps", "default", { forMs: "1h", reason: "upkeep" })).pause.reason, "upkeep");
    await client.resume("apps", "default");
    assert.equal(await handlers.drain(client), 1);
  },

  async many_workers_share_one_listener() {
    for (let at = 0; at < 12; at++) handlers.on(new Queue(`apps${at}`), () => {});
    const running = handlers.run(client, { signals: ["SIGTERM"] });
    assert.equal(process.listenerCount("SIGTERM"), 1);
    process.kill(process.pid, "SIGTERM");
    await running;
    assert.equal(process.listenerCount("SIGTERM"), 0);
  },

  async a_worker_that_fails_stops_the_others() {
    for (const consumer of ["a", "b"]) await client.putConsumer("apps", consumer);
    handlers.on(new Queue("others"), () => {});
    handlers.on(BUILDS, () => 0);
    await assert.rejects(handlers.run(client), { code: "bad_request" });
  },
};

await cases[name]();
