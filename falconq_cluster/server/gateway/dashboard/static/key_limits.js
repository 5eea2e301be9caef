// The card of the keys that have limits of their own. A node lists them in no useful order, so they are sorted here.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { exact, limitText, number } from "./format.js";
import { currentRoute, tabHref } from "./route.js";
import { PAGE_SIZE, card, empty, filters, link, muted, offsetPager, searchBox, table, userKey } from "./widgets.js";

const KEYS_PER_READ = 1000;
const KEYS_MAX = 10_000;
const PAUSE_MS_PER_KEY = 10; // A long list is read again less often.

let known = null; // { topic, limits, next, error, staleAt }
export const forgetLimits = () => (known = null);

async function readAll(topic) {
  const limits = [];
  let page = {};
  do {
    page = await get(topicPath(topic, "key-limits"), { max: KEYS_PER_READ, after: page.next });
    limits.push(...(page.limits ?? []));
  } while (page.next && limits.length < KEYS_MAX);
  limits.sort((a, b) => a.partitionKey.localeCompare(b.partitionKey, "en", { numeric: true }));
  return { topic, limits, next: page.next, error: page.error, staleAt: Date.now() + PAUSE_MS_PER_KEY * limits.length };
}

// Beyond the keys that were read, only the whole key is found.
export async function readLimits({ topic, stored }, { limitedKey: wanted = "" }) {
  if (!stored.keyLimits) return { limits: [] };
  const all = known?.topic === topic && known.staleAt > Date.now() ? known : (known = await readAll(topic));
  const limits = all.limits.filter(({ partitionKey: key }) => key.toLowerCase().includes(wanted.toLowerCase()));
  const isMissing = all.next && wanted && !limits.some((row) => row.partitionKey === wanted);
  const whole = isMissing ? ((await get(topicPath(topic, "key-limits"), { key: wanted })).limits ?? []) : [];
  return { ...all, limits: [...whole, ...limits] };
}

export const OWN_LIMITS = [
  { title: "Own limit", class: "n", cell: (row) => (row.maxInFlight ? number(row.maxInFlight) : muted("–")) },
  { title: "Own rate", class: "n", cell: (row) => (row.rate ? limitText(row.rate) : muted("–")) },
];

export function limitsCard(owner, { limits, next, error }, total, button) {
  const { limitedKey, keysOffset = 0 } = currentRoute().query;
  const keyCell = ({ partitionKey: key }) => {
    const attributes = { class: "name whole", title: key };
    return owner.consumer ? link(tabHref(owner, "waiting", { key }), userKey(key), attributes) : make("span", attributes, userKey(key));
  };
  const columns = [
    { title: "Key", class: "first", cell: keyCell },
    ...OWN_LIMITS,
    { title: "Actions", class: "n", cell: ({ partitionKey: key }) => ["limitKey", "removeLimits"].map((action) => [actionButton(action, { ...owner, key }), " "]) },
  ];
  const shown = limits.slice(Number(keysOffset), Number(keysOffset) + PAGE_SIZE);
  const none = limitedKey ? "No key with limits matches." : "No key has limits of its own.";
  return card(
    "Keys with limits of their own",
    [next && muted(`Only ${exact(KEYS_MAX)} of ${exact(total)} are listed. Enter a whole key to find any other.`), total > 0 && filters(searchBox("Key contains", "limitedKey")), button],
    error ? empty(error) : table(columns, shown, { key: (row) => row.partitionKey, none }),
    (limits.length > PAGE_SIZE || keysOffset > 0) && offsetPager(shown.length, limits.length, "keysOffset"),
  );
}
