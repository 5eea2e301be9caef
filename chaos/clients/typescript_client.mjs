// Publishes with the TypeScript client for meters.py, which describes the protocol.

import { createInterface } from "node:readline";

const [compiled, topic, ...urls] = process.argv.slice(2);
const { Client } = await import(compiled);

async function publish(client, value) {
  const start = process.hrtime.bigint();
  const result = await client.publish(topic, value).then(
    ({ partitionID, offset }) => ({ partition: partitionID, offset }),
    (error) => ({ error: String(error) }),
  );
  return { ...result, waited: Number(process.hrtime.bigint() - start) };
}

/** Returns a new client, whose random choice of a node falls on this one. */
function clientAt(first) {
  const { random } = Math;
  Math.random = () => (first + 0.5) / urls.length;
  const client = new Client(urls);
  Math.random = random;
  return client;
}

const lasting = new Client(urls);
for await (const line of createInterface({ input: process.stdin })) {
  const [own, ...values] = JSON.parse(line);
  const others = values.map((value, first) => publish(clientAt(first), value));
  console.log(JSON.stringify(await Promise.all([publish(lasting, own), ...others])));
}
