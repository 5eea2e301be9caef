// The cases of TypeScript's batch handlers. The arguments are a node's URL, and the name of a case and of its topic.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { runInNewContext } from "node:vm";
import { Client, Handlers, Queue, RejectMessage } from "falconq-cluster";
import { z } from "zod";

const [url, name] = process.argv.slice(2);
const client = new Client(url);
const topic = name.slice(0, 50);
const lines = [];
const logger = { warn: (text) => lines.push(text), error: (text) => lines.push(text) };
const handlers = new Handlers({ logger });
const WORDS = new Queue(topic, z.string(), z.number(), { partitionKey: (word) => word[0] });
const messagesOf = (jobs) => jobs.map((job) => job.message);
const failedCount = async () => (await client.consumer(topic)).failed;

async function until(condition) {
  while (!(await condition())) await setTimeout(10);
}

async function whileRunning(act) {
  const ending = new AbortController();
  const running = handlers.run(client, { signal: ending.signal });
  await act();
  ending.abort();
  await running;
}

/** Runs eight jobs, of which one fails its whole batch. `sizes` are the largest batches of the first tries. */
async function killsOnlyTheBadJob(settings, ofConsumer, sizes, { calls = [], client: own = client } = {}) {
  await client.putTopic(topic, { workQueue: true, retry: { minMs: 1, maxMs: 1 }, ...settings });
  await client.putConsumer(topic, ofConsumer);
  await WORDS.publishBatch(client, ["a0", "a1", "a2", "a bad one", "a4", "a5", "a6", "a7"]);
  const handle = (jobs) => {
    calls.push(jobs);
    if (messagesOf(jobs).includes("a bad one")) throw new Error("the API has refused the batch");
    return jobs.map(() => 0);
  };
  handlers.on(WORDS, handle, { batch: 8 });
  let succeededCount = 0;
  const dead = () => Array.fromAsync(client.deadLetters(topic), (letter) => letter.message);
  await until(async () => {
    succeededCount += await handlers.drain(own);
    return succeededCount + (await dead()).length === 8;
  });
  assert.deepEqual(await dead(), ["a bad one"]);
  for (const call of calls) {
    const tryCount = Math.max(...call.map((job) => job.deliveryCount));
    assert.ok(call.length <= (sizes[tryCount - 1] ?? 1), `try ${tryCount} had ${call.length} jobs`);
  }
  assert.equal(calls[0].length, 8);
}

/** Drains 600 words with these first letters, four calls at a time, and returns the most jobs that a pull requested. */
async function largestPull(letters, ofConsumer) {
  await client.putTopic(topic, { workQueue: true, fairness: "key" });
  await client.putConsumer(topic, ofConsumer);
  await WORDS.publishBatch(client, Array.from({ length: 600 }, (_, index) => letters[index % letters.length]));
  const counts = [];
  const counting = (address, init) => {
    if (address.endsWith("/pull")) counts.push(JSON.parse(init.body).max);
    return fetch(address, init);
  };
  const handle = (jobs) => {
    assert.ok(jobs.length <= 8);
    return jobs.map(() => 0);
  };
  handlers.on(WORDS, handle, { batch: 8, concurrency: 4, leaseAhead: false });
  assert.equal(await handlers.drain(new Client(url, { fetch: counting })), 600);
  return Math.max(...counts);
}

const cases = {
  async a_pull_serves_all_free_calls_behind_full_batches() {
    assert.equal(await largestPull("a", {}), 32);
  },

  async short_batches_are_pulled_one_at_a_time() {
    assert.equal(await largestPull("abc", {}), 8);
  },

  async batches_under_a_rate_are_pulled_one_at_a_time() {
    assert.equal(await largestPull("a", { rate: { messages: 100_000, perMs: 1000 } }), 8);
  },

  async each_job_succeeds_or_fails_alone() {
    const outcomes = {
      a: () => 1,
      an: async () => 2,
      and: () => new RejectMessage("no such word"),
      ant: () => Promise.reject("not an error"),
      any: () => new Error("try again"),
    };
    const seen = [];
    const handle = (jobs) => {
      jobs.reverse();
      seen.push(messagesOf(jobs));
      return jobs.map((job) => outcomes[job.message]());
    };
    handlers.on(WORDS, handle, { batch: 64 });
    await client.publish(topic, 7, { partitionKey: "a" });
    const ids = (await WORDS.publishBatch(client, Object.keys(outcomes))).map(({ id }) => id);
    assert.equal(await handlers.drain(client), 2);
    assert.deepEqual(seen, [Object.keys(outcomes).reverse()]);
    assert.deepEqual([(await WORDS.wait(client, ids[0])).result, (await WORDS.wait(client, ids[1])).result], [1, 2]);
    assert.equal((await client.job(topic, ids[2])).status, "dead");
    assert.equal(await failedCount(), 4);
    assert.match(lines.join(), /does not fit its schema/);
  },

  async all_settled_gives_each_job_its_own_outcome() {
    const send = async ({ message }) => (message === "a1" ? 1 : Promise.reject(message === "a2" ? new Error("down") : "no"));
    const handle = (jobs) => Promise.allSettled(jobs.map(send));
    for (const queue of [WORDS, new Queue(`${topic}.plain`, { keepOutcomeMs: "1h" })]) {
      const own = new Handlers({ logger });
      own.on(queue, handle, { batch: 64 });
      const [{ id }] = await queue.publishBatch(client, ["a1", "a2", "a3"]);
      assert.equal(await own.drain(client), 1);
      assert.deepEqual([(await queue.wait(client, id)).result, (await client.consumer(queue.name)).failed], [1, 2]);
    }
  },

  async single_jobs_and_items_are_judged_alike() {
    const fail = () => Promise.reject(new Error("down"));
    const failures = {
      realm: () => runInNewContext("new Error('down')"),
      exception: () => new DOMException("down"),
      errorClass: () => RejectMessage,
      generator: function* () {},
      asyncGenerator: async function* () {},
      iterator: () => [1].values().map(fail),
      promises: () => [1, setTimeout(20).then(fail)],
      nested: () => [[new Error("down")]],
      settled: () => Promise.allSettled([1, Promise.reject("no")]),
      settledError: () => Promise.allSettled([new Error("down")]),
      rejection: async () => (await Promise.allSettled([fail()]))[0],
    };
    const results = {
      awaited: [() => [1, setTimeout(20, 2)], [1, 2]],
      fulfilled: [() => Promise.allSettled([1]), [{ status: "fulfilled", value: 1 }]],
      verdict: [() => ({ status: "rejected", reason: "late", id: 1 }), { status: "rejected", reason: "late", id: 1 }],
      no: [() => false, false],
    };
    const handle = ({ message }) => (failures[message] ?? results[message][0])();
    const names = [...Object.keys(failures), ...Object.keys(results)];
    for (const batch of [undefined, 64]) {
      const [queue, own] = [new Queue(`${topic}.${batch}`, { keepOutcomeMs: "1h" }), new Handlers({ logger })];
      await client.putTopic(queue.name, { maxDeliveries: 1 });
      own.on(queue, batch ? (jobs) => jobs.map(handle) : handle, batch && { batch });
      const published = await queue.publishBatch(client, names);
      await own.drain(client);
      for (const [index, name] of names.entries()) {
        const job = await queue.job(client, published[index].id);
        if (name in failures) assert.equal(job.status, "dead", name);
        else assert.deepEqual([job.status, job.result], ["acked", results[name][1]], name);
      }
    }
  },

  async a_single_job_may_have_a_verdict_that_looks_like_a_rejection() {
    const LOANS = new Queue(topic, { keepOutcomeMs: "1h" });
    handlers.on(LOANS, () => ({ status: "rejected", reason: "no funds" }));
    const { id } = await LOANS.publish(client, 1);
    assert.equal(await handlers.drain(client), 1);
    assert.equal((await LOANS.wait(client, id)).result.reason, "no funds");
  },

  async a_cancelled_job_succeeds_only_if_its_handler_never_looked() {
    const cancel = async (job) => {
      await client.cancelJobs(topic, [job.id]);
      job.setProgress(1); // The response to this tells the worker.
      await until(async () => (await client.job(topic, job.id)).progress === 1);
      job.setProgress(2);
      await until(async () => (await client.job(topic, job.id)).progress === 2);
    };
    const uses = {
      looks: (job) => job.signal.aborted,
      passes: (job) => setTimeout(60_000, 0, { signal: { ...job }.signal }).catch(() => 0),
      joins: (job) => AbortSignal.any([job.signal]).aborted,
      blind: () => 1,
      logs: (job) => JSON.stringify(job),
    };
    handlers.on(WORDS, async (job) => (await cancel(job), await uses[job.message](job), 0));
    const published = await WORDS.publishBatch(client, Object.keys(uses));
    assert.equal(await handlers.drain(client), 2);
    const jobs = await Promise.all(published.map(({ id }) => client.job(topic, id)));
    assert.deepEqual(jobs.map(({ status }) => status), ["cancelled", "cancelled", "cancelled", "acked", "acked"]);
  },

  async after_a_cancellation_only_an_array_finishes_the_others() {
    for (const [returned, expected] of [[[0, 0], ["a1,a2"]], [undefined, ["a1,a2", "a2"]]]) {
      const seen = [];
      const [{ id }] = await WORDS.publishBatch(client, ["a1", "a2"]);
      const handle = async (jobs) => {
        seen.push(messagesOf(jobs).join());
        if (jobs.length === 1) return [1];
        await client.cancelJobs(topic, [id]);
        await until(() => jobs[0].signal.aborted);
        return returned;
      };
      const own = new Handlers({ logger });
      own.on(WORDS, handle, { batch: 64, leaseMs: 2000 });
      assert.equal(await own.drain(client), 1);
      assert.deepEqual([seen, (await client.job(topic, id)).status, await failedCount()], [expected, "cancelled", 0]);
    }
  },

  async the_default_log_escapes_what_an_error_quotes() {
    console.error = (...values) => lines.push(...values);
    await client.publish(topic, "\x1b[2J\nforged");
    await client.worker(topic, (job) => Promise.reject(new Error(job.message))).drain();
    assert.match(lines.join("\n"), /\\u001b\[2J\n +forged\n +at /);
    assert.doesNotMatch(lines.join("\n"), /\x1b|^forged/m);
  },

  async a_throw_or_a_wrong_array_fails_all_jobs_and_is_logged_once() {
    const outcomes = { a: () => [1], b: () => 2, c: () => assert.fail("the API is down") };
    handlers.on(WORDS, (jobs) => outcomes[jobs[0].partitionKey](), { batch: 64 });
    await WORDS.publishBatch(client, ["a1", "a2", "b1", "b2", "c1", "c2"]);
    assert.equal(await handlers.drain(client), 0);
    assert.deepEqual([await failedCount(), lines.length], [6, 3]);
    assert.match(lines.sort().join(), /its array has 1.*must return nothing.*the API is down/);
  },

  async a_batch_halves_until_its_bad_job_dies_alone() {
    await killsOnlyTheBadJob({ maxDeliveries: 20 }, {}, [8, 4, 2, 1]);
  },

  async a_last_try_is_alone() {
    await killsOnlyTheBadJob({ maxDeliveries: 2 }, {}, [8, 1]);
  },

  async a_pull_that_the_node_has_halved_stays_one_call() {
    const [calls, pulls, plainFetch] = [[], [], fetch];
    const watching = async (address, request) => {
      const response = await plainFetch(address, request);
      const isPull = String(address).endsWith("/pull") && response.status === 200;
      const { deliveries = [] } = isPull ? await response.clone().json() : {};
      if (deliveries.length > 0) pulls.push(deliveries.length);
      return response;
    };
    const watched = new Client(url, { fetch: watching });
    await killsOnlyTheBadJob({ maxDeliveries: 4 }, { batchSize: 8 }, [8, 4, 2, 1], { calls, client: watched });
    assert.deepEqual(calls.map((call) => call.length).sort(), pulls.sort());
  },

  async keys_share_a_batch_only_on_request_and_concurrency_counts_calls() {
    await client.publishBatch(topic, ["a1", "b1", "a2", "c1"].map((message) => ({ message, partitionKey: message[0] })));
    for (const [mixKeys, expected] of [[false, ["a1,a2", "b1", "c1"]], [true, ["a1,b1,a2,c1"]]]) {
      const seen = [];
      let runningCount = 0;
      const handle = async (jobs) => {
        assert.equal(++runningCount, 1);
        seen.push(messagesOf(jobs).join());
        await setTimeout(80);
        runningCount--;
      };
      await client.putConsumer(topic, `${mixKeys}`);
      assert.equal(await client.worker(topic, `${mixKeys}`, handle, { batch: 8, mixKeys, concurrency: 1 }).drain(), 4);
      assert.deepEqual(seen, expected);
    }
  },

  async an_ordered_key_has_one_job_in_a_batch_and_stops_at_a_failure() {
    const seen = [];
    await WORDS.publishBatch(client, ["a0", "b0", "a1", "b1", "a2", "b2"]);
    await client.putConsumer(topic, { ordering: "key", messagesPerKey: 10 });
    const handle = (jobs) => {
      seen.push(messagesOf(jobs).sort().join());
      return jobs.map((job) => (job.message === "b1" ? new Error("not yet") : 0));
    };
    handlers.on(WORDS, handle, { batch: 64, mixKeys: true });
    assert.equal(await handlers.drain(client), 4);
    assert.deepEqual(seen, ["a0,b0", "a1,b1", "a2"]);
  },

  async a_job_that_waits_in_its_worker_for_its_key_has_its_own_duration() {
    const published = await WORDS.publishBatch(client, ["a0", "a1", "a2"]);
    await client.putConsumer(topic, { ordering: "key", messagesPerKey: 10 });
    handlers.on(WORDS, () => setTimeout(1000, 0));
    assert.equal(await handlers.drain(client), 3);
    const { durationMs } = await client.job(topic, published[2].id);
    assert.ok(durationMs >= 990 && durationMs < 2000, `it took ${durationMs} ms`);
  },

  async a_time_limit_fails_the_whole_batch_even_if_the_handler_then_returns() {
    const handle = (jobs) => new Promise((resolve) => jobs[0].signal.addEventListener("abort", () => resolve()));
    handlers.on(WORDS, handle, { batch: 64, timeLimitMs: 50, concurrency: 1 });
    await WORDS.publishBatch(client, ["a1", "a2", "a3"]);
    assert.equal(await handlers.drain(client), 0);
    assert.deepEqual([await failedCount(), lines.filter((line) => /time limit/.test(line)).length], [3, 1]);
  },

  async a_call_that_ends_for_a_cancelled_job_costs_the_others_no_try() {
    const seen = [];
    const [{ id }] = await WORDS.publishBatch(client, ["a1", "a2"]);
    const handle = async (jobs) => {
      seen.push(jobs.map((job) => [job.message, job.deliveryCount]).join());
      if (jobs.length === 1) return [1];
      await client.cancelJobs(topic, [id]);
      await setTimeout(60_000, undefined, { signal: jobs[0].signal });
    };
    handlers.on(WORDS, handle, { batch: 64, leaseMs: 2000 });
    assert.equal(await handlers.drain(client), 1);
    assert.deepEqual(seen, ["a1,1,a2,1", "a2,1"]);
  },

  async each_job_forwards_its_own_steps() {
    const STEPS = new Queue(`${topic}.steps`);
    const seen = [];
    handlers.on(new Queue(topic), (jobs) => jobs.forEach((job) => STEPS.forward(job, [job.message])), { batch: 8 });
    handlers.on(STEPS, (jobs) => void seen.push(...messagesOf(jobs)), { batch: 8 });
    await WORDS.publishBatch(client, ["a1", "a2", "a3"]);
    assert.equal(await handlers.drain(client), 6);
    assert.deepEqual(seen.sort(), ["a1", "a2", "a3"]);
  },

  async jobs_gather_unleased_while_the_worker_rests() {
    const seen = [];
    handlers.on(WORDS, (jobs) => (seen.push(messagesOf(jobs).join()), jobs.map(() => 0)), { batch: 64, fillMs: "4s" });
    await WORDS.publishBatch(client, ["a0", "b0"]);
    await whileRunning(async () => {
      await until(async () => seen.length === 2 && (await client.consumer(topic)).inFlight === 0);
      for (const word of ["a1", "a2", "a3"]) await WORDS.publish(client, word);
      assert.equal((await client.consumer(topic)).inFlight, 0);
      await until(() => seen.length === 3);
    });
    assert.deepEqual(seen, ["a0", "b0", "a1,a2,a3"]);
  },

  async a_backlog_is_never_held_up_by_a_rest() {
    let count = 0;
    const handle = (jobs) => jobs.map(() => count++);
    handlers.on(WORDS, handle, { batch: 64, fillMs: "1h" });
    await WORDS.publishBatch(client, ["b", ...Array(40).fill("a")]);
    await client.putConsumer(topic, { batchSize: 4 });
    await whileRunning(() => until(() => count === 41));
  },

  async quick_batches_are_leased_ahead_and_released() {
    const { promise: goOn, resolve } = Promise.withResolvers();
    let callCount = 0;
    const handle = async (jobs) => {
      if (++callCount > 500) await goOn;
      return jobs.map(() => 0);
    };
    handlers.on(WORDS, handle, { batch: 4, concurrency: 2 });
    await WORDS.publishBatch(client, Array(3000).fill("a"));
    const index = async () => Number((await client.publish("marks", 0)).index);
    const before = await index();
    const draining = handlers.drain(client);
    const running = () => Array.fromAsync(client.jobs(topic, { status: "running" }));
    await until(async () => callCount === 502 && (await running()).length === 8);
    const entryCount = (await index()) - before;
    resolve();
    assert.equal(await draining, 3000);
    assert.ok(entryCount < 250, "that many pulls would be needed for two calls each");
  },

  async wrong_options_are_refused() {
    const worker = (options) => () => client.worker(topic, () => {}, options);
    assert.throws(worker({ batch: 401 }), /batch must be a whole number from 1 to 400/);
    assert.throws(worker({ fillMs: 5 }), /give its size too/);
    assert.throws(worker({ batch: 2, mixKeys: "yes" }), /true or false/);
  },
};

await cases[name]();
