// The TypeScript worker, which does what handlers_app.py and ways.py do.

import { once } from "node:events";
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Handlers, NoResult, Queue } from "falconq-cluster";

const { FALCONQ_URL, KIND, TOPIC, WORK } = process.env;
const VERDICTS = { rejected: { status: "rejected", reason: "advertising" }, fulfilled: { status: "fulfilled", value: 1 } };
const { z } = await import(process.env.ZOD);
const verdict = z.union([
  z.object({ status: z.literal("rejected"), reason: z.string() }),
  z.object({ status: z.literal("fulfilled"), value: z.number() }),
]);
const JOBS = new Queue(TOPIC, z.string(), z.union([verdict, z.string()]).nullish());
const MAILS = new Queue(`${TOPIC}.mails`, { keepOutcomeMs: "1h" });
const COUNTS = new Queue(`${TOPIC}.counts`, z.string(), z.number());
const handlers = new Handlers({ stopTimeoutMs: 100, leaseMs: 3000, logger: console });

const record = (line) => appendFileSync(`${WORK}/log`, `${line}\n`);
const isFirstRun = (name) => readFileSync(`${WORK}/log`, "utf8").split("\n").filter((line) => line.startsWith(`${name} `)).length === 1;

async function waitForFile(name) {
  while (!existsSync(`${WORK}/${name}`)) await sleep(20);
}

async function handle(job) {
  const name = job.message;
  if (name === "flow") {
    await JOBS.forward(job, ["step"]);
    await JOBS.setFinalJob(job, "final");
  }
  if (name === "final") {
    try {
      await Array.fromAsync(job.stepResults());
    } catch (error) {
      if (error instanceof NoResult) return "no result";
      throw error;
    }
  }
  record(`${name} ${job.deliveryCount}`);
  if (name === "interrupted" && isFirstRun(name)) {
    await once(job.signal, "abort");
    job.signal.throwIfAborted();
  }
  const timeOut = () => sleep(60_000, undefined, { signal: AbortSignal.timeout(1) });
  if (name === "cancels") await timeOut();
  if (name === "recovers") await timeOut().catch(() => {});
  if (name === "exits_hard") process.exit(0);
  if (name === "error") return new Error("it has failed");
  return name === "unstorable" || name === "step" ? new Response("sent") : VERDICTS[name];
}

async function send(topic, jobs) {
  record(`${topic} runs ${jobs.length}`);
  for (const number of [1, 2]) {
    await waitForFile(`${topic}.${number}`);
    for (const job of jobs) job.setProgress(number);
  }
  await waitForFile(`${topic}.3`);
  for (const job of jobs) if (!job.signal.aborted) record(`${job.message} ${job.deliveryCount}`);
}

if (KIND.includes("batches")) {
  handlers.on(JOBS, (jobs) => jobs.map(handle), { batch: 3 });
  handlers.on(MAILS, (jobs) => send(MAILS.name, jobs), { batch: 3 });
  handlers.on(COUNTS, (jobs) => send(COUNTS.name, jobs).then(() => jobs.map(() => 1)), { batch: 3 });
} else {
  handlers.on(JOBS, handle);
}
await handlers.run(new Client(FALCONQ_URL), { signals: ["SIGTERM"] });
process.exit(0);
