/**
 * The nodes that a client knows, and which of them gets the next request. The client stays with one while that works.
 *
 * One rule keeps requests from dead nodes: an address that is in doubt must respond to `/livez` first. If no address
 * responds, the request is sent anyway. An address is in doubt
 * - if it has fallen silent,
 * - if it has not been heard for `KNOWN_MS`, while there is another to go to,
 * - or if the call's last request hung there although others got responses, as happens behind a load balancer.
 */

import { performance } from "./clock.js";
import { MIN_RELEASE } from "./errors.js";
import { DIRECT, type Fetch } from "./exchange.js";
import { Health, type SendProbe } from "./silence.js";

interface Address {
  /** The URL without a password or a final slash. */
  url: string;
  /** Basic authentication for a proxy, if the address has a user name. */
  authorization?: string;
}

export interface Node extends Address {
  health: Health;
}

const KNOWN_MS = 30_000;
/** The most probes before one request. */
const PROBES_MAX = 4;
/** How long a probe waits at an address that is only unheard. */
const UNHEARD_MS = 200;
/** The most that one probe takes of the time that a call has left. */
const SHARE = { unheard: 0.1, silent: 0.25 };

export class Nodes {
  readonly all: Node[];
  readonly healths: Health[];
  /** The index of the address at which calls begin. */
  #current: number;

  constructor(urls: string | readonly string[], fetch?: Fetch) {
    const words = (typeof urls === "string" ? urls.split(",") : (urls ?? [])).map((word) => word.trim());
    this.all = words.filter(Boolean).map((word) => {
      const address = parseAddress(word);
      const probe: SendProbe = (headers, signal) => {
        const init = { method: "GET", headers: headersFor(address, headers), ...DIRECT, signal };
        return (fetch ?? globalThis.fetch)(`${address.url}/livez`, init);
      };
      return { ...address, health: new Health(probe) };
    });
    if (this.all.length === 0) {
      throw new TypeError("no node is named; give addresses such as http://localhost:8081,http://localhost:8082");
    }
    this.healths = this.all.map(({ health }) => health);
    // Clients that start together spread over the nodes.
    this.#current = Math.floor(Math.random() * this.all.length);
  }

  /** Returns the addresses from the current one on. Those that a call has tried come later, and so do silent ones. */
  inOrder(tried?: ReadonlySet<Node>): Node[] {
    const rank = (node: Node) => (node.health.isResting ? 3 : tried?.has(node) ? 2 : Number(node.health.isSilent));
    return [...this.all.slice(this.#current), ...this.all.slice(0, this.#current)].sort((a, b) => rank(a) - rank(b));
  }

  /** Returns the current node, unless it may need a probe. */
  trusted(): Node | undefined {
    const node = this.all[this.#current] as Node;
    if (node.health.isSilent) this.leave(node);
    return node.health.isSilent || (this.all.length > 1 && isUnheard(node)) ? undefined : node;
  }

  /** Lets later calls begin at the next address. Concurrent calls that fail at one node move the client only once. */
  leave(node: Node): void {
    if (this.all[this.#current] === node) this.#current = (this.#current + 1) % this.all.length;
  }

  /** Returns whether a call has tried every node, except for the silent ones that are not due for a probe. */
  areExhausted(tried: ReadonlySet<Node>): boolean {
    return this.all.every((node) => tried.has(node) || node.health.isResting);
  }

  /** `hung` is the load balancer at which the call's last request hung. A probe of a silent address may take `leastMs`. */
  async findLive(tried: ReadonlySet<Node>, deadline: number, hung?: Node, leastMs = 0): Promise<Node> {
    const passed = new Set(tried);
    for (let count = 0; count < PROBES_MAX; count++) {
      const node = this.inOrder(passed)[0] as Node;
      const { health } = node;
      const leftMs = deadline - performance.now();
      const patienceMs = Math.min(Math.max(health.patienceMs(), leastMs), leftMs * SHARE.silent);
      passed.add(node);
      if (node === hung) {
        if ((await health.probe(patienceMs)) !== "silence") return node;
      } else if (health.isSilent) {
        if (await health.responds(patienceMs)) return node;
      } else if (!isUnheard(node) || this.areExhausted(passed)) {
        return node;
      } else if (await health.responds(Math.min(UNHEARD_MS, leftMs * SHARE.unheard))) {
        return node;
      }
      this.leave(node);
    }
    return this.inOrder(tried)[0] as Node;
  }
}

function isUnheard({ health }: Node): boolean {
  return health.heardAt + KNOWN_MS < performance.now();
}

export function headersFor({ authorization }: Address, headers: Record<string, string>): Record<string, string> {
  return {
    "Content-Type": "application/json",
    [MIN_RELEASE.header]: MIN_RELEASE.value,
    ...(authorization && { Authorization: authorization }),
    ...headers,
  };
}

function parseAddress(text: string): Address {
  const full = text.includes("://") ? text : `http://${text}`;
  const url = URL.canParse(full) ? new URL(full) : undefined;
  if (!url || !["http:", "https:"].includes(url.protocol) || url.search || url.hash) {
    const shown = JSON.stringify(text.split("@").at(-1)); // What stands before it may be a password.
    throw new TypeError(`${shown} is not the address of a node; an address looks like http://localhost:8081`);
  }
  // The URL has each byte beyond ASCII as an escape, and `btoa` takes one character for each byte.
  const pair = `${url.username}:${url.password}`.replace(/%([\da-f]{2})/gi, (_, hex: string) =>
    String.fromCharCode(Number.parseInt(hex, 16)),
  );
  const authorization = url.username ? `Basic ${btoa(pair)}` : undefined;
  return { url: url.origin + url.pathname.replace(/\/+$/, ""), authorization };
}
