// With a client by @hey-api/openapi-ts: publish, receive, acknowledge, and meet two errors by their codes.
import assert from "node:assert/strict";
import { ack, createMessage, getTopic, pull, putTopic } from "./client";
import { client } from "./client/client.gen";

async function main(): Promise<void> {
  client.setConfig({ baseUrl: process.argv[2] });
  const path = { topic: "jobs" };
  assert.equal((await getTopic({ path })).error?.code, "topic_not_found");
  await putTopic({ path, body: { retention: { messages: 1 }, overflow: "reject" }, throwOnError: true });
  const headers = { "Idempotency-Key": "build-17" };
  await createMessage({ path, headers, body: { message: { build: 17 } }, throwOnError: true });
  assert.equal((await createMessage({ path, body: { message: 18 } })).error?.code, "topic_full");

  const consumer = { ...path, consumer: "builder" };
  const pulled = await pull({ path: consumer, body: { waitMs: 20_000 } });
  const [delivery] = pulled.data?.deliveries ?? [];
  assert.deepEqual(delivery.message, { build: 17 });
  assert.equal((await ack({ path: consumer, body: { ack: [delivery.lease!.id] } })).data?.ok, 1);
  console.log("done");
}

main();
