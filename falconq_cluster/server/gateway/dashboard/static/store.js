// Holds what every page needs: the members, the cluster's events, and the roles of the token.

import { NoResponse, Problem, explain, get, request, shard } from "./api.js";

const STATUS_TIMEOUT_MS = 4000; // Even an overloaded node reports its status at once.
const ROLES_MS = 10_000; // An admin can change a token's roles, so they are read again after this time.
const EVENTS_FIRST = 500;
const EVENTS_LATER = 50;

export const store = {
  cluster: null,
  events: [], // The newest comes first.
  roles: null, // Role -> patterns of topics.
  rolesReadAt: 0,
  needsToken: false,
  silentSince: null,
  error: "",

  // Returns whether the node responded. The page of a topic switches to that topic's shard.
  async read({ path: [section, topic], query }) {
    if (query.shard) shard.chosen = query.shard;
    try {
      if (section === "topics" && topic) await this.followTopic(topic);
      // The list of shards must work while the chosen one is down.
      this.want(section === "shards" ? null : shard.chosen);
      this.cluster = await request("v1/cluster", { timeoutMs: STATUS_TIMEOUT_MS });
      if (!shard.shown) shard.chosen = null;
      this.silentSince = null;
      if (!this.roles || Date.now() - this.rolesReadAt > ROLES_MS)
        Object.assign(this, { roles: (await request("v1/cluster/activity")).roles, rolesReadAt: Date.now() });
      const { events } = await request(`v1/cluster/events?max=${this.events.length ? EVENTS_LATER : EVENTS_FIRST}`);
      const byId = new Map([...events, ...this.events].map((event) => [event.id, event]));
      this.events = [...byId.values()].sort((a, b) => Date.parse(b.at) - Date.parse(a.at)).slice(0, EVENTS_FIRST);
      this.error = "";
    } catch (error) {
      if (!(error instanceof NoResponse || error instanceof Problem)) throw error;
      if (error.status === 404) shard.chosen = null; // The chosen shard has been removed.
      this.silentSince = error instanceof NoResponse ? (this.silentSince ?? Date.now()) : null;
      this.needsToken = error.status === 401;
      this.error = error instanceof Problem && !this.needsToken ? explain(error) : "";
    }
    return Boolean(this.cluster) && !this.silentSince && !this.needsToken;
  },

  async followTopic(topic) {
    if (!this.cluster && !shard.wanted) await request("v1/cluster", { timeoutMs: STATUS_TIMEOUT_MS });
    if (shard.shown || shard.wanted) shard.chosen = (await get(`v1/families/${encodeURIComponent(topic)}`)).shard ?? shard.chosen;
  },

  // Drops what belongs to another shard.
  want(name) {
    if (name !== shard.wanted) Object.assign(this, { cluster: null, events: [] });
    shard.wanted = name;
  },

  // Tells whether the token has the role for this topic, or without a topic for any. The node checks it again.
  may(role, topic) {
    const fits = (pattern) => !topic || pattern === topic || (pattern.endsWith("*") && topic.startsWith(pattern.slice(0, -1)));
    return (this.roles?.[role] ?? []).some(fits);
  },

  forget() {
    Object.assign(this, { cluster: null, events: [], roles: null, needsToken: false, error: "" });
  },
};
