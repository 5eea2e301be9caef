// The tabs that list jobs, one for each state.

import { mayRun } from "./actions.js";
import { topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, duration, fromNow } from "./format.js";
import { possibleIn, statusBadge } from "./job_status.js";
import { Listing, shownId } from "./listing.js";
import { preview } from "./messages.js";
import { progressBar } from "./progress.js";
import { hrefWith, jobHref } from "./route.js";
import { listingView } from "./selection.js";
import { card, cursorOf, dimZero, filters, link, muted, refreshButton, searchBox, table, time, userKey, userText, workerName } from "./widgets.js";

export const when = (title, field, format) => ({ title, cell: (job) => (job[field] ? time(job[field], format) : muted("–")) });
export const TRIES = { title: "Tries", class: "n", cell: (job) => (job.tries === null ? muted("–") : dimZero(job.tries)) };
export const PROGRESS = { title: "Progress", class: "brief", cell: (job) => ("progress" in job ? progressCell(job.progress) : muted("–")) };
const progressCell = (json) => make("span", { title: json }, progressBar(json) ?? make("code", {}, json));
const RUNNING_FOR = { title: "Running for", cell: (job) => [duration(job.runningMs), job.cancelRequested && [" ", statusBadge(job)]] };
const PRIORITY = { title: "Priority", cell: (job) => make("span", { class: "name" }, job.priority) };
const PUBLISHED = when("Published", "publishedAt", ago);

const flowKeyText = (key) => make("span", { class: "name whole" }, muted("for "), userKey(key));

function dueCell(job) {
  const due = job.nextTryAt && time(job.nextTryAt, fromNow);
  if (!job.awaits) return due ?? muted("–");
  return make("span", { class: "badges" }, statusBadge(job), Boolean(job.question) && make("span", { class: "name" }, userText(job.question)), job.flowKey && flowKeyText(job.flowKey), due && muted("times out ", due));
}

const DUE = { title: "Due", class: "text", cell: dueCell };

export function failure({ error, reason }) {
  const text = [reason !== "maxDeliveries" && reason, error].filter(Boolean).join(": ");
  return text ? make("span", { class: "clamped", title: text }, userText(text)) : muted("No error was reported, as after a crash");
}

export const ERROR = { title: "Last error", class: "text failure", cell: failure };
export const WORKER = { title: "Worker", class: "text", cell: (job) => workerName(job.worker) };

export const keyText = ({ partitionKey: key }) => (key ? make("span", { class: "name", title: key }, userKey(key)) : muted("–"));
const keyLink = (job) => (job.partitionKey ? link(hrefWith({ key: job.partitionKey, pages: "" }), keyText(job)) : keyText(job));

// Returns the function that draws a listing's rows. `addressOf(job)` leads to the job's page.
export const jobRows = (columns, addressOf, keyCell = keyLink) => (jobs, checkbox) => {
  const id = { title: "Job", cell: (job) => make("div", { class: "pick" }, checkbox(job), link(addressOf(job), shownId(job))) };
  const key = jobs.some((job) => job.partitionKey !== null) && { title: "Key", cell: keyCell };
  const message = jobs.some((job) => job.hasMessage !== false) && { title: "Message", class: columns.length > 2 ? "brief" : "brief wide", cell: preview };
  return make("div", { class: "jobs" }, table([id, key, ...columns, message], jobs, { key: (job) => job.id }));
};

// A publisher may change a message that no consumer has received. On a queue, that only repeats what a manager may do.
const FOR_PUBLISHERS = { waiting: ["cancelMessages"], delayed: ["hastenMessages", "cancelMessages"] };

function actionsOn(status, actions, { topic, sole }) {
  if (!FOR_PUBLISHERS[status]) return actions;
  if (!mayRun(actions[0], topic)) return FOR_PUBLISHERS[status];
  return sole ? actions : [...actions, "cancelMessages"];
}

function jobsTab(status, title, actions, columns) {
  const filterOf = ({ key, error }) => ({ partitionKey: key, error: columns.includes(ERROR) ? error : undefined });
  return {
    title,
    role: "consume",
    listsJobs: true,
    load({ owner: { topic, consumer } }, query, known) {
      const source = { path: topicPath(topic, "consumers", consumer, "jobs"), parameters: { status, ...filterOf(query) }, field: "jobs" };
      return known?.renew() ?? Listing.read(source, cursorOf(query));
    },
    view(listing, { info, owner }, query) {
      const filter = filterOf(query);
      const controls = [filters(searchBox("Key", "key"), columns.includes(ERROR) && searchBox("Error contains", "error")), refreshButton()];
      const none = filter.partitionKey || filter.error ? `No ${title.toLowerCase()} job matches. A key must match exactly, and the other tabs keep the filter.` : `No job is ${status}.`;
      const rows = jobRows(columns, (job) => jobHref(owner, job.jobId, job.id));
      return card(`${title} jobs`, controls, listingView(listing, { actions: possibleIn(info, actionsOn(status, actions, owner)), target: { ...owner, status }, none, rows }));
    },
  };
}

export const JOB_TABS = {
  waiting: jobsTab("waiting", "Waiting", ["cancelJobs"], [PRIORITY, PUBLISHED]),
  running: jobsTab("running", "Running", ["cancelJobs", "giveUpJobs"], [TRIES, RUNNING_FOR, PROGRESS, WORKER]),
  retrying: jobsTab("retrying", "Retrying", ["retryJobs", "cancelJobs", "giveUpJobs"], [TRIES, when("Next try", "nextTryAt", fromNow), ERROR]),
  delayed: jobsTab("delayed", "Delayed", ["hastenJobs", "cancelJobs"], [PRIORITY, DUE]),
};

// This tab belongs to a topic as a whole, so it has only the jobs that their publishers have delayed.
export const delayedMessagesTab = {
  title: "Delayed",
  role: "consume",
  load: ({ info: { topic } }, query, known) => known?.renew() ?? Listing.read({ path: topicPath(topic, "delayed-messages"), field: "messages" }, cursorOf(query)),
  view(listing, { info: { topic } }) {
    const rows = jobRows([PRIORITY, DUE], (job) => jobHref({ topic }, job.id), keyText);
    const list = listingView(listing, { actions: FOR_PUBLISHERS.delayed, target: { topic }, none: "No job is delayed.", rows });
    return card("Delayed jobs", [muted("In the order of publishing"), refreshButton()], list);
  },
};
