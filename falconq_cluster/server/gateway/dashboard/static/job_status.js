// The statuses of a job: what each is called, what it means, and what can be done about it.

import { count, fromNow } from "./format.js";
import { store } from "./store.js";
import { badge } from "./widgets.js";

const WAITS_FOR = {
  rate: "The delivery rate is used up for now.",
  key_rate: "Its key has used up its delivery rate for now.",
  key_limit: "Its key has as many running jobs as its limit allows.",
  key_order: "An earlier message of its key must be settled first.",
};

export const pauseText = ({ until, reason, partitionKey }) =>
  `${partitionKey === null ? "The" : "Its key's"} pause ends ${fromNow(until)}${reason ? `: ${reason}` : "."}`;

function whyWaiting({ ahead, waitsFor, pause }, consumer) {
  if (pause) return pauseText(pause);
  if (!consumer) return "It waits for a worker.";
  const counted = ahead === 0 ? "It is next." : `${ahead === null ? "Many messages" : count(ahead, "message")} will be delivered first.`;
  const turn = ahead === null ? "It waits for its key's turn." : `Keys take turns. ${counted}`;
  const queue = WAITS_FOR[waitsFor] ?? (waitsFor === "turn" ? turn : counted);
  if (consumer.paused) return `Deliveries are paused. ${queue}`;
  if (consumer.isFull) return `The workers hold all that maxInFlight allows. ${queue}`;
  return consumer.status === "no_workers" ? `There are no workers. ${queue}` : queue;
}

// Only a token with the role consume learns of a job's dead letter.
export const isDeleted = ({ status, deadLetter }, topic) => status === "dead" && !deadLetter && store.may("consume", topic);

// Status -> [name, tone, explanation]. `shownStatus` derives those that the API reports in other fields.
const STATUSES = {
  question: ["Waits for answer", "info", () => "It is a question, which its answer makes due. If it times out first, it runs without an answer."],
  final: ["Waits for steps", "", () => "It is a final job, which has no due time. It runs once its steps are done."],
  blocked: ["Blocked", "warn", () => "It is a final job, and one of its steps has not succeeded. Run now starts it without that step. If that step is dead and can still be retried, a retry that succeeds starts it too."],
  behind: ["Waits for flow", "", () => "A running flow holds its unique key. It has no due time, and runs once that flow has ended."],
  delayed: ["Delayed", "warn", ({ nextTryAt, postponedFor }) => (nextTryAt ? `It is due ${fromNow(nextTryAt)}.${postponedFor ? ` Its worker has postponed it: ${postponedFor}` : ""}` : "It is not due yet.")],
  waiting: ["Waiting", "warn", whyWaiting],
  running: ["Running", "info", ({ leaseExpiresAt }) => `A worker holds it.${leaseExpiresAt ? ` The lease expires ${fromNow(leaseExpiresAt)}.` : ""}`],
  cancelling: ["Cancelling", "warn", () => "Its cancellation was requested. It ends when its worker stops or its lease expires, and may succeed if its handler does not see the cancellation."],
  retrying: ["Retrying", "warn", (job) => `${job.leaseExpired ? "Its worker let the lease expire" : "It has failed"}, and the next try is due ${fromNow(job.nextTryAt)}.`],
  acked: ["Succeeded", "good", ({ forwarded }) => `A worker has acknowledged it${forwarded ? `, and forwarded ${count(forwarded.ids.length, "step")}` : ""}.`],
  dead: ["Dead", "bad", (job) => `${job.leaseExpired ? "Its worker let the last lease expire, as after a crash. " : ""}It has failed for good, and is not tried again by itself.`],
  expired: ["Expired", "bad", () => "Its time to live ended before a worker finished it."],
  cancelled: ["Cancelled", "", ({ replacedBy }) => (replacedBy ? `The job ${replacedBy} of its unique key has replaced it.` : "It was cancelled before a worker finished it, and is not tried again.")],
  purged: ["Purged", "", () => "The topic was purged before a worker finished it."],
  dropped: ["Dropped", "bad", () => "The topic's retention removed it before a worker finished it."],
  skipped: ["Skipped", "", () => "It is not for this consumer, or lies before the consumer's position."],
  abandoned: ["Abandoned", "bad", () => "Its consumer was moved past it by a seek, or deleted, before a worker finished it."],
  unknown: ["Unknown", "", () => "Its outcome is no longer known. Publish with keepOutcomeMs to keep outcomes."],
};

export function shownStatus({ status, cancelRequested, abandoned, awaits, reason }) {
  if (awaits === "answer") return "question";
  if (awaits === "flow") return "behind";
  if (awaits === "steps") return reason ? "blocked" : "final";
  return cancelRequested ? "cancelling" : abandoned ? "abandoned" : status;
}

export const statusName = (status) => (Object.hasOwn(STATUSES, status) ? STATUSES[status][0] : status);
export const statusBadge = (job) => badge(...STATUSES[shownStatus(job)].slice(0, 2));
export const explanation = (job, consumer) => STATUSES[shownStatus(job)][2](job, consumer);

const ACTIONS = {
  waiting: ["cancelJobs"],
  delayed: ["hastenJobs", "cancelJobs"],
  question: ["answerQuestion", "cancelJobs"],
  final: ["cancelJobs"],
  blocked: ["startFinalJob"],
  behind: ["cancelJobs"],
  running: ["cancelJobs", "giveUpJobs"],
  cancelling: ["giveUpJobs"],
  retrying: ["retryJobs", "cancelJobs", "giveUpJobs"],
};

// The node refuses to cancel or give up a job whose message is itself a dead letter.
export const possibleIn = ({ holdsDeadLetters }, actions) => actions.filter((action) => !holdsDeadLetters || !["cancelJobs", "giveUpJobs"].includes(action));

// Returns the names of the actions on a job of one consumer.
export const actionsFor = (job) => (job.status === "dead" && job.deadLetter ? ["retryJobs"] : (ACTIONS[shownStatus(job)] ?? []));
