// The pipeline's TypeScript worker. plans.py describes its messages, and workers.py its reports.

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const { Client, RejectMessage } = await import(process.argv[2]);
const { urls, token, timeoutMs, topic, consumer, concurrency } = JSON.parse(process.env.PIPELINE);

function report(event, fields = {}) {
  writeSync(Number(process.env.PIPELINE_REPORTS), `${JSON.stringify({ event, ...fields })}\n`);
}

async function handle(job) {
  const { job: name, action, workMs, hangs, to, steps, delayMs, padding } = job.message;
  report("run begins", { job: name, deliveryCount: job.deliveryCount, id: job.jobId });
  if (action === "poison" || (hangs && job.deliveryCount === 1)) {
    report("hangs");
    await new Promise(() => {});
  }
  await sleep(workMs);
  try {
    if (action === "raise") throw new Error("this job is meant to fail");
    if (action === "reject") throw new RejectMessage("this job is meant to fail");
    if (action !== "forward") return name;
    job.forward(
      to,
      steps.map((step) => ({ message: { ...step, padding }, delayMs: delayMs || undefined })),
    );
  } finally {
    report("run ends", { job: name });
  }
}

const worker = new Client(urls, { token, timeoutMs }).worker(topic, consumer, handle, { concurrency });
report("ready");
await worker.run();
