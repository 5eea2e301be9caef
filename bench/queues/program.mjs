// A publisher or worker in Node.js: `program.mjs falconq|bullmq ADDRESS`. `sides.py` describes its commands.

import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const [kind, address] = process.argv.slice(2);
const [JOB_BYTES, TIME_DIGITS, BATCH, CONCURRENCY] = [200, 20, 500, 10];
const now = () => Number(process.hrtime.bigint()) / 1e9;
const job = () =>
  String(process.hrtime.bigint()).padStart(TIME_DIGITS, "0") + randomBytes((JOB_BYTES - TIME_DIGITS) / 2).toString("hex");

const RESULTS = "results";

// Each library opens a queue, whose `work` starts a worker and returns what stops it.
const libraries = {
  async falconq() {
    const { Client, Handlers, Queue } = await import("falconq-cluster");
    const client = new Client(address);
    return async (name) => {
      const queue = new Queue(name, name === RESULTS ? { keepOutcomeMs: "1d" } : {});
      return {
        publish: (text) => queue.publish(client, { text }),
        publishBatch: (texts) => queue.publishBatch(client, texts.map((text) => ({ text }))),
        async call(text) {
          // Release 0.9.0 needs two calls.
          if (queue.publishAndWait) return (await queue.publishAndWait(client, { text })).result;
          return (await queue.wait(client, (await queue.publish(client, { text })).id)).result;
        },
        work(handle) {
          const handlers = new Handlers({ logger: { warn: console.warn, error: console.error } });
          handlers.on(queue, async ({ message }) => handle(message.text));
          const [worker] = handlers.workers(client);
          const running = worker.run();
          return () => Promise.all([worker.stop(), running]);
        },
      };
    };
  },
  async bullmq() {
    const { Queue, QueueEvents, Worker } = await import("bullmq");
    const { hostname: host, port } = new URL(address);
    const connection = { host, port: Number(port) };
    return async (name) => {
      const queue = new Queue(name, { connection, defaultJobOptions: { removeOnComplete: name !== RESULTS } });
      await queue.waitUntilReady();
      let events;
      return {
        publish: (text) => queue.add("job", { text }),
        publishBatch: (texts) => queue.addBulk(texts.map((text) => ({ name: "job", data: { text } }))),
        async call(text) {
          await (events ??= new QueueEvents(name, { connection })).waitUntilReady();
          return (await queue.add("job", { text })).waitUntilFinished(events);
        },
        work(handle) {
          const worker = new Worker(name, async ({ data }) => handle(data.text), { connection, concurrency: CONCURRENCY });
          return () => worker.close();
        },
      };
    };
  },
};

const open = await libraries[kind]();
const queues = {};
const queueOf = (name) => (queues[name] ??= open(name));
let delaysMs = [];
let wanted, hasAll, began, lastAt, stop;

function handle(text) {
  lastAt = now();
  delaysMs.push(1000 * lastAt - Number(text.slice(0, TIME_DIGITS)) / 1e6);
  if (delaysMs.length === wanted) hasAll?.();
}

const commands = {
  async publish(name, lanes, seconds) {
    const queue = await queueOf(name);
    const first = now();
    let count = 0;
    async function lane() {
      for (; now() < first + seconds; count++) await queue.publish(job());
    }
    await Promise.all(Array.from({ length: lanes }, lane));
    return { count, seconds: now() - first };
  },
  async pace(name, pausesS) {
    const queue = await queueOf(name);
    let due = now();
    for (const pauseS of pausesS) {
      due += pauseS;
      await sleep(Math.max(1000 * (due - now()), 0));
      await queue.publish(job());
    }
  },
  async call(name, pausesS) {
    const queue = await queueOf(name);
    const waitsMs = [];
    for (const pauseS of pausesS) {
      await sleep(1000 * pauseS);
      const first = now();
      if (!(await queue.call(job()))) throw new Error("The job has no result.");
      waitsMs.push(1000 * (now() - first));
    }
    return waitsMs;
  },
  async fill(name, count) {
    const queue = await queueOf(name);
    for (let first = 0; first < count; first += BATCH) {
      await queue.publishBatch(Array.from({ length: Math.min(BATCH, count - first) }, job));
    }
  },
  async start(name) {
    const queue = await queueOf(name);
    began = now();
    stop = queue.work(name === RESULTS ? (text) => text.length : handle);
  },
  async handled(count) {
    wanted = count;
    if (delaysMs.length < count) await new Promise((resolve) => (hasAll = resolve));
    const answer = { delaysMs, seconds: lastAt - began };
    delaysMs = [];
    return answer;
  },
  async stop() {
    await stop();
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...rest] = JSON.parse(line);
  console.log(JSON.stringify((await commands[name](...rest)) ?? null));
}
process.exit();
