// Everything that the dashboard can change. An action says in a dialog what it will do, and its button is shown only to
// tokens with its role. If the node refuses, the dialog stays open and shows why.

import { NoResponse, explain, request, topicPath } from "./api.js";
import { make, toast } from "./dom.js";
import { count, exact } from "./format.js";
import { NAME, checkbox, exactDuration, field, fieldRow, input, post, randomKey, readDuration, remove, textOf } from "./forms.js";
import { JOB_ACTIONS } from "./job_actions.js";
import { href, nameOf } from "./route.js";
import { SCHEDULE_ACTIONS } from "./schedule_actions.js";
import { loadSchema, newTopic, onTopicConflict, plan, settingsFields, tryTopic } from "./settings.js";
import { store } from "./store.js";
import { select, userText } from "./widgets.js";

const NO_CHANGE = "Nothing was changed.";
const BASIC_SETTINGS = ["partitions", "levels", "defaultPriority", "workQueue"];

const consumerPath = ({ topic, consumer }, ...more) => topicPath(topic, "consumers", consumer, ...more);

const RATES = { rate: "All deliveries", ratePerKey: "Deliveries of each key" };

const rateFields = (name, rate, legend = RATES[name], placeholder = "No limit") =>
  make(
    "fieldset",
    {},
    make("legend", {}, legend),
    fieldRow(
      input(`${name}.messages`, "Messages", { type: "number", min: 1, value: rate?.messages, placeholder }),
      input(`${name}.per`, "In", { value: exactDuration(rate?.perMs ?? 1000) }),
      input(`${name}.burst`, "At once", { type: "number", min: 1, value: rate?.burst, placeholder: "Default" }),
    ),
  );

function readRate(name, values) {
  const [messages, per, burst] = ["messages", "per", "burst"].map((part) => values[`${name}.${part}`]);
  return messages ? { messages: Number(messages), perMs: readDuration(per, "The period"), burst: Number(burst) || undefined } : null;
}

const limitsPath = ({ topic }) => topicPath(topic, "key-limits");

const limitFields = ({ maxInFlight, rate } = {}) => [
  input("maxInFlight", "Running jobs", { type: "number", min: 1, value: maxInFlight, placeholder: "As for all keys" }),
  rateFields("rate", rate, "Deliveries", "As for all keys"),
];

async function saveLimits(target, values) {
  const limits = { maxInFlight: Number(values.maxInFlight) || null, rate: readRate("rate", values) };
  await post(limitsPath(target), { partitionKey: target.key ?? values.key, ...limits });
  return limits.maxInFlight || limits.rate ? "Saved the key's limits." : "The key has no limits of its own now.";
}

const withWarnings = (done, warnings) => (warnings ? { title: `${done}, with a warning`, content: warnings.map((text) => make("p", {}, text)) } : `${done}.`);

async function saveSettings({ topic, version, body }) {
  const options = { method: "PATCH", body, headers: { "If-Match": `"${version}"` } };
  const { warnings } = await request(topicPath(topic), options).catch(onTopicConflict({ topic, version }));
  return withWarnings(`Saved the settings of ${topic}`, warnings);
}

async function seek(target) {
  const { missing } = await post(consumerPath(target, "seek"), { to: target.position });
  const warnings = missing?.map(({ partitionID, wholeFrom }) => `Partition ${partitionID} no longer has all messages below offset ${wholeFrom}.`);
  return withWarnings(`Moved ${nameOf(target)} to the new position`, warnings);
}

// Resolves to the number of unfinished jobs that the consumer would pass, and to whether its topic then deletes them.
async function trySeek(target, position) {
  const [{ wouldSkip }, info] = await Promise.all([post(`${consumerPath(target, "seek")}?dryRun=true`, { to: position }), request(topicPath(target.topic))]);
  return { skippedCount: wouldSkip, deletesFinished: Boolean(info.retention.acked), hasOthers: info.stored.consumers > 1 };
}

function fateOfSkipped({ deletesFinished, hasOthers }) {
  if (!deletesFinished) return "They count as finished for it, so the topic's limits may remove them.";
  return `The queue deletes them${hasOthers ? " once its other consumers have finished them" : ""}. It can't be undone.`;
}

async function readStored({ topic }) {
  const { stored, deadLetters, deadLetterTopic } = await request(topicPath(topic));
  return { stored, deadLetters, deadLetterTopic };
}

// `prepare(target)` adds to the target before the dialog opens. `run(target, values, form)` sends the request, and returns
// a confirmation, a report { title, content } that the user must read, or { next } with the target of an action that asks
// again. `needsName` makes the user type the topic. An action with `isEditor` is not run if no field has changed.
const ACTIONS = {
  ...JOB_ACTIONS,
  ...SCHEDULE_ACTIONS,
  createTopic: {
    label: "Create topic",
    role: "manage",
    tone: "primary",
    isWide: true,
    title: () => "Create a topic",
    async fields() {
      const { schema, error } = await loadSchema();
      if (error) throw new Error(error);
      const defaults = await tryTopic(newTopic(), {});
      const part = (isBasic) => settingsFields(schema, defaults, { isShown: (name) => BASIC_SETTINGS.includes(name) === isBasic });
      return [input("topic", "Name", NAME), part(true), make("details", {}, make("summary", {}, "More settings"), part(false))];
    },
    async run(_target, { topic }, form) {
      const options = { method: "PUT", body: (await plan(form, { topic })).body, headers: { "If-None-Match": "*" } };
      const { warnings } = await request(topicPath(topic), options).catch(onTopicConflict({ topic }));
      location.hash = href("topics", topic);
      return withWarnings(`Created topic ${topic}`, warnings);
    },
  },
  saveSettings: {
    async run({ topic, version }, _values, form) {
      const { body, result } = await plan(form, { topic, version });
      if (!Object.keys(body).length) return NO_CHANGE;
      const planned = { topic, version, body, removal: result.wouldRemove };
      return planned.removal.messages ? { next: { ...planned, action: "removeMessages" } } : saveSettings(planned);
    },
  },
  removeMessages: {
    confirmation: "Save and remove",
    tone: "danger",
    needsName: ({ removal }) => removal.unfinished > 0,
    title: ({ topic, removal }) => `Remove up to ${count(removal.messages, "message")} from ${topic}?`,
    text: ({ removal: { unfinished } }) =>
      `The new settings remove them at once. ${unfinished ? `Up to ${exact(unfinished)} of them are unfinished, and would be lost.` : "Every consumer has finished them."} It can't be undone.`,
    run: saveSettings,
  },
  publish: {
    label: "Publish",
    role: "publish",
    tone: "primary",
    title: ({ topic }) => `Publish to ${topic}`,
    async fields({ topic }) {
      const { levels, defaultPriority } = await request(topicPath(topic));
      return [
        field("Message, as JSON or text", make("textarea", { name: "message", rows: 5, required: true, spellcheck: "false" })),
        field("Priority", select({ name: "priority" }, levels.toReversed().map((level) => [level, level]), defaultPriority || levels[0])),
        input("partitionKey", "Key (optional)", { maxlength: 256 }),
        input("delay", "Delay in seconds (optional)", { type: "number", min: 0, step: "any" }),
      ];
    },
    async run({ topic }, { message, priority, partitionKey, delay }, form) {
      const options = { priority, partitionKey: partitionKey || undefined, delayMs: delay ? Math.round(delay * 1000) : undefined };
      const body = `{"message":${asJson(message)},${JSON.stringify(options).slice(1)}`;
      // Submitting the same form again reuses the key, so a retry after a timeout publishes only once.
      if (form.sent?.body !== body) form.sent = { body, key: randomKey() };
      const { id } = await post(topicPath(topic, "messages"), body, { "Idempotency-Key": form.sent.key });
      return `Published message ${id}.`;
    },
  },
  purge: {
    label: "Purge",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Purge ${topic}?`,
    prepare: readStored,
    text: ({ stored }) => `This deletes ${count(stored.messages, "stored message")}, for every consumer. The topic, its settings, its consumers and the outcomes of its jobs stay.`,
    fields: ({ stored }) => checkbox("delayed", `Also delete ${count(stored.delayed, "delayed message")}`),
    async run({ topic }, { delayed }) {
      const purged = await post(topicPath(topic, "purge") + (delayed ? "?delayed=true" : ""));
      return `Purged ${count(purged.count, "message")} from ${topic}.`;
    },
  },
  deleteOutcomes: {
    label: "Delete outcomes",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Delete the outcomes of ${topic}?`,
    text: "This deletes all results, also of jobs that another consumer has not finished. Jobs whose messages are gone become unknown. Messages and dead letters stay. It can't be undone.",
    run: ({ topic }) => remove(topicPath(topic, "outcomes")).then(() => `Deleting the outcomes of ${topic}.`),
  },
  deleteTopic: {
    label: "Delete topic",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Delete ${topic}?`,
    prepare: readStored,
    text: ({ stored, deadLetters, deadLetterTopic }) =>
      `This deletes the topic with ${count(stored.messages + stored.delayed, "message")}, its settings, its consumers and its schedules. It can't be undone.` +
      (deadLetters ? ` Dead jobs stay in the topic ${deadLetterTopic} unless you delete them too, and a new topic of this name does not get them.` : ""),
    fields: ({ deadLetters, deadLetterTopic }) => (deadLetters ? checkbox("withLetters", `Also delete ${deadLetterTopic} with all its dead jobs`) : []),
    async run({ topic }, { withLetters }) {
      const { kept } = await remove(topicPath(topic) + (withLetters ? "?deadLetters=true" : ""));
      location.hash = href("topics");
      return `Deleted topic ${topic}.${kept.deadLetters ? ` The topic ${kept.deadLetterTopic} keeps ${count(kept.deadLetters, "dead job")}.` : ""}`;
    },
  },
  editRates: {
    label: "Edit rates",
    confirmation: "Save",
    role: "manage",
    title: (target) => `Rates of ${nameOf(target)}`,
    isEditor: true,
    text: "A rate limits all its workers together, and counts retries too.",
    prepare: async (target) => ({ known: await request(consumerPath(target)) }),
    fields: ({ known }) => Object.keys(RATES).map((name) => rateFields(name, known[name])),
    async run(target, values) {
      const isChanged = (name) => JSON.stringify(readRate(name, values)) !== JSON.stringify(readRate(name, target.initial));
      const changed = Object.keys(RATES).filter(isChanged).map((name) => [name, readRate(name, values)]);
      await request(consumerPath(target), { method: "PATCH", body: Object.fromEntries(changed) });
      return `Saved the rates of ${nameOf(target)}.`;
    },
  },
  pause: {
    label: "Pause",
    role: "manage",
    title: (target) => `Pause ${nameOf(target)}?`,
    text: ({ isNew }) =>
      "Its workers receive no messages until you resume it, or until the time is over. " +
      (isNew ? 'This creates the consumer "default", which workers use if they name none.' : "They can still acknowledge what they hold."),
    fields: () => [input("forMs", "Length, if it should end by itself", { placeholder: "1h" })],
    run: (target, { forMs }) => post(consumerPath(target, "pause"), forMs ? { forMs: readDuration(forMs, "The length") } : undefined).then(() => `Paused ${nameOf(target)}.`),
  },
  limitKey: {
    label: "Limit",
    confirmation: "Save",
    anyRole: ["limit", "manage"],
    title: ({ key }) => ["Limits of the key ", userText(key)],
    isEditor: true,
    text: "They replace the limit and the rate for all keys. Empty a field to remove that limit of this key.",
    prepare: async (target) => ({ known: (await request(`${limitsPath(target)}?${new URLSearchParams({ key: target.key })}`)).limits[0] }),
    fields: ({ known }) => limitFields(known),
    run: saveLimits,
  },
  limitAnyKey: {
    label: "Limit a key",
    confirmation: "Save",
    anyRole: ["limit", "manage"],
    title: ({ topic }) => `Limit a key of ${topic}`,
    text: "These limits replace all that the key has of its own. For an empty field, the limit for all keys applies.",
    fields: () => [input("key", "Key", { required: true, maxlength: 256 }), limitFields()],
    run: saveLimits,
  },
  pauseKey: {
    label: "Pause",
    role: "manage",
    title: ({ key }) => ["Pause the key ", userText(key), "?"],
    text: "The workers receive no messages of this key until the pause ends. Other keys go on.",
    fields: () => [input("forMs", "Length", { value: "1h", required: true }), input("reason", "Reason", { maxlength: 200 })],
    run: (target, { forMs, reason }) => post(consumerPath(target, "pause"), { partitionKey: target.key, forMs: readDuration(forMs, "The length"), reason }).then(() => "Paused the key."),
  },
  resumeKey: {
    label: "Resume",
    role: "manage",
    title: ({ key }) => ["Resume the key ", userText(key), "?"],
    text: "The workers receive its messages again. Postponed jobs keep their own delays.",
    run: (target) => post(consumerPath(target, "resume"), { partitionKey: target.key }).then(() => "Resumed the key."),
  },
  resume: {
    label: "Resume",
    role: "manage",
    title: (target) => `Resume ${nameOf(target)}?`,
    text: "Its workers receive messages again.",
    run: (target) => post(consumerPath(target, "resume")).then(() => `Resumed ${nameOf(target)}.`),
  },
  seek: {
    label: "Seek",
    role: "manage",
    title: (target) => `Seek ${nameOf(target)}`,
    text: "All its leases end. It then receives everything from the new position on, even what it has acknowledged.",
    fields: () => [
      field("Position", select({ name: "to" }, [["earliest", "Earliest message"], ["latest", "Latest: only new messages"], ["time", "A time"], ["offset", "An offset"]], "")),
      make("div", { class: "for-time" }, input("time", "Time, in your time zone", { type: "datetime-local", step: 1 })),
      make("div", { class: "for-offset" }, input("offset", "Offset, in every partition", { type: "number", min: 0 })),
    ],
    async run(target, { to, time, offset }) {
      if ({ time, offset }[to] === "") throw new Error(`Enter the ${to}`);
      const position = { time: { time: new Date(time).toJSON() }, offset: { offset: Number(offset) } }[to] ?? to;
      const planned = { ...target, position, ...(await trySeek(target, position)) };
      return planned.skippedCount ? { next: { ...planned, action: "skipJobs" } } : seek(planned);
    },
  },
  skipJobs: {
    confirmation: "Skip the jobs",
    tone: "danger",
    needsName: true,
    title: ({ position, skippedCount }) => `Skip ${position === "latest" ? "" : "up to "}${count(skippedCount, "unfinished job")}?`,
    text: (target) => `The workers of ${nameOf(target)} will not receive them. ${fateOfSkipped(target)}`,
    run: seek,
  },
  deleteConsumer: {
    label: "Delete consumer",
    role: "manage",
    tone: "danger",
    title: ({ topic, consumer, sole }) => (sole ? `Delete the consumer of ${topic}?` : `Delete ${consumer}?`),
    prepare: (target) => trySeek(target, "latest"),
    needsName: ({ skippedCount, hasOthers }) => skippedCount > 0 && hasOthers,
    text(target) {
      const fate = target.hasOthers ? fateOfSkipped(target) : "They stay in the topic for its next consumer.";
      const jobs = `It has ${count(target.skippedCount, "unfinished job")}.${target.skippedCount ? ` ${fate}` : ""}`;
      return `${jobs} Its position, its settings and its leases are lost. A worker that pulls again may create it anew.`;
    },
    async run(target) {
      await remove(consumerPath(target));
      location.hash = href("topics", target.topic);
      return "Deleted the consumer.";
    },
  },
  transferLeadership: {
    label: "Transfer leadership",
    role: "admin",
    title: ({ node }) => `Transfer leadership to ${node}?`,
    text: "Writes pause for some milliseconds. No message is lost.",
    run: ({ node }) => post("v1/cluster/leader", { to: node }).then(() => `${node} is now the leader.`),
  },
  revokeToken: {
    label: "Revoke",
    role: "admin",
    tone: "danger",
    title: ({ token }) => `Revoke the token ${token}?`,
    text: "Programs that use it lose their access at once. It can't be undone.",
    run: ({ token }) =>
      remove(`v1/tokens/${encodeURIComponent(token)}`).then(
        ({ lateShards }) => `Revoked token ${token}.${lateShards ? ` It is still accepted by ${lateShards.join(", ")} until shard-0 is heard there.` : ""}`,
      ),
  },
};

function asJson(text) {
  try {
    JSON.parse(text);
    return text;
  } catch {
    return JSON.stringify(text);
  }
}

// An attribute that is merely present would read as an empty text, which counts as false.
const dataAttributes = (values) => Object.fromEntries(Object.entries(values).map(([key, value]) => [`data-${key}`, value === true ? "yes" : value]));

export function mayRun(action, topic) {
  const [{ role, anyRole }, has] = [ACTIONS[action], (each) => store.may(each, topic)];
  return anyRole ? anyRole.some(has) : [role].flat().every(has);
}

// Returns the button that opens the action's dialog, or null if the token lacks a role.
export function actionButton(action, target = {}, moreAttributes = {}) {
  if (!mayRun(action, target.topic)) return null;
  const [label, subject] = [labelOf(action, target), target.id ?? target.schedule ?? target.node ?? target.token];
  const attributes = { type: "button", class: ACTIONS[action].tone, "aria-haspopup": "dialog", "aria-label": subject && `${label}: ${subject}` };
  return make("button", { ...attributes, ...moreAttributes, ...dataAttributes({ ...target, action, do: "openDialog" }) }, label);
}

const labelOf = (action, target) => textOf(ACTIONS[action].label, target);

const dialog = document.getElementById("dialog");
// The fields of a closed dialog would keep ids that the settings page uses too.
dialog.addEventListener("close", () => dialog.open || dialog.replaceChildren());

const targets = new WeakMap(); // The form of a dialog -> what it acts on.
const heading = (text) => make("h2", { id: "dialog-title" }, text);
const closeButton = (text) => make("button", { type: "button", "data-do": "closeDialog" }, text);

function show(content, { isWide } = {}) {
  dialog.close(); // Opening it anew moves the focus into the new content.
  dialog.className = isWide ? "wide" : "";
  dialog.replaceChildren(content);
  dialog.showModal();
}

const valuesOf = (form) => Object.fromEntries(new FormData(form));

function needsName(target) {
  const { needsName: needs } = ACTIONS[target.action];
  return typeof needs === "function" ? needs(target) : needs;
}

export const openDialog = (button) => ask({ ...button.dataset });

async function ask(target) {
  const { title, text, prepare, fields, tone, isWide, confirmation, dismissal = "Cancel" } = ACTIONS[target.action];
  let controls;
  try {
    Object.assign(target, await prepare?.(target));
    controls = await fields?.(target);
  } catch (error) {
    return toast(explain(error));
  }
  const form = make(
    "form",
    { "data-do": "submit" },
    heading(title(target)),
    text && make("p", {}, textOf(text, target)),
    controls,
    Boolean(needsName(target)) && input("confirmation", `Type ${target.topic} to confirm`, { required: true }),
    make("p", { class: "error", role: "alert" }),
    make(
      "div",
      { class: "buttons" },
      closeButton(dismissal),
      make("button", { class: tone === "danger" ? "primary danger" : "primary" }, confirmation ?? labelOf(target.action, target)),
    ),
  );
  targets.set(form, { ...target, initial: valuesOf(form) });
  show(form, { isWide });
}

export const closeDialog = () => dialog.close();

// Runs the form's action, and returns whether it has been carried out.
export async function submit(form) {
  const target = targets.get(form) ?? form.dataset;
  const { run, isEditor } = ACTIONS[target.action];
  const values = valuesOf(form);
  const [message, button] = [form.querySelector(".error"), form.querySelector("button.primary")];
  button.disabled = true;
  message.textContent = "";
  try {
    if (needsName(target) && values.confirmation !== target.topic) throw new Error("The name does not match, so nothing was changed");
    const isUnchanged = isEditor && JSON.stringify(values) === JSON.stringify(target.initial);
    const outcome = isUnchanged ? NO_CHANGE : await run(target, values, form);
    if (outcome.next) {
      await ask(outcome.next);
      return false;
    }
    if (typeof outcome !== "string") show(make("div", {}, heading(outcome.title), outcome.content, make("div", { class: "buttons" }, closeButton("Close"))));
    else {
      toast(outcome);
      if (dialog.contains(form)) dialog.close();
    }
    return true;
  } catch (error) {
    message.textContent = explain(error) + (error instanceof NoResponse ? " The change may have been made all the same." : "");
    return false;
  } finally {
    button.disabled = false;
  }
}
