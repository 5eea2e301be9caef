// The scenario's part of the TypeScript client: it publishes the jobs that it is given, or else it works.
import { Client, type Job, RejectMessage } from "falconq-cluster";

interface Build {
  number: number;
  fate: "good" | "fails once" | "hopeless";
}

function build({ message, deliveryCount }: Job<Build>): void {
  if (message.fate === "hopeless") throw new RejectMessage("no such branch");
  if (message.fate === "fails once" && deliveryCount === 1) throw new Error("it is the first time");
  console.log(message.number);
}

// @ts-expect-error The generated types reach a program that has installed the package.
const _: Job["deliveryCount"] = "1";

Math.random = () => 0; // The client begins at the first node, which is the leader.
const client = new Client(process.env.FALCONQ_URL!);
const [topic, jobs] = process.argv.slice(2);
if (jobs) {
  for (const job of JSON.parse(jobs) as Build[]) await client.publish(topic, job, { idempotencyKey: `job-${job.number}` });
} else {
  await client.worker(topic, "builder", build, { leaseMs: Number(process.env.LEASE_MS) }).run();
}
