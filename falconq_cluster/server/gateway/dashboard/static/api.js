// Sends requests to the node that served this page. All paths are relative, so a proxy may add a prefix.

const TOKEN = "falconq-token";
const SHARD = "falconq-shard";
const TIMEOUT_MS = 12000; // The node gives up after ten seconds, and then says why.
export const ROOT = new URL("../", import.meta.url);

// The node refused a request; see docs/reference/errors.md.
export class Problem extends Error {
  constructor(status, { detail = `the request failed with status ${status}`, details = {} } = {}) {
    super(detail);
    this.status = status;
    this.details = details;
  }
}

// The node did not respond.
export class NoResponse extends Error {}

// The token is kept for this tab only, until the tab is closed.
export const token = {
  get value() {
    return sessionStorage.getItem(TOKEN);
  },
  set value(text) {
    text ? sessionStorage.setItem(TOKEN, text) : sessionStorage.removeItem(TOKEN);
  },
};

// `shown` is the shard that the routes below v1/cluster last responded for; it stays null in a cluster without shards.
// `wanted` is sent with those requests. `chosen` is the user's last choice, and is kept for this tab.
export const shard = {
  shown: null,
  wanted: null,
  get chosen() {
    return sessionStorage.getItem(SHARD);
  },
  set chosen(name) {
    name ? sessionStorage.setItem(SHARD, name) : sessionStorage.removeItem(SHARD);
  },
};

export const IN_LIST = { raw: { 3: ["message", "progress"] } };

// Returns the response's JSON. `raw` maps a depth to the names of fields that become strings with their stored bytes.
export async function request(path, { method = "GET", body, headers = {}, raw, timeoutMs = TIMEOUT_MS } = {}) {
  const options = { method, headers: { ...headers }, cache: "no-store", signal: AbortSignal.timeout(timeoutMs) };
  // The browser would not send such a header, and that would look like a node that does not respond.
  if (/[^ -~]/.test(token.value ?? "")) throw new Problem(401, { detail: "the token has a character that no token has" });
  if (token.value) options.headers.Authorization = `Bearer ${token.value}`;
  if (body !== undefined) {
    options.headers["Content-Type"] = "application/json";
    options.body = typeof body === "string" ? body : JSON.stringify(body);
  }
  const url = new URL(path, ROOT);
  // A change must name its shard, also when that is the node's own.
  const named = method === "GET" ? shard.wanted : shard.shown;
  if (named && path.startsWith("v1/cluster") && !url.searchParams.has("shard")) url.searchParams.set("shard", named);
  let response, text;
  try {
    response = await fetch(url, options);
    text = await response.text();
  } catch (error) {
    throw new NoResponse(error.message);
  }
  if (response.status === 204) text = "[]"; // A long poll of a stream has ended without messages.
  else if (!response.headers.get("Content-Type")?.includes("json")) {
    if (response.status >= 500) throw new NoResponse(`a proxy responded with status ${response.status}`);
    const detail = `a proxy responded to ${path.split("?")[0]} with status ${response.status}; let it forward every path`;
    throw new Problem(response.status, { detail });
  }
  if (!response.ok) throw new Problem(response.status, JSON.parse(text));
  if (path === "v1/cluster") shard.shown = response.headers.get("FalconQ-Shard");
  const found = JSON.parse(raw ? quoteFields(text, raw) : text);
  if (response.headers.has("ETag")) found.etag = response.headers.get("ETag").replace(/^W\//, ""); // A proxy that compresses weakens it.
  if (response.headers.has("FalconQ-Unchanged")) found.unchanged = response.headers.get("FalconQ-Unchanged");
  if (response.headers.has("Stream-Next-Offset"))
    Object.assign(found, { streamOffset: response.headers.get("Stream-Next-Offset"), isUpToDate: response.headers.has("Stream-Up-To-Date") });
  const lateShards = response.headers.get("FalconQ-Late-Shards");
  return lateShards ? { ...found, lateShards: lateShards.split(",") } : found;
}

// JSON.parse would turn 19.90 into 19.9 and drop repeated keys, so the text of each such field is cut out before it.
function quoteFields(text, raw) {
  let [result, copied, depth, start, startDepth] = ["", 0, 0, -1, 0];
  for (let index = 0; index < text.length; index += 1) {
    const character = text[index];
    if (character === '"') {
      const name = start < 0 && raw[depth]?.find((each) => text.startsWith(`"${each}":`, index));
      if (name) [start, startDepth] = [index + `"${name}":`.length, depth];
      for (index += 1; index < text.length && text[index] !== '"'; index += 1) if (text[index] === "\\") index += 1;
      continue;
    }
    if (start >= 0 && depth === startDepth && (character === "," || character === "}")) {
      result += text.slice(copied, start) + JSON.stringify(text.slice(start, index));
      [copied, start] = [index, -1];
    }
    if (character === "{" || character === "[") depth += 1;
    else if (character === "}" || character === "]") depth -= 1;
  }
  return result + text.slice(copied);
}

// Describes a failed request in a sentence.
export function explain(error) {
  if (error instanceof NoResponse) return "The node did not respond in time.";
  return `${error.message[0].toUpperCase()}${error.message.slice(1).replace(/\.$/, "")}.`;
}

// Resolves to the promise's result, or to { error } if a request failed.
export const settled = (promise) =>
  promise.catch((error) => {
    if (error instanceof Problem || error instanceof NoResponse) return { error: explain(error), isForbidden: error.status === 403 };
    throw error;
  });

// Builds a query string from the parameters that have a value.
export function search(parameters) {
  const text = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== "")));
  return text && `?${text}`;
}

export const get = (path, parameters = {}, options = {}) => settled(request(path + search(parameters), options));

export const topicPath = (...segments) => ["v1/topics", ...segments.map(encodeURIComponent)].join("/");

// Checks whether anything responds at this address. The browser does not let this page read the response.
export function isAlive(address) {
  const options = { mode: "no-cors", credentials: "omit", signal: AbortSignal.timeout(2000) };
  return fetch(`${location.protocol}//${address}/livez`, options).then(Boolean, () => false);
}
