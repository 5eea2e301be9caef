// The lists of a consumer's jobs, one for each state.

import { search, topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, duration, fromNow } from "./format.js";
import { Listing } from "./listing.js";
import { preview } from "./messages.js";
import { href, hrefWith, jobHref } from "./route.js";
import { listingView } from "./selection.js";
import { card, cursorOf, dimZero, filters, link, muted, refreshButton, searchBox, table, time, userText, workerName } from "./widgets.js";

const when = (title, field, format) => ({ title, cell: (job) => (job[field] ? time(job[field], format) : muted("–")) });
const TRIES = { title: "Tries", class: "n", cell: (job) => dimZero(job.tries) };
const PRIORITY = { title: "Priority", cell: (job) => make("span", { class: "name" }, job.priority) };
const PUBLISHED = when("Published", "publishedAt", ago);

function failure({ error, reason }) {
  const text = [reason !== "maxDeliveries" && reason, error].filter(Boolean).join(": ");
  return text ? make("span", { class: "clamped", title: text }, userText(text)) : muted("No error was reported, as after a crash");
}

const ERROR = { title: "Last error", class: "text failure", cell: failure };
const WORKER = { title: "Worker", class: "text", cell: (job) => workerName(job.worker) };

export const JOB_LISTS = {
  running: { title: "Running", actions: ["giveUpJobs"], columns: [TRIES, { title: "Running for", cell: (job) => duration(job.runningMs) }, WORKER] },
  retrying: { title: "Retrying", actions: ["retryJobs", "giveUpJobs"], columns: [TRIES, when("Next try", "nextTryAt", fromNow), ERROR] },
  waiting: { title: "Waiting", actions: ["cancelMessages"], columns: [PRIORITY, PUBLISHED] },
  delayed: { title: "Delayed", actions: ["hastenJobs", "cancelMessages"], columns: [PRIORITY, when("Due", "nextTryAt", fromNow)] },
  dead: { title: "Dead", actions: ["retryJobs"], columns: [TRIES, when("Failed", "diedAt", ago), ERROR] },
};

const filterOf = (status, { key, error }) => ({ key, error: JOB_LISTS[status].columns.includes(ERROR) ? error : undefined });

export function readJobs({ topic, consumer }, status, query) {
  const source = { path: topicPath(topic, "consumers", consumer, "jobs"), parameters: { status, ...filterOf(status, query) }, field: "jobs" };
  return Listing.read(source, cursorOf(query));
}

const keyLink = ({ partitionKey: key }) => (key === null ? muted("–") : link(hrefWith({ key, pages: "" }), userText(key), { class: "name", title: key }));

export function jobsCard(listing, owner, status, query) {
  const { title, actions, columns } = JOB_LISTS[status];
  const filter = filterOf(status, query);
  const rows = (jobs, checkbox) => {
    const id = { title: "Job", cell: (job) => make("div", { class: "pick" }, checkbox(job), link(jobHref(owner, job.id), job.id)) };
    const message = { title: "Message", class: columns.length > 2 ? "brief" : "brief wide", cell: preview };
    return table([id, { title: "Key", cell: keyLink }, ...columns, message], jobs, { key: (job) => job.id });
  };
  const controls = [
    status === "dead" && link(href("topics", owner.topic, "dead-letters") + search({ consumer: owner.consumer, ...filter }), "Open as dead letters"),
    filters(searchBox("Key", "key"), columns.includes(ERROR) && searchBox("Error contains", "error")),
    refreshButton(),
  ];
  const none = filter.key || filter.error ? `No ${status} job matches. A key must match exactly, and the other tabs keep the filter.` : `No job is ${status}.`;
  return card(`${title} jobs`, controls, listingView(listing, { actions, target: { ...owner, status }, none, rows }));
}
