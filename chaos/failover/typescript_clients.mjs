// The TypeScript users of users.py, which describes the protocol.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const { Client } = await import(process.argv[2]);
const users = new Map(JSON.parse(process.argv[3]).map((user) => [user.name, user]));
let isHurried = false;

function report(event, user, fields) {
  process.stdout.write(`${JSON.stringify({ event, user: user.name, t: `${process.hrtime.bigint()}`, ...fields })}\n`);
}

/** Returns a new client, whose random choice of a node falls on the first. */
function clientOf(user) {
  const { random } = Math;
  Math.random = () => 0;
  const client = new Client(user.urls);
  Math.random = random;
  return client;
}

async function publish(user, v) {
  const client = user.kind === "publisher" ? user.client : clientOf(user);
  const result = await client.publish(user.topic, v).then(
    ({ partitionID, offset }) => ({ partition: partitionID, offset }),
    (error) => ({ error: String(error) }),
  );
  report("published", user, result);
}

async function handle(user, job) {
  report("began", user, { job: job.message, deliveryCount: job.deliveryCount });
  if (user.work_ms && !isHurried) await sleep(user.work_ms);
  report("ended", user, { job: job.message });
}

// The first request loads Node's HTTP client, which takes so long on a busy machine that a user would leave its node.
await (await fetch(`${users.values().next().value.urls[0]}/livez`)).text();
for (const user of users.values()) {
  user.client = clientOf(user);
  if (user.kind.endsWith("worker")) {
    // If a worker fails, the unhandled rejection ends the process.
    user.client.worker(user.topic, "default", (job) => handle(user, job), { concurrency: user.concurrency }).run();
  }
}
for await (const line of createInterface({ input: process.stdin })) {
  const order = JSON.parse(line);
  if (order.hurry) isHurried = true;
  else publish(users.get(order.user), order.v);
}
process.exit(0);
