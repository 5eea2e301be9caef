// The actions on a consumer's rates, and on the limits that single keys have of their own.

import { request, topicPath } from "./api.js";
import { make } from "./dom.js";
import { count, limitText } from "./format.js";
import { exactDuration, fieldRow, input, post, readDuration } from "./forms.js";
import { forgetLimits } from "./key_limits.js";
import { nameOf } from "./route.js";
import { userKey } from "./widgets.js";

const RATES = { rate: "All deliveries", ratePerKey: "Deliveries of each key" };
const PERIOD_MS = 1000;
const PERIOD_DAYS_MAX = 31;

const rateFields = (name, rate, legend = RATES[name], placeholder = "No limit") =>
  make(
    "fieldset",
    {},
    make("legend", {}, legend),
    fieldRow(
      input(`${name}.messages`, "Messages", { type: "number", min: 1, value: rate?.messages, placeholder }),
      input(`${name}.per`, "In", { value: exactDuration(rate?.perMs ?? PERIOD_MS) }),
      input(`${name}.burst`, "At once", { type: "number", min: 1, value: rate?.burst, placeholder: "Default" }),
    ),
  );

// An empty "Messages" removes the rate, so whatever else the user has typed into its row would be lost.
function readRate(name, values, initial) {
  const [messages, per, burst] = ["messages", "per", "burst"].map((part) => values[`${name}.${part}`]);
  if (!messages) {
    const isTyped = (part) => ![initial[`${name}.${part}`], ""].includes(values[`${name}.${part}`]);
    if (isTyped("per") || isTyped("burst")) throw new Error('A rate needs its number of "Messages". Enter that, or empty "In" and "At once"');
    return null;
  }
  const perMs = readDuration(per, "The period");
  if (perMs > PERIOD_DAYS_MAX * 864e5) throw new Error(`The period of a rate can be at most ${PERIOD_DAYS_MAX} days`);
  return { messages: Number(messages), perMs, burst: Number(burst) || undefined };
}

const consumerPath = ({ topic, consumer }) => topicPath(topic, "consumers", consumer);
const limitsPath = ({ topic }) => topicPath(topic, "key-limits");
const limitsOf = async (target, key) => (await request(`${limitsPath(target)}?${new URLSearchParams({ key })}`)).limits[0];

const limitFields = ({ maxInFlight, rate } = {}) => [
  input("maxInFlight", "Running jobs", { type: "number", min: 1, value: maxInFlight, placeholder: "As for all keys" }),
  rateFields("rate", rate, "Deliveries", "As for all keys"),
];

const readLimits = (values, initial) => ({ maxInFlight: Number(values.maxInFlight) || null, rate: readRate("rate", values, initial) });
const saveLimits = (target, partitionKey, limits) => post(limitsPath(target), { partitionKey, ...limits }).finally(forgetLimits);

const LIMITS = {
  anyRole: ["limit", "manage"],
  confirmation: "Save",
  done({ maxInFlight, rate }) {
    const parts = [maxInFlight && count(maxInFlight, "running job"), rate && `deliveries of ${limitText(rate)}`].filter(Boolean);
    return parts.length ? `Saved the key's limits: ${parts.join(", and ")}` : "The key has no limits of its own now";
  },
};

export const LIMIT_ACTIONS = {
  editRates: {
    label: "Edit rates",
    confirmation: "Save",
    role: "manage",
    title: (target) => `Rates of ${nameOf(target)}`,
    isEditor: true,
    text: "A rate limits all its workers together, and counts retries too.",
    prepare: async (target) => ({ known: await request(consumerPath(target)) }),
    fields: ({ known }) => Object.keys(RATES).map((name) => rateFields(name, known[name])),
    send(target, values) {
      const rateIn = (given, name) => readRate(name, given, target.initial);
      const changed = Object.keys(RATES).filter((name) => JSON.stringify(rateIn(values, name)) !== JSON.stringify(rateIn(target.initial, name)));
      return request(consumerPath(target), { method: "PATCH", body: Object.fromEntries(changed.map((name) => [name, rateIn(values, name)])) });
    },
    done(consumer, { sole }) {
      const shown = (rate) => (rate ? limitText(rate) : "no limit");
      return `Saved the rates of ${nameOf({ ...consumer, sole })}. All deliveries: ${shown(consumer.rate)}. Each key: ${shown(consumer.ratePerKey)}`;
    },
  },
  limitKey: {
    ...LIMITS,
    label: "Limit",
    title: ({ key }) => ["Limits of the key ", userKey(key)],
    isEditor: ({ typed }) => !typed,
    text: ({ typed }) =>
      `${typed ? "The key already has limits, which are shown together with yours. " : ""}They replace the limit and the rate for all keys. Empty a field to remove that limit of this key.`,
    prepare: async (target) => ({ known: await limitsOf(target, target.key) }),
    fields: ({ known, typed }) => limitFields({ maxInFlight: typed?.maxInFlight ?? known?.maxInFlight, rate: typed?.rate ?? known?.rate }),
    send: (target, values) => saveLimits(target, target.key, readLimits(values, target.initial)),
  },
  limitAnyKey: {
    ...LIMITS,
    label: "Limit a key",
    title: ({ topic }) => `Limit a key of ${topic}`,
    text: "For an empty field, the limit for all keys applies. If the key has limits already, you see them before they change.",
    fields: () => [input("key", "Key", { required: true, maxlength: 256 }), limitFields()],
    async send(target, values) {
      const [{ key }, typed] = [values, readLimits(values, target.initial)];
      return (await limitsOf(target, key)) ? { next: { ...target, key, typed, action: "limitKey" } } : saveLimits(target, key, typed);
    },
  },
  removeLimits: {
    ...LIMITS,
    label: "Remove",
    confirmation: "Remove",
    tone: "danger",
    title: ({ key }) => ["Remove the limits of the key ", userKey(key), "?"],
    text: "The limit and the rate for all keys then apply to it.",
    send: (target) => saveLimits(target, target.key, {}),
  },
};
