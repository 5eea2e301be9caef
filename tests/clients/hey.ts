// The scenario's part of a client by @hey-api/openapi-ts, with the programs of examples/typescript around it.
import { createMessage } from "./client";
import { Hopeless, work } from "./worker";

interface Job {
  number: number;
  fate: "good" | "fails once" | "hopeless";
}

async function publish(topic: string, jobs: Job[]): Promise<void> {
  for (const message of jobs) {
    const headers = { "Idempotency-Key": `job-${message.number}` };
    await createMessage({ path: { topic }, headers, body: { message }, throwOnError: true });
  }
}

function build(job: Job, deliveryCount: number): void {
  if (job.fate === "hopeless") throw new Hopeless("no such branch");
  if (job.fate === "fails once" && deliveryCount === 1) throw new Error("it is the first time");
  console.log(job.number);
}

const [topic, jobs] = process.argv.slice(2);
(jobs ? publish(topic, JSON.parse(jobs)) : work(topic, "builder", build)).catch((error: unknown) => {
  console.error(error);
  process.exit(1);
});
