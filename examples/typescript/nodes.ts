import { client } from "./client/client.gen";

const LOCAL = "http://localhost:8081,http://localhost:8082,http://localhost:8083";
const NODES = (process.env.FALCONQ_URL ?? LOCAL).split(",");
const PATIENCE_MS = 60_000;

async function fetchFromAnyNode(input: RequestInfo | URL, init?: RequestInit): Promise<Response> {
  const request = new Request(input, init);
  const { method, headers } = request;
  const { pathname, search } = new URL(request.url);
  const body = (await request.text()) || undefined;
  const deadline = Date.now() + PATIENCE_MS;
  while (true) {
    let waitSeconds = 0.1;
    try {
      const signal = AbortSignal.timeout(30_000);
      const response = await fetch(NODES[0] + pathname + search, { method, headers, body, signal });
      if (![429, 503, 504].includes(response.status) || Date.now() > deadline) return response;
      waitSeconds = Number(response.headers.get("Retry-After") ?? 1);
    } catch (error) {
      if (Date.now() > deadline) throw error; // Until then: the node died, or is not there.
    }
    NODES.push(NODES.shift()!);
    await new Promise((resolve) => setTimeout(resolve, waitSeconds * 1000));
  }
}

client.setConfig({ baseUrl: NODES[0], fetch: fetchFromAnyNode });
