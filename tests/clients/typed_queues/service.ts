// A correct program, in which the compiler may find nothing. It is only checked, and never run.
import { type Client, Handlers, type Job, Question, Queue } from "falconq-cluster";
import { z } from "zod";

export interface Reindex {
  documentId: number;
}
export const Import = z.object({ rows: z.array(z.string()), day: z.coerce.date<string>().optional() });
export type Import = z.infer<typeof Import>;

export const WELCOME = new Queue("welcome", z.object({ userId: z.number() }), { partitionKey: (each) => each.userId });
export const REINDEX = new Queue<Reindex>("reindex", { uniqueKey: (each) => each.documentId, delayMs: "3s" });
export const THUMBNAILS = new Queue<{ photo: string }, string>("thumbnails", { keepOutcomeMs: "1h" });
export const FAILED = new Queue("failed", Import, z.string());
export const IMPORTS = new Queue("imports", Import, { keepOutcomeMs: "1d", onFailure: FAILED });
export const ROWS = new Queue<string>("rows");
export const SUMMARIES = new Queue("summaries", Import, z.array(z.number()));
export const VISITS = new Queue("visits", Import, { uniqueKey: (each) => each.day?.getTime() });
export const REVIEWS = new Question("reviews", Import, z.boolean(), z.string(), { timeoutMs: "3d" });
export const VOTES = new Question<string, number>("votes", { timeoutMs: "1h" });
export const handlers = new Handlers({ timeLimitMs: "30s" });

export const reindex = handlers.on(REINDEX, async (job) => console.log(job.message.documentId), { concurrency: 1 });
export const summarize = async (job: Job<Import>) => [job.message.rows.length];
handlers.on(SUMMARIES, summarize);
handlers.on(FAILED, (job) => `${job.cause?.firstJob.id}: ${job.cause?.failure}`);
handlers.on(THUMBNAILS, (job) => job.message.photo);
handlers.on(REVIEWS, async (job) => {
  VOTES.ask(job, job.message.rows.join(), { name: "second round" });
  return (await REVIEWS.answerOf(job)) ? "approved" : "rejected";
});
handlers.on(VOTES, async (job) => console.log(job.message.length, (await VOTES.answerOf(job))?.toFixed()));
handlers.on(IMPORTS, (job) => {
  console.log(job.message.day?.getFullYear());
  ROWS.forward(job, job.message.rows, { keepKey: true });
  SUMMARIES.setFinalJob(job, { rows: [], day: "2027-01-04" }, { despiteFailures: true });
});

export const LENGTHS = new Queue("lengths", z.string(), z.number());
export const audit = async (jobs: Job<Reindex>[]) => console.log(jobs.length);
handlers.on(LENGTHS, async (jobs) => jobs.map((job) => job.message.length || new Error("empty")), { batch: 64 });
new Handlers().on(LENGTHS, (jobs) => jobs.map(async (job) => job.message.length), { batch: 64, fillMs: "200ms" });
new Handlers().on(REINDEX, audit, { batch: 64, mixKeys: true, concurrency: 2 });
new Handlers().on(ROWS, (jobs) => jobs.map((job) => (job.message ? undefined : new Error("empty"))), { batch: 8 });
export const byName = (client: Client) => [
  client.worker<Reindex>("audits", (jobs) => console.log(jobs[0]?.message.documentId), { batch: 8 }),
  client.worker<Reindex>("audits", "c", (job) => job.message.documentId, { concurrency: 8 }),
];

export async function publish(client: Client): Promise<[string, number[] | undefined, string | undefined]> {
  const { id } = await THUMBNAILS.publish(client, { photo: "cat" }, { priority: "high", timeoutMs: "5s" });
  await WELCOME.publishBatch(client, [{ userId: 1 }], { atomic: true });
  console.log(WELCOME.outboxRow({ userId: 1 }, { delayMs: "1h" }).body);
  console.log((await IMPORTS.flowProgress(client, id)).ended);
  await REVIEWS.answer(client, true, { to: IMPORTS, flow: { uniqueKey: 7 }, partitionKey: "acme" });
  console.log((await IMPORTS.flowProgress(client, { uniqueKey: 7 }, { finalQueue: REVIEWS })).result?.length);
  for await (const flow of IMPORTS.flows(client, { status: "failed" })) console.log(flow.cause?.status === "dead");
  await handlers.run(client, { signals: ["SIGTERM"] });
  return [
    (await THUMBNAILS.wait(client, id)).result,
    (await IMPORTS.flowProgress(client, id, { finalQueue: SUMMARIES })).result,
    (await IMPORTS.flowProgress(client, id, { finalQueue: THUMBNAILS })).result,
  ];
}
