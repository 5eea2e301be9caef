// The lists of a consumer's jobs, one for each state.

import { search, topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, duration, fromNow } from "./format.js";
import { possibleIn, statusBadge } from "./job_status.js";
import { Listing } from "./listing.js";
import { preview } from "./messages.js";
import { progressBar } from "./progress.js";
import { href, hrefWith, jobHref } from "./route.js";
import { listingView } from "./selection.js";
import { card, cursorOf, dimZero, filters, link, muted, refreshButton, searchBox, table, time, userText, workerName } from "./widgets.js";

const when = (title, field, format) => ({ title, cell: (job) => (job[field] ? time(job[field], format) : muted("–")) });
export const TRIES = { title: "Tries", class: "n", cell: (job) => (job.tries === null ? muted("–") : dimZero(job.tries)) };
export const PROGRESS = { title: "Progress", class: "brief", cell: (job) => ("progress" in job ? progressCell(job.progress) : muted("–")) };
const progressCell = (json) => make("span", { title: json }, progressBar(json) ?? make("code", {}, json));
const RUNNING_FOR = { title: "Running for", cell: (job) => [duration(job.runningMs), job.cancelRequested && [" ", statusBadge(job)]] };
const DURATION = { title: "Duration", class: "n", cell: (job) => duration(job.durationMs) };
const PRIORITY = { title: "Priority", cell: (job) => make("span", { class: "name" }, job.priority) };
const PUBLISHED = when("Published", "publishedAt", ago);

export function failure({ error, reason }) {
  const text = [reason !== "maxDeliveries" && reason, error].filter(Boolean).join(": ");
  return text ? make("span", { class: "clamped", title: text }, userText(text)) : muted("No error was reported, as after a crash");
}

const ERROR = { title: "Last error", class: "text failure", cell: failure };
const WORKER = { title: "Worker", class: "text", cell: (job) => workerName(job.worker) };

export const JOB_LISTS = {
  running: { title: "Running", actions: ["cancelJobs", "giveUpJobs"], columns: [TRIES, RUNNING_FOR, PROGRESS, WORKER] },
  retrying: { title: "Retrying", actions: ["retryJobs", "cancelJobs", "giveUpJobs"], columns: [TRIES, when("Next try", "nextTryAt", fromNow), ERROR] },
  waiting: { title: "Waiting", actions: ["cancelJobs", "cancelMessages"], columns: [PRIORITY, PUBLISHED] },
  delayed: { title: "Delayed", actions: ["hastenJobs", "cancelJobs", "cancelMessages"], columns: [PRIORITY, when("Due", "nextTryAt", fromNow)] },
  dead: { title: "Dead", actions: ["retryJobs"], columns: [TRIES, when("Failed", "diedAt", ago), ERROR] },
  acked: { title: "Succeeded", actions: [], columns: [TRIES, when("Ended", "endedAt", ago), DURATION, WORKER] },
};

const filterOf = (status, { key, error }) => ({ key, error: JOB_LISTS[status].columns.includes(ERROR) ? error : undefined });

export function readJobs({ topic, consumer }, status, query) {
  const source = { path: topicPath(topic, "consumers", consumer, "jobs"), parameters: { status, ...filterOf(status, query) }, field: "jobs" };
  return Listing.read(source, cursorOf(query));
}

const keyLink = ({ partitionKey: key }) => (key === null ? muted("–") : link(hrefWith({ key, pages: "" }), userText(key), { class: "name", title: key }));

export function jobsCard(listing, info, owner, status, query) {
  const { title, actions, columns } = JOB_LISTS[status];
  const filter = filterOf(status, query);
  const rows = (jobs, checkbox) => {
    const id = { title: "Job", cell: (job) => make("div", { class: "pick" }, checkbox(job, job.jobId), link(jobHref(owner, job.jobId, job.id), job.jobId)) };
    const message = { title: "Message", class: columns.length > 2 ? "brief" : "brief wide", cell: preview };
    return table([id, { title: "Key", cell: keyLink }, ...columns, message], jobs, { key: (job) => job.id });
  };
  const controls = [
    status === "acked" && muted("Only jobs with keepOutcomeMs, the last published first"),
    status === "dead" && link(href("topics", owner.topic, "dead-letters") + search({ consumer: owner.consumer, ...filter }), "Open as dead letters"),
    filters(searchBox("Key", "key"), columns.includes(ERROR) && searchBox("Error contains", "error")),
    refreshButton(),
  ];
  const none = filter.key || filter.error ? `No ${title.toLowerCase()} job matches. A key must match exactly, and the other tabs keep the filter.` : status === "acked" ? "No job with a kept outcome has succeeded." : `No job is ${status}.`;
  return card(`${title} jobs`, controls, listingView(listing, { actions: possibleIn(info, actions), target: { ...owner, status }, none, rows }));
}
