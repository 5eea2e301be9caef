// How the end of a handler ends its job. The arguments are a node's URL and the name of a case.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { type } from "arktype";
import { Client, Handlers, Queue } from "falconq-cluster";
import * as v from "valibot";
import { z } from "zod";

const [url, name] = process.argv.slice(2);
const client = new Client(url);
const logger = { warn() {}, error() {} };
const REJECTED = { status: "rejected", reason: "advertising" };
const FULFILLED = { status: "fulfilled", value: 120 };
const FAILED = Symbol("failed");

async function until(condition) {
  while (!(await condition())) await setTimeout(10);
}

/** Returns a queue whose failed jobs stay failed. Its jobs keep their outcomes, with or without a result schema. */
async function queueOf(resultSchema) {
  const queue = new Queue(randomUUID(), z.number(), ...(resultSchema ? [resultSchema] : []), { keepOutcomeMs: "1h" });
  await client.putTopic(queue.name, { workQueue: true, retry: { minMs: "1h", maxMs: "1h" } });
  return queue;
}

async function drain(queue, handler, options, signal) {
  const handlers = new Handlers({ logger });
  handlers.on(queue, handler, options);
  return await handlers.drain(client, { signal });
}

const publish = async (queue, count) => (await queue.publishBatch(client, [...Array(count).keys()])).map(({ id }) => id);
const jobsOf = (queue, ids) => Promise.all(ids.map((id) => client.job(queue.name, id)));
const statusesOf = async (queue, ids) => (await jobsOf(queue, ids)).map(({ status }) => status);

/** Returns what is stored for each job, or `FAILED`. With a count, the handler gets a batch of that size. */
async function outcomes(resultSchema, handler, count) {
  const queue = await queueOf(resultSchema);
  const ids = await publish(queue, count ?? 1);
  await drain(queue, handler, count && { batch: count });
  return (await jobsOf(queue, ids)).map((job) => (job.status === "acked" ? job.result : FAILED));
}

/** Cancels running jobs, and returns once their worker knows that. The response to a progress tells it. */
async function cancel(queue, jobs) {
  await client.cancelJobs(queue.name, jobs.map(({ id }) => id));
  for (const progress of [1, 2]) {
    for (const job of jobs) job.setProgress(progress);
    await until(async () => (await client.job(queue.name, jobs[0].id)).progress === progress);
  }
}

/** Runs a program with this worker in a process of its own, and returns what it has printed. */
function inProcess(queue, source) {
  const start = `import { Client } from "falconq-cluster"; const client = new Client("${url}"); const topic = "${queue.name}";`;
  const ended = spawnSync(process.execPath, ["--input-type=module", "-e", start + source], { encoding: "utf8" });
  return { code: ended.status, printed: ended.stdout, logged: ended.stderr };
}

const cases = {
  async a_verdict_that_the_schema_declares_is_a_result() {
    const schemas = [
      z.object({ status: z.enum(["fulfilled", "rejected"]), reason: z.string().optional(), value: z.number().optional() }),
      z.union([z.object({ status: z.literal("rejected"), reason: z.string() }), z.object({ status: z.string(), value: z.number() })]),
      z.strictObject({ status: z.string(), reason: z.string().optional(), value: z.number().optional() }).refine(async () => true),
      v.object({ status: v.string(), reason: v.optional(v.string()), value: v.optional(v.number()) }),
      type({ status: "string", "reason?": "string", "value?": "number" }),
    ];
    for (const schema of schemas) {
      assert.deepEqual(await outcomes(schema, () => REJECTED), [REJECTED]);
      assert.deepEqual(await outcomes(schema, () => [REJECTED, FULFILLED], 2), [REJECTED, FULFILLED]);
      assert.deepEqual(await outcomes(schema, () => [Promise.resolve(REJECTED), new Error("down")], 2), [REJECTED, FAILED]);
      const settled = () => Promise.allSettled([REJECTED, FULFILLED, Promise.reject("down"), Promise.reject(new Error("down"))]);
      assert.deepEqual(await outcomes(schema, settled, 4), [REJECTED, FULFILLED, FAILED, FAILED]);
    }
  },

  async a_rejection_with_a_text_fails_its_job_although_it_looks_like_a_declared_verdict() {
    const Verdict = z.object({ status: z.string(), reason: z.string().optional() });
    const down = () => Promise.reject("SMTP is down");
    assert.deepEqual(await outcomes(z.array(Verdict), () => Promise.allSettled([down()])), [FAILED]);
    assert.deepEqual(await outcomes(Verdict, () => Promise.allSettled([down(), down()]), 2), [FAILED, FAILED]);
    assert.deepEqual(await outcomes(Verdict, () => [REJECTED, REJECTED], 2), [REJECTED, REJECTED]);
  },

  async an_array_of_declared_verdicts_is_a_result() {
    const Verdicts = z.array(z.object({ status: z.string(), reason: z.string().optional(), value: z.number().optional() }));
    const both = [REJECTED, FULFILLED];
    assert.deepEqual(await outcomes(Verdicts, () => both), [both]);
    assert.deepEqual(await outcomes(Verdicts, () => both.map(async (each) => each)), [both]);
    assert.deepEqual(await outcomes(z.array(Verdicts), () => [both]), [[both]]);
    assert.deepEqual(await outcomes(Verdicts, () => [both, [REJECTED]], 2), [both, [REJECTED]]);
    assert.deepEqual(await outcomes(Verdicts, () => [REJECTED, Promise.reject("down")]), [FAILED]);
    assert.deepEqual(await outcomes(Verdicts, () => Promise.allSettled([Promise.reject(new Error("down"))])), [FAILED]);
  },

  async a_schema_that_only_happens_to_accept_the_wrappers_of_all_settled_changes_nothing() {
    const result = { status: "sent" };
    const schemas = [
      z.unknown(),
      z.json(),
      z.record(z.string(), z.unknown()),
      z.object({ status: z.string().optional() }),
      z.object({ status: z.string() }).optional(),
      z.looseObject({ status: z.string() }),
      z.object({ status: z.string() }).catch(result),
      v.looseObject({ status: v.string() }),
    ];
    for (const schema of [...schemas, type({ status: "string" })]) {
      assert.deepEqual(await outcomes(schema, () => Promise.allSettled([result, result]), 2), [result, result]);
      assert.deepEqual(await outcomes(schema, () => Promise.allSettled([Promise.reject("down"), Promise.reject()]), 2), [FAILED, FAILED]);
    }
    for (const schema of [z.unknown(), z.json(), z.array(z.object({ status: z.string() }))]) {
      assert.deepEqual(await outcomes(schema, () => Promise.allSettled([1, Promise.reject("down")])), [FAILED]);
    }
    const Reading = z.object({ status: z.string(), value: z.unknown() });
    assert.deepEqual(await outcomes(Reading, () => Promise.allSettled([FULFILLED]), 1), [FULFILLED]);
  },

  async a_value_that_cannot_be_stored_is_a_success_without_a_result() {
    const circle = [];
    circle.push(circle);
    const values = [new Response("sent"), circle, Symbol(), () => {}, NaN, "x".repeat(2_000_000)];
    for (const schema of [undefined, z.string()]) {
      for (const batch of [undefined, 8]) {
        const queue = await queueOf(schema);
        const ids = await publish(queue, values.length);
        assert.equal(await drain(queue, batch ? () => values : (job) => values[job.message], batch && { batch }), values.length);
        for (const job of await jobsOf(queue, ids)) assert.deepEqual([job.status, job.hasResult], ["acked", false]);
      }
    }
  },

  async a_stop_releases_only_the_jobs_that_it_has_interrupted() {
    for (const batch of [undefined, 1]) {
      const queue = await queueOf();
      const ids = await publish(queue, 3);
      const stopping = new AbortController();
      const stopped = once(stopping.signal, "abort");
      let startedCount = 0;
      const handle = async (given) => {
        const [{ message, signal }] = [given].flat();
        if (++startedCount === 3) stopping.abort();
        await stopped;
        const signals = [AbortSignal.abort(), AbortSignal.timeout(1), signal];
        await setTimeout(60_000, undefined, { signal: signals[message] });
      };
      await drain(queue, handle, { batch, stopTimeoutMs: 1000 }, stopping.signal);
      assert.deepEqual(await statusesOf(queue, ids), ["retrying", "retrying", "waiting"]);
    }
  },

  async cancelling_one_job_repeats_no_other_of_a_batch_without_results() {
    const handlers = {
      skips: (jobs, send) => jobs.filter((job) => !job.signal.aborted).forEach(send),
      returns_early: (jobs, send) => void jobs.every((job) => !job.signal.aborted && send(job)),
      copies: (jobs, send) => jobs.map((job) => ({ ...job })).forEach(send),
      async passes(jobs, send) {
        for (const job of jobs) send(await setTimeout(1, job, { signal: job.signal }));
      },
    };
    const run = async ([label, handle]) => {
      const [queue, sent] = [await queueOf(), []];
      const ids = await publish(queue, 3);
      const handleAfterCancelling = async (jobs) => {
        if (jobs.length === 3) await cancel(queue, [jobs[1]]);
        await handle(jobs, (job) => sent.push(job.message));
      };
      await drain(queue, handleAfterCancelling, { batch: 3 });
      assert.deepEqual([label, sent, await statusesOf(queue, ids)], [label, [0, 1, 2], ["acked", "acked", "acked"]]);
    };
    await Promise.all(Object.entries(handlers).map(run));
  },

  async a_batch_without_results_is_told_once_all_its_jobs_are_cancelled() {
    const queue = await queueOf();
    const ids = await publish(queue, 2);
    const seen = [];
    const handle = async (jobs) => {
      for (const job of jobs) {
        await cancel(queue, [job]);
        seen.push(jobs.map(({ signal }) => signal.reason?.name));
      }
    };
    await drain(queue, handle, { batch: 2 });
    assert.deepEqual(seen, [[undefined, undefined], ["Cancelled", "Cancelled"]]);
    assert.deepEqual(await statusesOf(queue, ids), ["cancelled", "cancelled"]);
  },

  async an_abort_of_its_own_fails_a_batch_that_was_told_of_no_cancellation() {
    const queue = await queueOf();
    const ids = await publish(queue, 2);
    let callCount = 0;
    const handle = async (jobs) => {
      if (++callCount === 1) await cancel(queue, [jobs[0]]);
      AbortSignal.abort().throwIfAborted();
    };
    await drain(queue, handle, { batch: 2 });
    assert.deepEqual([callCount, await statusesOf(queue, ids)], [1, ["cancelled", "retrying"]]);
  },

  async a_batch_with_results_is_told_for_each_job_and_repeats_none() {
    const queue = await queueOf(z.boolean());
    const ids = await publish(queue, 2);
    const seen = [];
    const handle = async (jobs) => {
      await cancel(queue, [jobs[0]]);
      seen.push(jobs.map((job) => ({ ...job }).signal.aborted));
      return [true, true];
    };
    await drain(queue, handle, { batch: 2 });
    assert.deepEqual([seen, await statusesOf(queue, ids)], [[[true, false]], ["cancelled", "acked"]]);
  },

  async a_batch_that_returns_early_for_one_lost_lease_loses_no_other_job() {
    for (const schema of [undefined, z.void()]) {
      const [queue, sent] = [await queueOf(schema), []];
      await publish(queue, 2);
      let isLost = false;
      const handlers = new Handlers({ logger: { ...logger, warn: (text) => (isLost ||= text.includes("lost their leases")) } });
      const handle = async (jobs) => {
        if (jobs.length === 2) await client.settle(queue.name, { ack: [jobs[0].lease.id] });
        await until(() => isLost);
        for (const job of jobs) {
          if (job.signal.aborted) return;
          sent.push(job.message);
        }
      };
      handlers.on(queue, handle, { batch: 2, leaseMs: 4000 });
      await handlers.drain(client);
      assert.deepEqual(sent.filter((message) => message === 1), [1]);
    }
  },

  async a_handler_that_exits_with_zero_makes_a_dead_letter_at_once() {
    for (const batch of [undefined, 2]) {
      const queue = await queueOf();
      const ids = await publish(queue, batch ?? 1);
      const command = `async () => { await null; console.log("sent"); process.exit(0); }`;
      const { code, printed, logged } = inProcess(queue, `await client.worker(topic, async () => { await (${command})(); }, { batch: ${batch} }).run();`);
      assert.deepEqual([code, printed, await statusesOf(queue, ids)], [0, "sent\n", ids.map(() => "dead")]);
      for (const { reason } of await Array.fromAsync(client.deadLetters(queue.name))) assert.match(reason, /process\.exit.*child process/);
      assert.match(logged, /process\.exit/);
    }
  },

  async an_exit_is_blamed_only_on_the_handler_that_has_called_it() {
    const queue = await queueOf();
    const ids = await publish(queue, 2);
    const handlers = `[() => new Promise(() => {}), async () => { await new Promise(setImmediate); process.exit(); }]`;
    inProcess(queue, `await client.worker(topic, (job) => ${handlers}[job.message]()).run();`);
    assert.deepEqual(await statusesOf(queue, ids), ["running", "dead"]);
    const others = [
      `() => process.exit(1)`,
      `() => new Promise(() => { process.on("SIGUSR2", () => process.exit(0)); process.kill(process.pid, "SIGUSR2"); })`,
    ];
    for (const handler of others) {
      const other = await queueOf();
      const published = await publish(other, 1);
      inProcess(other, `await client.worker(topic, ${handler}).run();`);
      assert.deepEqual(await statusesOf(other, published), ["running"]);
    }
  },

  async a_timer_whose_time_has_passed_causes_no_warning() {
    const queue = await queueOf();
    await publish(queue, 50);
    // With a clock that leaps at each reading, every deadline is over before its timer is set.
    const leaping = `let leapMs = 0; const now = performance.now.bind(performance); performance.now = () => now() + (leapMs += 5);`;
    const program = `${leaping} const { Client } = await import("falconq-cluster"); const client = new Client("${url}");
      await client.topic("${queue.name}", { timeoutMs: 12 }).catch(() => {});
      await client.worker("${queue.name}", () => {}).drain();`;
    const { status, stderr } = spawnSync(process.execPath, ["--input-type=module", "-e", program], { encoding: "utf8" });
    assert.equal(status, 0, stderr);
    assert.doesNotMatch(stderr, /TimeoutNegativeWarning/);
  },
};

await cases[name]();
