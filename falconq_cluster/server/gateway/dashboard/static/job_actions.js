// The actions on jobs. Most take either one id or the selection, and report what they left undone.

import { NoResponse, Problem, explain, get, request, search, topicPath } from "./api.js";
import { make } from "./dom.js";
import { count, exact } from "./format.js";
import { field, input, post, remove } from "./forms.js";
import { afterAction, isAwaiting, selection } from "./listing.js";
import { errorText, isUnknown, unlessNone } from "./outcome.js";
import { select, userKey, userText } from "./widgets.js";

const IDS_PER_REQUEST = 400;
const REQUESTS_AT_ONCE = 6;

// Sends one request for each id, and returns { count, failed } as the routes for many ids do.
const oneByOne = (send) => ({
  batchSize: REQUESTS_AT_ONCE,
  async send(target, ids) {
    const results = await Promise.allSettled(ids.map((id) => send(target, id)));
    const failed = results.flatMap(({ reason, value }, index) => {
      if (reason) return [failure(ids[index], reason)];
      return value.unchanged ? [{ id: ids[index], detail: value.unchanged }] : [];
    });
    return { count: ids.length - failed.length, failed };
  },
});

function failure(id, error) {
  if (!(error instanceof Problem || error instanceof NoResponse)) throw error;
  return { id, detail: error.message, text: errorText(error), isUnknown: isUnknown(error), endsRun: !(error.status < 500) || [401, 403, 429].includes(error.status) };
}

// Makes an action that sends its ids in batches, and adds up the responses. Closing the dialog stops it after the current
// batch. The node acts only on jobs that still have the `status` by which they were chosen.
function onIds({ noun = "job", question, done, send, batchSize = IDS_PER_REQUEST, choose = selection, ...action }) {
  const subject = ({ id, chosen }) => (id ? `${noun} ${id}` : count(chosen.size, noun));
  return {
    role: "manage",
    ...action,
    prepare: ({ id }) => ({ chosen: id ? new Map([[id, id]]) : choose() }),
    title: (target) => question(subject(target)),
    done({ count: doneCount, total, id, status }) {
      const verb = typeof done === "string" ? done : done(status);
      return doneCount < total ? `${verb} ${exact(doneCount)} of ${count(total, noun)}` : `${verb} ${id ? `${noun} ${id}` : count(doneCount, noun)}`;
    },
    notes: ({ unsentCount }) => [unsentCount > 0 && `It stopped early, so ${exact(unsentCount)} of them stayed untouched.`],
    async send(target, values, form) {
      const ids = [...target.chosen.keys()];
      const [bar, text] = [make("progress", { max: ids.length, value: 0, "aria-label": "Progress" }), make("span")];
      form.querySelector(".error").before(make("p", { class: "searching" }, bar, text));
      const failed = [];
      let [sentCount, doneCount] = [0, 0];
      while (sentCount < ids.length && form.isConnected) {
        const batch = ids.slice(sentCount, sentCount + batchSize);
        const result = await send(target, batch, values).catch((error) => ({ count: 0, failed: batch.map((id) => failure(id, error)) }));
        failed.push(...(result.failed ?? []));
        [sentCount, doneCount] = [sentCount + batch.length, doneCount + result.count];
        [bar.value, text.textContent] = [sentCount, `${exact(sentCount)} of ${exact(ids.length)}`];
        if (result.failed?.some((each) => each.endsRun)) break;
      }
      afterAction(target.chosen);
      const named = failed.map((each) => ({ ...each, id: target.chosen.get(each.id) }));
      return { count: doneCount, failed: named, total: ids.length, unsentCount: ids.length - sentCount, id: target.id, status: target.status };
    },
  };
}

const jobsPath = ({ topic, consumer }, verb) => topicPath(topic, "consumers", consumer, "jobs", verb);
const retry = (target, ids) => post(jobsPath(target, "retry"), { ids, status: target.status });
const redrivePath = (topic) => `${topicPath(topic)}/dead-letters:redrive`;
const receivers = ({ sole }) =>
  !sole && field("Deliver to", select({ name: "to" }, [["failed", "Only the consumer that failed"], ["all", "Every consumer, also those that succeeded"]], "failed"));

// Ending the delay of a question would time it out. A final job and a job behind a flow have no delay.
function delayedSelection() {
  const chosen = new Map([...selection()].filter(([id]) => !isAwaiting(id)));
  if (!chosen.size) throw new Error("None of these jobs can run now, because questions wait for their answers, final jobs for their steps, and others for the flow of their unique key");
  return chosen;
}

const HASTEN = {
  label: "Run now",
  question: (jobs) => `Run ${jobs} now?`,
  done: "Ended the delay of",
  choose: delayedSelection,
  fields: ({ id, chosen }) => !id && chosen.size < selection().size && make("p", {}, "The selected questions and final jobs keep waiting, and so do jobs that wait for a flow."),
};
const endDelay = oneByOne(({ topic }, id) => request(topicPath(topic, "messages", id), { method: "PATCH", body: { delayMs: 0 } }));
const CANCEL = { dismissal: "Keep", tone: "danger", question: (jobs) => `Cancel ${jobs}?` };
const cancelLabel = ({ id }) => (id ? "Cancel job" : "Cancel jobs");

const PAUSES_HOLD = "A job still waits for any pause to end.";
const LIMITS_HOLD = `Rates still hold. ${PAUSES_HOLD} A dead job goes behind the later jobs of its key.`;
const NO_LETTER = "The dead letter of this step was deleted or is no longer retained. To finish the flow, run its final job by hand, or publish its first job again.";
const HOLDS_BACK = "If it is a step of a flow, it holds back a final job that needs it, until you run that job by hand or cancel the flow.";
const RETRY = { label: "Retry now", tone: "primary", question: (jobs) => `Retry ${jobs} now?`, done: "Retried" };

function cancellationText({ consumer, sole, status }) {
  if (status === "running") return "The worker is asked to stop, and keeps its lease until it does. The job then ends without a retry or a dead letter, unless its handler succeeds without seeing the cancellation.";
  if (sole) return "A cancelled job ends without a retry, and does not count as dead.";
  return `A cancelled job ends for ${consumer}, without a retry or a dead letter.${status === "delayed" ? " One that its publisher has delayed ends for every consumer." : ""}`;
}

// Returns why the last answer to an open question could not be read. Only the progress of its flow has that.
export const answerErrorIn = ({ openQuestions = [] }, { topic, id }) => openQuestions.find((each) => each.topic === topic && each.id === id)?.error;

export async function readAnswerError(job) {
  if (job.awaits !== "answer" || !job.firstJob?.topic) return null;
  return answerErrorIn(await get(topicPath(job.firstJob.topic, "messages", job.firstJob.id, "steps", "progress")), job);
}

export const JOB_ACTIONS = {
  retryJobs: onIds({ ...RETRY, text: ({ consumer, sole }) => (sole ? LIMITS_HOLD : `Only ${consumer} tries again. ${LIMITS_HOLD}`), send: retry }),
  giveUpJobs: onIds({
    label: "Give up",
    tone: "danger",
    question: (jobs) => `Give up ${jobs}?`,
    text: "A job that is given up is dead, unless it was cancelled. If it is running, its worker loses the lease at once, and may still be at work.",
    fields: () => input("reason", "Reason (optional)", { maxlength: 1024 }),
    done: "Gave up",
    send: (target, ids, { reason }) => post(jobsPath(target, "give-up"), { ids, status: target.status, reason: reason || undefined }),
  }),
  cancelJobs: onIds({
    ...CANCEL,
    label: cancelLabel,
    text: (target) => `${cancellationText(target)} ${HOLDS_BACK}`,
    done: (status) => (status === "running" ? "Requested the cancellation of" : "Cancelled"),
    send: (target, ids) => post(jobsPath(target, "cancel"), { ids, status: target.status }),
  }),
  retryFlow: {
    label: "Retry dead steps",
    role: "manage",
    tone: "primary",
    title: ({ id }) => `Retry the dead steps of job ${id}?`,
    text: `A blocked final job runs once they have succeeded. One that has already run keeps its result. ${LIMITS_HOLD}`,
    done: (retried) => `Retried ${count(retried.count, "step")}`,
    async send({ topic, id }, _values, form) {
      const failed = [];
      let [retriedCount, after] = [0, undefined];
      do {
        const page = await post(topicPath(topic, "messages", id, "steps", "retry") + search({ after })).catch((error) => {
          throw retriedCount ? new Error(`Only ${count(retriedCount, "step")} are known to be retried, so try again. ${explain(error)}`) : error;
        });
        failed.push(...page.failed.map((each) => (each.code === "message_not_found" ? { ...each, text: NO_LETTER } : each)));
        [retriedCount, after] = [retriedCount + page.count, page.next];
      } while (after && form.isConnected);
      return unlessNone("the flow has no dead step")({ count: retriedCount, failed });
    },
  },
  cancelFlow: {
    label: "Cancel flow",
    anyRole: ["track", "manage"],
    dismissal: "Keep",
    tone: "danger",
    title: ({ id }) => `Cancel job ${id} with all its steps?`,
    text: "No further step starts, the final job does not run, and nothing becomes a dead letter. Running steps are asked to stop. It can't be undone.",
    send: ({ topic, id }) => post(topicPath(topic, "messages", id, "steps", "cancel")),
    done({ flowStatus, cancellation }) {
      if (flowStatus === "succeeded") return "The flow has succeeded before the cancellation could stop it";
      if (cancellation === "pending") return "Cancelling the flow";
      return flowStatus === "running" ? "Cancelled the flow. Its running steps are asked to stop, and may still succeed" : "Cancelled the flow";
    },
  },
  startFinalJob: onIds({
    label: "Run now",
    noun: "final job",
    question: (job) => `Run ${job} without its failed steps?`,
    text: `Its handler gets no result from a step that has not succeeded, and fails if it needs one. ${PAUSES_HOLD}`,
    done: "Started",
    send: (target, ids) => retry({ ...target, status: "delayed" }, ids),
  }),
  hastenJobs: onIds({ ...HASTEN, text: ({ sole }) => (sole ? PAUSES_HOLD : `A delay that the publisher has set ends for every consumer of the topic. ${PAUSES_HOLD}`), send: retry }),
  hastenMessages: onIds({
    ...HASTEN,
    role: "publish",
    text: ({ sole }) => (sole ? PAUSES_HOLD : `The delay ends for every consumer of the topic. ${PAUSES_HOLD}`),
    ...endDelay,
  }),
  answerQuestion: {
    label: "Answer",
    role: "publish",
    tone: "primary",
    async prepare({ topic, id }) {
      const job = await request(topicPath(topic, "messages", id), { raw: { 1: ["message"] } });
      if (job.awaits !== "answer") throw new Error(`Job ${id} no longer waits for an answer`);
      if (!job.firstJob?.topic) throw new Error("An answer needs a role for the topic of the flow's first job too");
      return { job, answerError: await readAnswerError(job) };
    },
    title: ({ id }) => `Answer the question of job ${id}`,
    text: "The answer must have the form that the question's handler expects. The first answer counts, unless the worker can't read it and reopens the question.",
    fields: ({ job, answerError }) => [
      Boolean(job.question) && make("h3", {}, userText(job.question)),
      make("p", {}, job.flowKey ? ["It is for ", make("b", {}, userKey(job.flowKey)), ", the flow"] : "It is for the flow", ` of job ${job.firstJob.id} in ${job.firstJob.topic}.`),
      answerError && make("p", { class: "notice warn" }, "The last answer could not be read: ", userText(answerError)),
      job.hasMessage && make("pre", { tabindex: "0" }, job.message),
      field("Answer, as JSON", make("textarea", { name: "answer", rows: 4, required: true, spellcheck: "false" })),
    ],
    done: ({ id }) => `Answered the question of the flow of job ${id}`,
    send({ topic, job: { firstJob, question } }, { answer }) {
      try {
        JSON.parse(answer);
      } catch {
        throw new Error('The answer must be JSON, such as true, "yes" or {"approved": true}');
      }
      const body = `{"answer":${answer},${JSON.stringify({ topic, name: question }).slice(1)}`;
      return post(topicPath(firstJob.topic, "messages", firstJob.id, "steps", "answer"), body);
    },
  },
  timeOutQuestion: onIds({
    label: "Time out now",
    role: "publish",
    dismissal: "Keep waiting",
    tone: "danger",
    question: (job) => `Let ${job} time out now?`,
    text: "The job runs without an answer, and any later answer is refused. It can't be undone.",
    done: "Timed out",
    ...endDelay,
  }),
  cancelMessages: onIds({
    ...CANCEL,
    label: (target) => (target.consumer && !target.sole ? "Cancel for all consumers" : cancelLabel(target)),
    role: "publish",
    text: `A job that any worker has received can't be cancelled. No worker will receive a cancelled job. ${HOLDS_BACK}`,
    done: "Cancelled",
    ...oneByOne(({ topic }, id) => remove(topicPath(topic, "messages", id))),
  }),
  retryDead: onIds({ ...RETRY, text: LIMITS_HOLD, fields: receivers, send: ({ topic }, ids, { to = "failed" }) => post(redrivePath(topic), { ids, to }) }),
  deleteDead: onIds({
    label: "Delete",
    tone: "danger",
    noun: "dead job",
    question: (jobs) => `Delete ${jobs}?`,
    text: `A deleted job can't be retried. ${HOLDS_BACK} The deletion can't be undone.`,
    done: "Deleted",
    send: ({ topic }, ids) => post(topicPath(topic, "dead-letters", "delete"), { ids }),
  }),
  retryAllDead: {
    label: "Retry all",
    role: "manage",
    tone: "primary",
    title: ({ topic, total }) => `Retry the ${count(Number(total), "dead job")} of ${topic}?`,
    text: `The most urgent ones return first. ${LIMITS_HOLD}`,
    fields: (target) => [
      receivers(target),
      input("max", "Maximum number", { type: "number", min: 1, placeholder: "All" }),
      input("rate", "Maximum per second", { type: "number", min: 1, max: 10000, placeholder: "No limit" }),
    ],
    async send({ topic }, { to = "failed", max, rate }) {
      const moved = await post(redrivePath(topic), { to, max: Number(max) || undefined, rate: Number(rate) || undefined });
      afterAction();
      return moved;
    },
    done({ count: movedCount, withheld, exact: isExact }) {
      const retriedCount = Math.max(withheld.reduce((left, each) => left - each.count, movedCount), 0);
      return retriedCount ? `Retrying ${isExact ? "" : "up to "}${count(retriedCount, "job")}` : "No job is retried";
    },
    notes: ({ withheld }) => withheld.map((each) => `${count(each.count, "job")} will not run. ${explain({ message: each.detail })}`),
  },
  stopRetryAll: {
    label: "Stop",
    role: "manage",
    dismissal: "Go on",
    title: ({ topic }) => `Stop retrying the dead jobs of ${topic}?`,
    text: "The jobs that have returned to the queue stay there. The others stay dead.",
    send: ({ topic }) => post(redrivePath(topic), { max: 0 }),
    done: ({ stopped }) => `Stopped the retry, which had about ${count(stopped, "job")} to go`,
  },
  deleteAllDead: {
    label: "Delete all",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Delete all dead jobs of ${topic}?`,
    text: `The topic's other jobs stay. A deleted job can't be retried. ${HOLDS_BACK} The deletion can't be undone.`,
    async send({ topic }) {
      const deleted = await post(topicPath(topic, "dead-letters", "delete"), { all: true });
      afterAction();
      return unlessNone("no job was dead")(deleted);
    },
    done: (deleted) => `Deleted ${count(deleted.count, "dead job")}`,
  },
};
