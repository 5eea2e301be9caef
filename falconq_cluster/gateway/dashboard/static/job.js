// The page of one job: what has become of it for each consumer, and its message.

import { actionButton } from "./actions.js";
import { get, search, topicPath } from "./api.js";
import { make } from "./dom.js";
import { count, dateTime, duration, fromNow } from "./format.js";
import { details } from "./messages.js";
import { consumerHref, href, hrefWith, jobHref } from "./route.js";
import { store } from "./store.js";
import { badge, card, cursorOf, cursorPager, empty, facts, link, pageTitle, time, userText, workerName } from "./widgets.js";

const RAW = { raw: { 1: ["message", "result"], 3: ["result"] } };

const WAITS_FOR = {
  rate: "The consumer has used up its delivery rate for now.",
  key_rate: "Its key has used up its delivery rate for now.",
  key_limit: "Its key has as many messages in flight as maxInFlightPerKey allows.",
  key_order: "An earlier message of its key must be settled first.",
};

function whyWaiting({ ahead, waitsFor }, consumer) {
  if (!consumer) return "It waits for a worker.";
  const counted = ahead === 0 ? "It is next." : `${ahead === null ? "Many messages" : count(ahead, "message")} will be delivered first.`;
  const turn = ahead === null ? "It waits for its key's turn." : `Keys take turns. ${counted}`;
  const queue = WAITS_FOR[waitsFor] ?? (waitsFor === "turn" ? turn : counted);
  if (consumer.paused) return `The consumer is paused. ${queue}`;
  if (consumer.isFull) return `The workers hold all that maxInFlight allows. ${queue}`;
  return consumer.status === "no_workers" ? `The consumer has no workers. ${queue}` : queue;
}

// Status -> [name, tone, explanation].
const STATUSES = {
  delayed: ["Delayed", "warn", ({ nextTryAt }) => (nextTryAt ? `It is due ${fromNow(nextTryAt)}.` : "It is not due yet.")],
  waiting: ["Waiting", "warn", whyWaiting],
  running: ["Running", "info", ({ leaseExpiresAt }) => `A worker holds it.${leaseExpiresAt ? ` The lease expires ${fromNow(leaseExpiresAt)}.` : ""}`],
  retrying: ["Retrying", "warn", (job) => `${job.leaseExpired ? "Its worker let the lease expire" : "It has failed"}, and the next try is due ${fromNow(job.nextTryAt)}.`],
  acked: ["Succeeded", "good", () => "A worker has acknowledged it."],
  dead: ["Dead", "bad", (job) => `${job.leaseExpired ? "Its worker let the last lease expire, as after a crash. " : ""}It has failed for good, and is not tried again by itself.`],
  expired: ["Expired", "bad", () => "Its time to live ended before a worker finished it."],
  cancelled: ["Cancelled", "", () => "It was cancelled before any worker received it."],
  purged: ["Purged", "", () => "The topic was purged before a worker finished it."],
  dropped: ["Dropped", "bad", () => "The topic's retention removed it before a worker finished it."],
  skipped: ["Skipped", "", () => "It is not for this consumer, or lies before the consumer's position."],
  unknown: ["Unknown", "", () => "Its outcome is no longer known. Publish with keepOutcomeMs to keep outcomes."],
};

const statusBadge = ({ status }) => badge(...STATUSES[status].slice(0, 2));
const block = (title, text) => [make("h3", {}, title), make("pre", { tabindex: "0" }, text)];

function actionsFor(job, isUndelivered) {
  if (job.status === "dead") return job.deadLetter ? ["retryJobs"] : [];
  // A delay of the publisher belongs to the message, so its buttons are above all consumers.
  return { running: ["giveUpJobs"], retrying: ["retryJobs", "giveUpJobs"], delayed: isUndelivered ? [] : ["hastenJobs"] }[job.status] ?? [];
}

function stateCard(job, { topic, id, offset, partitionKey }, consumer) {
  const owner = { topic, consumer: job.consumer };
  const letter = job.deadLetter;
  const rows = [
    Number.isInteger(job.tries) && ["Tries", job.tries],
    job.nextTryAt && ["Next try", time(job.nextTryAt)],
    job.status === "running" && ["Worker", workerName(job.worker)],
    job.startedAt && ["Running for", `${duration(job.runningMs)}, since ${dateTime(job.startedAt)}`],
    job.endedAt && ["Ended", time(job.endedAt)],
    job.reason && ["Reason", job.reason === "maxDeliveries" ? "It has used up maxDeliveries." : userText(job.reason)],
    letter && ["Dead letter", link(href("topics", topic, "dead-letters") + search({ consumer: job.consumer, key: partitionKey }), `${letter.id} in ${letter.topic}`)],
    job.redrives > 0 && ["Redrives", job.redrives],
    job.currentId && job.currentId !== id && ["Continued as", link(jobHref(owner, job.currentId), job.currentId)],
  ];
  const hasSiblings = consumer && partitionKey !== null && ["running", "retrying", "waiting", "dead"].includes(job.status);
  const story = [
    make("p", {}, STATUSES[job.status][2](job, consumer)),
    job.error && block(job.leaseExpired ? "Error of an earlier try" : "Last error", job.error),
    job.traceback && block("Traceback", job.traceback),
    "result" in job && block("Result", job.result),
    job.resultError && block("Why there is no result", job.resultError),
    make(
      "div",
      { class: "actions" },
      consumer && actionsFor(job, offset === null).map((action) => actionButton(action, { ...owner, id, status: job.status })),
      hasSiblings && link(consumerHref(owner, job.status, { key: partitionKey }), `All ${job.status} jobs of this key`, { class: "button" }),
    ),
  ];
  const aside = [statusBadge(job), consumer && link(consumerHref(owner), "Open consumer")];
  return card(consumer ? `Consumer ${job.consumer}` : "Status", aside, make("div", { class: "details" }, make("div", {}, story), facts(rows)));
}

function content(job) {
  if (!store.may("consume", job.topic)) return empty("The message, its errors and its consumers are shown only to tokens with the role consume.");
  if (job.priority === null) return empty("The message is no longer stored.");
  return details(job, [job.keepOutcomeMs && ["Outcome kept for", duration(job.keepOutcomeMs)]], []);
}

export const jobPage = {
  load: ({ path: [, topic, , id], query }) =>
    Promise.all([
      get(topicPath(topic, "messages", id), { consumer: query.consumer, after: cursorOf(query) }, RAW),
      get(topicPath(topic)),
      store.may("consume", topic) ? get(topicPath(topic, "consumers")) : {},
      get("v1/cluster/consumers", { topic, max: 100 }),
    ]),

  view([job, info, settings, activity], { path: [, topic, , id], query }) {
    const trail = [["Topics", href("topics")], [topic, href("topics", topic, "messages")]];
    const others = query.consumer && (settings.consumers?.length > 1 || !job.status) && link(hrefWith({ consumer: "" }), "Show all consumers");
    // A job has an `error` of its own, so only a missing status tells that the request failed.
    if (!job.status) return [pageTitle(`Job ${id}`, { trail, notes: others }), empty(job.error)];
    const consumerOf = (name) => {
      const [own, row] = [settings, activity].map((page) => page.consumers?.find((each) => each.consumer === name));
      return { ...row, paused: own?.paused, isFull: row?.inFlight >= (own?.maxInFlight ?? info.maxInFlight) };
    };
    const states = [job, ...job.consumers];
    const isUntouched = states.every(({ status, tries }) => ["delayed", "waiting", "skipped"].includes(status) && !tries) && !job.ended;
    const actions = isUntouched ? [job.status === "delayed" && "hastenMessages", "cancelMessages"] : [];
    return [
      pageTitle(`Job ${id}`, { trail, notes: [statusBadge(job), others], actions: actions.map((action) => action && actionButton(action, { topic, id })) }),
      job.consumers.length ? job.consumers.map((each) => stateCard(each, job, consumerOf(each.consumer))) : stateCard(job, job),
      !job.consumers.length && settings.consumers?.length === 0 && make("p", { class: "notice" }, "The topic has no consumers yet."),
      cursorPager(job.next),
      card("Content", null, content(job)),
    ];
  },
};
