// The steps of a job: the jobs that it has forwarded, and those that they have forwarded.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { duration, exact } from "./format.js";
import { actionsFor, shownStatus, statusBadge, statusName } from "./job_status.js";
import { PROGRESS, TRIES, failure } from "./jobs.js";
import { jobHref } from "./route.js";
import { PAGE_SIZE, badge, card, empty, filters, link, muted, offsetPager, refreshButton, select, table, userText } from "./widgets.js";

const RAW = { raw: { 3: ["result", "progress"] } };
const RESULT_CHARS = 200;
// The steps are read again after a pause that grows with their cost, which is 20 s for 2,000 steps or 2 MB of results.
const PAUSE_MS_PER_STEP = 10;
const RESULT_CHARS_PER_PAUSE_MS = 100;

export async function readSteps({ topic, id }, consumer, previous) {
  if (previous?.staleAt > Date.now()) return previous;
  const found = await get(topicPath(topic, "messages", id, "steps"), { consumer }, RAW);
  const pauseMs = (found.steps ?? []).reduce((sum, { result = "" }) => sum + PAUSE_MS_PER_STEP + result.length / RESULT_CHARS_PER_PAUSE_MS, 0);
  return { ...found, staleAt: Date.now() + pauseMs };
}

export function jointBadge({ status, steps, error }) {
  if (error) return badge("Later steps unknown", "warn");
  return statusBadge({ status, abandoned: status === "skipped" && steps.some((step) => step.abandoned) });
}

export const stepLink = ({ topic, id }) => link(jobHref({ topic }, id), `${id} in ${topic}`);

function outcome(step) {
  if (step.error || step.status === "dead") return make("span", { class: "error" }, failure(step));
  return "result" in step ? make("code", { class: "clamped" }, step.result.slice(0, RESULT_CHARS)) : muted(step.resultError ?? "–");
}

function buttons(step) {
  const { topic, consumer, id, status } = step;
  const actions = consumer ? actionsFor(step).filter((action) => action !== "giveUpJobs") : [];
  return actions.map((action) => [actionButton(action, { topic, consumer, id, status }), " "]);
}

export function stepsCard({ steps, truncated, error }, query) {
  if (error) return card("Steps", null, empty(error));
  const counts = new Map(query.status ? [[query.status, 0]] : []);
  for (const status of steps.map(shownStatus)) counts.set(status, (counts.get(status) ?? 0) + 1);
  const choices = [["", `All ${exact(steps.length)} steps`], ...[...counts].map(([status, total]) => [status, `${statusName(status)}: ${exact(total)}`])];
  const matching = steps.filter((step) => !query.status || shownStatus(step) === query.status);
  const offset = Number(query.offset ?? 0);
  const shown = matching.slice(offset, offset + PAGE_SIZE);
  const columns = [
    { title: "Step", class: "text", cell: stepLink },
    { title: "After", cell: ({ parent }) => (parent === null ? muted("–") : steps[parent].id) },
    steps.some((step) => step.partitionKey) && { title: "Key", class: "text", cell: ({ partitionKey }) => (partitionKey ? userText(partitionKey) : muted("–")) },
    { title: "Status", cell: statusBadge },
    PROGRESS,
    TRIES,
    { title: "Duration", class: "n", cell: (step) => duration(step.runningMs ?? step.durationMs) },
    { title: "Result or error", class: "text outcome", cell: outcome },
    { title: "Actions", class: "n", cell: buttons },
  ];
  return card(
    "Steps",
    [filters(select({ name: "status", "aria-label": "Status" }, choices)), refreshButton()],
    truncated && empty("The job has more steps than job_steps_max, so the later ones are not listed."),
    table(columns, shown, { key: ({ topic, id }) => `${topic}/${id}`, none: "No step has this status." }),
    (matching.length > PAGE_SIZE || offset > 0) && offsetPager(shown.length, matching.length),
  );
}
