// The actions on schedules, and their editor.

import { request, topicPath } from "./api.js";
import { make } from "./dom.js";
import { dateTime } from "./format.js";
import { NAME, checkbox, exactDuration, field, fieldRow, input, onConflict, post, randomKey, readDuration, remove } from "./forms.js";
import { loadSchema } from "./settings.js";
import { select } from "./widgets.js";

const PUBLISHING = ["manage", "publish"];
const schedulePath = ({ topic, schedule }, ...more) => topicPath(topic, "schedules", schedule, ...more);

const editorFields = (known) => [
  field("Runs", select({ name: "timing" }, [["cron", "By a cron expression"], ["interval", "At an interval"]], known.everyMs ? "interval" : "cron")),
  make(
    "div",
    { class: "for-cron" },
    fieldRow(
      input("cron", "Cron expression", { value: known.cron, placeholder: "30 2 * * *", spellcheck: "false" }),
      input("timeZone", "Time zone", { value: known.timeZone, placeholder: "UTC" }),
    ),
  ),
  make("div", { class: "for-interval" }, input("every", "Interval", { value: exactDuration(known.everyMs), placeholder: "Such as 30s or 2h" })),
  field("Message, as JSON", make("textarea", { name: "message", rows: 4, required: true, spellcheck: "false" }, known.message)),
  fieldRow(input("partitionKey", "Key (optional)", { value: known.partitionKey }), input("priority", "Priority (optional)", { value: known.priority })),
  input("keepOutcome", "Keep the outcome of each run for (optional)", { value: exactDuration(known.keepOutcomeMs), placeholder: "Such as 1h or 7d" }),
  checkbox("skipIfUnsettled", "Skip a run while the previous job is unfinished", known.skipIfUnsettled),
  checkbox("catchesUp", "Run once after an outage has missed runs", known.missed !== "skip"),
];

// A PUT replaces the whole schedule, so the settings that the editor does not show are sent as they were.
async function save(target, known, values, headers) {
  const { schema, error } = await loadSchema("/v1/topics/{topic}/schedules/{schedule}");
  if (error) throw new Error(error);
  try {
    JSON.parse(values.message);
  } catch {
    throw new Error("The message is not valid JSON. Put plain text in double quotes");
  }
  const isCron = values.timing === "cron";
  if (isCron && !values.cron.trim()) throw new Error("Enter the cron expression");
  const settings = {
    ...Object.fromEntries(Object.keys(schema.properties).map((name) => [name, known[name] ?? undefined])),
    message: undefined,
    cron: isCron ? values.cron.trim() : undefined,
    timeZone: (isCron && values.timeZone.trim()) || undefined,
    everyMs: isCron ? undefined : readDuration(values.every, "The interval"),
    partitionKey: values.partitionKey || undefined,
    priority: values.priority === String(known.priority) ? known.priority : values.priority || undefined,
    keepOutcomeMs: values.keepOutcome.trim() ? readDuration(values.keepOutcome, "The time to keep outcomes") : undefined,
    skipIfUnsettled: Boolean(values.skipIfUnsettled),
    missed: values.catchesUp ? "once" : "skip",
  };
  const body = `{"message":${values.message},${JSON.stringify(settings).slice(1)}`;
  return request(schedulePath(target), { method: "PUT", body, headers });
}

const nextRun = ({ nextRunAt }) => (nextRunAt ? `. Its next run is at ${dateTime(nextRunAt)}` : "");
const saved = (schedule) => `Saved schedule ${schedule.schedule}${nextRun(schedule)}`;

// A schedule would create its topic, where no worker waits if the name is mistyped.
async function checkTopic({ topic, createsTopic }, form) {
  const isMissing = await request(topicPath(topic)).then(() => false, (error) => error.status === 404 || Promise.reject(error));
  if (!isMissing || createsTopic) return;
  if (!form.elements.createsTopic) form.querySelector(".field-row").after(checkbox("createsTopic", "Create the topic too"));
  throw new Error(`There is no topic ${topic}. Correct its name, or tick "Create the topic too"`);
}

export const SCHEDULE_ACTIONS = {
  createSchedule: {
    label: "Create schedule",
    role: PUBLISHING,
    title: ({ topic }) => (topic ? `Create a schedule in ${topic}` : "Create a schedule"),
    fields: ({ topic }) => [fieldRow(!topic && input("topic", "Topic", NAME), input("schedule", "Name", NAME)), editorFields({})],
    async send(target, values, form) {
      if (!target.topic) await checkTopic(values, form);
      return save({ ...values, ...target }, {}, values, { "If-None-Match": "*" }).catch(onConflict(`The schedule ${values.schedule} already exists`));
    },
    done: saved,
  },
  editSchedule: {
    label: "Edit",
    confirmation: "Save",
    role: [...PUBLISHING, "consume"],
    isEditor: true,
    title: ({ schedule }) => `Edit ${schedule}`,
    text: ({ known }) => (known.owner ? `Its runs count toward the quotas of ${known.owner}. Once you save, they count toward those of your token.` : "Its next run stays as it is, unless you change when it runs."),
    prepare: async (target) => ({ known: await request(schedulePath(target), { raw: { 1: ["message"] } }) }),
    fields: ({ known }) => editorFields(known),
    done: saved,
    send: (target, values) =>
      save(target, target.known, values, { "If-Match": target.known.etag }).catch(onConflict("Somebody else has changed the schedule. Open the editor again to see it")),
  },
  runSchedule: {
    label: "Run now",
    role: PUBLISHING,
    title: ({ schedule }) => `Run ${schedule} now?`,
    text: "This publishes its message. Its next run stays as it is.",
    send: (target, _values, form) => post(schedulePath(target, "run"), undefined, { "Idempotency-Key": (form.sent ??= randomKey()) }),
    done: ({ lastRun }) => `Published message ${lastRun.id}`,
  },
  pauseSchedule: {
    label: "Pause",
    role: "manage",
    title: ({ schedule }) => `Pause ${schedule}?`,
    text: "It publishes nothing until you resume it. The runs in between are left out.",
    send: (target) => post(schedulePath(target, "pause")),
    done: ({ schedule }) => `Paused ${schedule}`,
  },
  resumeSchedule: {
    label: "Resume",
    role: PUBLISHING,
    title: ({ schedule }) => `Resume ${schedule}?`,
    text: "It runs again from its next time on.",
    send: (target) => post(schedulePath(target, "resume")),
    done: (schedule) => `Resumed ${schedule.schedule}${nextRun(schedule)}`,
  },
  deleteSchedule: {
    label: "Delete",
    role: "manage",
    tone: "danger",
    title: ({ schedule }) => `Delete ${schedule}?`,
    text: "It runs no more. The messages that it has published stay.",
    send: (target) => remove(schedulePath(target)),
    done: ({ schedule }) => `Deleted schedule ${schedule}`,
  },
};
