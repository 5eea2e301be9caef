// The TypeScript worker of the scenarios: `node program.mjs ARGUMENT`. harness.py describes what it does.

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Cancelled, Client, Postpone, RejectMessage, RetryLater } from "falconq-cluster";

const { url, topic, consumer, mode, options, timeoutMs, token: fixedToken, tokenCalls, gate } = JSON.parse(process.argv[2]);
const POLL_MS = 20;
const tenants = new AsyncLocalStorage();
const tenant = () => tenants.getStore() ?? "nobody";

const revoked = Proxy.revocable({}, {});
revoked.revoke();
const circular = new AggregateError([], "\ud83d\0".repeat(100_000));
circular.cause = circular;
const ODDITIES = [undefined, "", Symbol("odd"), Object.create(null), revoked.proxy, circular];
const loop = [];
loop.push(loop);
const ODD_RESULTS = [loop, new Map(), NaN];

const report = (event, fields) => writeSync(1, `${JSON.stringify({ event, ...fields })}\n`);
const log = (level) => (text) => report("log", { level, text, tenant: tenant() });
const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

async function token() {
  const call = tokenCalls.shift();
  if (call === "raise") throw new TypeError("fetch failed");
  if (call === "hang") await new Promise(() => {});
  return "token";
}

function origin(depth, fail) {
  if (depth === 0) throw fail();
  origin(depth - 1, fail);
}

const results = { return: (value) => value, large: (count) => "x".repeat(count), odd: (number) => ODD_RESULTS[number] };
const GIVEN = { retry: new RetryLater(3_600_000), reject: new RejectMessage("it is hopeless"), error: new Error("it has failed") };
GIVEN.postpone = new Postpone("50ms");
GIVEN.pause = new Postpone("3600", { pause: "key", reason: "429" });
GIVEN.dated = new Postpone(new Date(Date.now() + 3_600_000).toUTCString(), { pause: "consumer" });
results.give = (kind) => GIVEN[kind];

const steps = {
  sleep: (ms) => sleep(ms),
  block(ms) {
    report("blocking");
    block(ms);
  },
  async wait(_, signal) {
    while (!existsSync(gate)) await sleep(POLL_MS, undefined, { signal });
  },
  async hang() {
    while (!existsSync(gate)) await sleep(POLL_MS);
  },
  freeze() {
    while (!existsSync(gate)) block(POLL_MS);
  },
  async heed(_, signal) {
    await once(signal, "abort");
    report("told", { isRequested: signal.reason instanceof Cancelled });
  },
  count(last, _, job) {
    structuredClone({ ...job, signal: undefined }); // A handler may post its job to another thread.
    for (let number = job.progress ?? 0; number < last; number++) job.setProgress(number + 1);
  },
  oversize(_, __, job) {
    for (const value of ["x".repeat(1024), new Map()]) {
      try {
        job.setProgress(value);
      } catch {
        report("refused");
      }
    }
  },
  forward: (to, _, job) => job.forward(to, [{ message: job.message.name }], { keepKey: true }),
  spawn([to, count, size], _, job) {
    const next = (_, number) => ({ message: { name: `${job.message.name}.${number}`, steps: [], padding: "x".repeat(size) } });
    job.forward(to, Array.from({ length: count }, next));
  },
  join(lists, _, job, last) {
    job.forward(topic, lists.map((steps, number) => ({ message: { name: `step ${number}`, steps } })));
    job.setFinalJob(topic, { message: { name: "final", steps: [[last ?? "gather"]] } }, { despiteFailures: last === "list" });
  },
  async gather(_, __, job) {
    const results = [];
    for await (const each of job.stepResults()) results.push(each?.slice(0, 4) ?? null);
    report("gathered", { results });
  },
  async list(_, __, job) {
    const steps = [];
    for await (const step of job.steps()) steps.push([step.itemIndex, step.status, step.failure ?? step.result]);
    report("listed", { steps });
  },
  publish: (to, _, job) => client.publish(to, job.message.name),
  cancelled() {
    throw new Cancelled();
  },
  tenant: (name) => tenants.enterWith(name),
  die: () => process.kill(process.pid, "SIGKILL"),
  raise(number) {
    throw ODDITIES[number];
  },
  fail: (depth) => origin(depth, () => new Error("it has failed")),
  reject: () => origin(0, () => new RejectMessage("it is hopeless")),
};

async function handle(job) {
  const { message, signal, jobId, progress = null } = job;
  report("started", { name: message.name, tenant: tenant(), jobId, progress });
  let result;
  for (const [step, argument, last] of message.steps) {
    if (step in results) result = results[step](argument);
    else await steps[step](argument, signal, job, last);
  }
  report("ended", { name: message.name });
  return result;
}

const logger = { info: log("info"), warn: log("warn"), error: log("error") };
const client = new Client(url, { timeoutMs, token: tokenCalls ? token : fixedToken });
const worker = client.worker(...(consumer ? [topic, consumer] : [topic]), handle, { ...options, logger });
process.stdin.once("data", async () => {
  await worker.stop();
  process.exit(0);
});
report("returned", { count: await worker[mode]({ signals: ["SIGINT", "SIGTERM"] }) });
process.exit(0);
