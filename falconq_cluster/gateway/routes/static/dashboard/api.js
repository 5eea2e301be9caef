// Requests to the node that this page came from, with the token that somebody typed.
//
// The token is kept in sessionStorage: for this tab alone, until it is closed.

const TOKEN = "falconq-token";
const ANSWER_MS = 5000;
const ROOT = new URL("../", import.meta.url);

// An answer that is an error, as the node describes it: docs/errors.md.
export class Problem extends Error {
  constructor(status, { code = "internal", detail = "the node answered without a reason" } = {}) {
    super(detail);
    Object.assign(this, { status, code });
  }
}

// No answer: the node is down, or the network between.
export class Silence extends Error {}

export const token = {
  get value() {
    return sessionStorage.getItem(TOKEN);
  },
  set value(text) {
    text ? sessionStorage.setItem(TOKEN, text) : sessionStorage.removeItem(TOKEN);
  },
};

// A whole number that JavaScript would round stays as it was written, where the browser can do that.
const exactly = (_name, value, context) =>
  typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source) && JSON.rawJSON
    ? JSON.rawJSON(context.source)
    : value;

// The answer's JSON. Throws: Problem, Silence.
export async function ask(path, { method = "GET", body, headers = {} } = {}) {
  const options = { method, headers: { ...headers }, cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS) };
  if (token.value) options.headers.Authorization = `Bearer ${token.value}`;
  if (body !== undefined) {
    options.headers["Content-Type"] ??= "application/json";
    options.body = typeof body === "string" ? body : JSON.stringify(body);
  }
  let response, answer;
  try {
    response = await fetch(new URL(path, ROOT), options);
    answer = response.status === 204 ? null : JSON.parse(await response.text(), exactly);
  } catch (error) {
    throw new Silence(error.message);
  }
  if (!response.ok) throw new Problem(response.status, answer);
  return answer;
}

// Calls `take` with the JSON of each Server-Sent Event, until the stream ends or `signal` aborts it. Throws: Problem, Silence.
// EventSource can't send a token, and does not notice a node that hangs.
export async function follow(path, signal, take) {
  const stop = new AbortController();
  const abort = () => stop.abort();
  const headers = { Accept: "text/event-stream", ...(token.value && { Authorization: `Bearer ${token.value}` }) };
  const inTime = async (promise) => {
    const timer = setTimeout(abort, ANSWER_MS);
    try {
      return await promise;
    } catch (error) {
      throw new Silence(error.message);
    } finally {
      clearTimeout(timer);
    }
  };
  signal.addEventListener("abort", abort);
  try {
    const response = await inTime(fetch(new URL(path, ROOT), { headers, cache: "no-store", signal: stop.signal }));
    if (!response.ok) throw new Problem(response.status, await inTime(response.json()));
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", part; !(part = await inTime(reader.read())).done && !signal.aborted; ) {
      const lines = (rest + part.value).split("\n");
      rest = lines.pop();
      for (const line of lines) if (line.startsWith("data: ")) take(JSON.parse(line.slice(6)));
    }
  } finally {
    signal.removeEventListener("abort", abort);
    abort();
  }
}

const segment = (text) => encodeURIComponent(text).replaceAll("%3A", ":");
export const topicPath = (topic, ...more) => ["v1/topics", ...[topic, ...more].map(segment)].join("/");

// Whether a program answers at this address. Its answer can't be read from here, and need not be.
export async function lives(address) {
  try {
    await fetch(`${location.protocol}//${address}/livez`, {
      mode: "no-cors",
      credentials: "omit",
      signal: AbortSignal.timeout(2000),
    });
    return true;
  } catch {
    return false;
  }
}
