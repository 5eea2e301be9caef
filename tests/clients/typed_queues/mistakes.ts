// Each line that ends with a comment has a mistake, which the compiler must report.
import { type Client, type Job, Queue } from "falconq-cluster";
import * as s from "./service.js";

export async function mistakes(client: Client, job: Job<s.Import>, other: s.Reindex) {
  await s.WELCOM.publish(client, { userId: 1 }); // A mistyped name.
  await s.WELCOME.publish(client, other); // Another queue's message.
  await s.WELCOME.publish(client, { userid: 1 }); // A wrong field for a schema.
  await s.REINDEX.publish(client, { documentId: "1" }); // A wrong field for a type.
  s.WELCOME.outboxRow(other); // Another queue's message in the outbox.
  s.WELCOME.outboxRow({ userId: 1 }, { partitionkey: "a" }); // A misspelt option.
  s.ROWS.forward(job, [{ userId: 1 }]); // Another queue's message in a forward.
  s.handlers.on(s.WELCOME, s.reindex); // A handler on the wrong queue.
  s.handlers.on(s.IMPORTS, s.summarize); // A handler with the wrong result.
  Math.abs((await s.THUMBNAILS.wait(client, "1.0")).result); // The wrong type of result.
  Math.abs((await s.THUMBNAILS.job(client, "1.0")).result); // The wrong type of a looked-up result.
  await s.WELCOME.putSchedule(client, "a", other, { cron: "@daily" }); // Another queue's message in a schedule.
  new Queue<string, string>("results"); // Results that nothing would keep.
  s.REVIEWS.ask(job, other); // Another queue's message in a question.
  await s.REVIEWS.answer(client, "yes", { to: s.IMPORTS, flow: "1.0" }); // The wrong type of answer.
  Math.abs(await s.VOTES.answerOf({ ...job, message: "" })); // A forgotten timeout.
  s.REVIEWS.setFinalJob(job, job.message); // A step that nobody could answer.
  s.handlers.on(s.REVIEWS, s.summarize); // A question's handler with the wrong result.
  s.handlers.on(s.VOTES, s.reindex); // A handler on the wrong question.
  s.handlers.on(s.REINDEX, s.reindex, { batch: 8 }); // A handler of single jobs for batches.
  s.handlers.on(s.REINDEX, s.audit); // A batch handler without its size.
  s.handlers.on(s.WELCOME, s.audit, { batch: 8 }); // A batch handler on the wrong queue.
  s.handlers.on(s.LENGTHS, (jobs) => jobs.map((job) => job.id), { batch: 8 }); // The wrong results of a batch.
  s.handlers.on(s.LENGTHS, async (jobs) => jobs.length, { batch: 8 }); // One result for a whole batch.
  s.handlers.on(s.LENGTHS, async () => {}, { batch: 8 }); // A batch handler that forgets its results.
  s.handlers.on(s.REINDEX, s.reindex, { fillMs: 5 }); // An option of batches without their size.
  new Queue<s.Reindex>("late", { onFailure: s.ROWS }); // A failure queue for other messages.
  await s.REINDEX.publish(client, other, { onFailure: s.REINDEX }); // An option of the queue in a call.
  s.IMPORTS.flows(client, { status: "faild" }); // A mistyped status in a filter.
  console.log((await s.IMPORTS.flowProgress(client, "1.0")).flowStatus === "acked"); // A job's status for a flow.
  client.worker<string>("audits", s.audit, { batch: 8 }); // The wrong batch handler by name.
}
