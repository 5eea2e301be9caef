// The page of one job: its steps, what has become of it for each consumer, and its message.

import { actionButton, mayRun } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { count, dateTime, duration, exact } from "./format.js";
import { readAnswerError } from "./job_actions.js";
import { actionsFor, explanation, isDeleted, possibleIn, shownStatus, statusBadge } from "./job_status.js";
import { details } from "./messages.js";
import { flowBadges, progressBar } from "./progress.js";
import { href, hrefWith, jobHref, tabHref } from "./route.js";
import { flowCard, readFlow, stepLink, stepsCard } from "./steps.js";
import { store } from "./store.js";
import { badge, card, cursorOf, cursorPager, empty, facts, link, muted, pageTitle, time, userKey, userText, workerName } from "./widgets.js";

const RAW = { raw: { 1: ["message", "result", "progress"], 2: ["answer"], 3: ["result", "progress"] } };
const FORWARDED_SHOWN = 3;
const ENDS_WAIT = { delayed: ["hastenMessages"], question: ["answerQuestion", "timeOutQuestion"] };

const statesOf = (job) => (job.status ? [job, ...job.consumers] : []);
const block = (title, text) => [make("h3", {}, title), make("pre", { tabindex: "0" }, text)];

function forwardedLinks({ topic, ids }) {
  const moreCount = ids.length - FORWARDED_SHOWN;
  return [ids.slice(0, FORWARDED_SHOWN).map((id) => [stepLink({ topic, id }), make("br")]), moreCount > 0 && muted(`and ${exact(moreCount)} more`)];
}

function stateCard(job, { topic, id, partitionKey, publishedAt, answerError, asked, flowKey }, consumer, actions) {
  const owner = { topic, consumer: job.consumer, sole: consumer?.sole };
  const [isRunning, isNamed] = [job.status === "running", consumer && !consumer.sole];
  const rows = [
    Number.isInteger(job.tries) && [job.redrives > 0 ? "Tries since it was dead" : "Tries", job.tries],
    Boolean(job.question ?? asked?.name) && ["Question", userText(job.question ?? asked.name)],
    asked && flowKey && ["Asked for", userKey(flowKey)],
    job.awaits && publishedAt && ["Waiting since", time(publishedAt)],
    job.nextTryAt && [job.awaits ? "Times out" : "Next try", time(job.nextTryAt)],
    (isRunning || job.worker) && ["Worker", workerName(job.worker)],
    job.startedAt && (isRunning ? ["Running for", `${duration(job.runningMs)}, since ${dateTime(job.startedAt)}`] : ["Last started", time(job.startedAt)]),
    job.endedAt && ["Ended", time(job.endedAt)],
    Number.isInteger(job.durationMs) && ["Duration", duration(job.durationMs)],
    job.reason && !job.awaits && ["Reason", job.reason === "maxDeliveries" ? "It has used up maxDeliveries." : userText(job.reason)],
    job.redrives > 0 && ["Retried when dead", count(job.redrives, "time")],
    job.forwarded && ["Forwarded", forwardedLinks(job.forwarded)],
    job.finalJob && ["Final job", stepLink(job.finalJob)],
  ];
  const hasSiblings = consumer && partitionKey !== null && ["running", "retrying", "waiting", "dead"].includes(job.status);
  const isErrorEarlier = job.leaseExpired || !["retrying", "dead"].includes(job.status);
  const error = job.error ?? job.earlierError;
  const story = [
    make("p", {}, explanation(job, consumer), isDeleted(job, topic) && " Its dead letter was deleted or is no longer retained, so it can't be retried."),
    asked && "answer" in asked && block("Answer", asked.answer),
    asked && !("answer" in asked) && !job.awaits && job.status !== "cancelled" && make("p", {}, "The question has ended without an answer that could be read."),
    answerError && block("Why the last answer could not be read", answerError),
    "progress" in job && block(isRunning ? "Progress" : "Last progress", job.progress),
    "progress" in job && make("p", { class: "own-progress" }, progressBar(job.progress)),
    "result" in job && block("Result", job.result),
    job.resultError && block("Why there is no result", job.resultError),
    error && block(isErrorEarlier ? "Error of an earlier try" : "Last error", error),
    job.traceback && block("Traceback", job.traceback),
    make(
      "div",
      { class: "actions" },
      actions.map((action) => actionButton(action, { ...owner, id, status: job.status })),
      hasSiblings && link(tabHref(owner, job.status, { key: partitionKey }), `All ${job.status} jobs of this key`, { class: "button" }),
    ),
  ];
  const aside = [statusBadge(job), isNamed && link(tabHref(owner), "Open consumer")];
  const title = job.forwarded || job.finalJob ? "This step" : "Status";
  return card(isNamed ? `Consumer ${job.consumer}` : title, aside, make("div", { class: "details" }, make("div", {}, story), facts(rows)));
}

function content(job) {
  if (!store.may("consume", job.topic)) return empty("The message, its errors and its consumers are shown only to tokens with the role consume.");
  const kept = job.keepOutcomeMs && ["Outcome kept for", duration(job.keepOutcomeMs)];
  return details({ ...job, id: job.jobId, dueAt: job.awaits ? null : job.dueAt }, [job.uniqueKey && ["Unique key", userKey(job.uniqueKey)], kept], []);
}

// Links name a job by the id of its publish. `query.message` is its latest message, in case that id no longer leads there.
async function readJob(topic, id, query, previous) {
  const lookUp = (each) => get(topicPath(topic, "messages", each), { consumer: query.consumer, after: cursorOf(query) }, RAW);
  let job = await lookUp(id);
  if (query.message && !statesOf(job).some((each) => each.redrives)) job = await lookUp(query.message);
  const hasSteps = statesOf(job).some((each) => each.forwarded || each.finalJob);
  return { job: { ...job, answerError: await readAnswerError(job) }, flow: hasSteps ? await readFlow(job, query, previous?.flow) : null };
}

export const jobPage = {
  load: ({ path: [, topic, , id], query }, previous) =>
    Promise.all([
      readJob(topic, id, query, previous?.[0]),
      get(topicPath(topic)),
      store.may("consume", topic) ? get(topicPath(topic, "consumers")) : {},
      get("v1/cluster/consumers", { topic, max: 100 }),
    ]),

  view([{ job, flow }, info, settings, activity], { path: [, topic, , id], query }) {
    const trail = [["Topics", href("topics")], [topic, href("topics", topic)]];
    const others = query.consumer && (settings.consumers?.length > 1 || !job.status) && link(hrefWith({ consumer: "" }), "Show all consumers");
    // A job has an `error` of its own, so only a missing status tells that the request failed.
    if (!job.status) return [pageTitle(`Job ${id}`, { trail, notes: others || null }), empty(job.error)];
    const consumerOf = (name) => {
      const [own, row] = [settings, activity].map((page) => page.consumers?.find((each) => each.consumer === name));
      return { ...row, sole: Boolean(own) && settings.consumers.length === 1, paused: own?.paused, isFull: row?.inFlight >= (own?.maxInFlight ?? info.maxInFlight) };
    };
    // A message that no consumer has received is changed for all of them, so its buttons are above their cards.
    const isUntouched = statesOf(job).every(({ status, tries }) => ["delayed", "waiting", "skipped"].includes(status) && !tries) && !job.ended;
    const isShared = isUntouched && mayRun("cancelMessages", topic) && !(others && job.consumers.length);
    const actions = isShared ? [...(ENDS_WAIT[shownStatus(job)] ?? []), "cancelMessages"] : [];
    // A blocked final job lists no consumers. The request through any of them starts it for all.
    const starter = shownStatus(job) === "blocked" && !job.consumers.length && settings.consumers?.[0]?.consumer;
    const startButton = starter && actionButton("startFinalJob", { topic, consumer: starter, id: job.id });
    const isRedrive = job.jobId !== id && !info.holdsDeadLetters && !info.sqsQueue?.isDeadLetterQueue;
    const notes = [
      !flow ? statusBadge(job) : flow.progress.error ? badge("Later steps unknown", "warn") : flowBadges(flow.progress),
      isDeleted(job, topic) && badge("Deleted"),
      job.forwardedBy && make("p", {}, muted("Forwarded by "), stepLink(job.forwardedBy)),
      job.firstJob && job.firstJob.id !== job.forwardedBy?.id && make("p", {}, muted("In the flow of "), stepLink(job.firstJob)),
      job.flowKey && make("p", {}, muted("Key of the flow: "), userKey(job.flowKey)),
      flow && job.uniqueKey && make("p", {}, muted("Unique key: "), userKey(job.uniqueKey)),
      isRedrive && make("p", {}, muted("A retry of job "), link(jobHref({ topic, consumer: query.consumer }, job.jobId), job.jobId)),
      others || null,
    ];
    return [
      pageTitle(`Job ${id}`, { trail, notes, actions: [startButton, ...actions.map((action) => actionButton(action, { topic, id: job.id, sole: settings.consumers?.length === 1 }))] }),
      flow && [flowCard(flow, job), stepsCard(flow, query)],
      job.consumers.length ? job.consumers.map((each) => stateCard(each, job, consumerOf(each.consumer), isShared ? [] : possibleIn(info, actionsFor(each)))) : stateCard(job, job, null, []),
      !job.consumers.length && settings.consumers?.length === 0 && make("p", { class: "notice" }, "No worker has asked for this topic's jobs yet."),
      cursorPager(job.next),
      card("Content", null, content(job)),
    ];
  },
};
