// A worker that calls the API at `API_URL`. Its argument is the size of its batches, if it has a batch handler.
import { Client, Handlers, Queue } from "falconq-cluster";
import { z } from "zod";

const { FALCONQ_URL, API_URL, QUEUE } = process.env;
const CHUNKS = new Queue(QUEUE, z.number());
const batch = Number(process.argv[2]);
const handlers = new Handlers();

async function embed(jobs) {
  const body = JSON.stringify(jobs.map((job) => [job.partitionKey, job.message]));
  const response = await fetch(API_URL, { method: "POST", body });
  if (!response.ok) throw new Error(`the API responded with status ${response.status}`);
}

if (batch) handlers.on(CHUNKS, embed, { batch });
else handlers.on(CHUNKS, (job) => embed([job]));
await handlers.run(new Client(FALCONQ_URL), { signals: ["SIGTERM"] });
