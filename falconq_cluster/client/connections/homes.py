"""Remembers which shard holds a topic, so that requests go straight there, and no other node relays them.

A relayed response names the addresses of the topic's home. They may be unreachable from here, or lead to another
cluster, as a private address can. So an address is used only after a probe without a token has shown the home's
cluster id. A stale entry does no harm, because every node relays.
"""

import re
from collections.abc import Mapping
from contextlib import suppress

from falconq_cluster.client.connections.nodes import BACKOFF_S_MAX, PROBE_EVERY_S, Node, Nodes

HOME, CLUSTER = "falconq-home", "falconq-cluster"
TOPICS_MAX = 10_000
PROBE_EVERY_S_MAX = 3600.0
_MESSAGE_ROUTE = re.compile(
    r"/(?:v1/topics|topic)/([^/]+)/(?:messages|publish|consume\b|consumers/[^/]+/(?:pull|ack|events))"
)
"""Only these routes go straight to a topic's shard, since operators' routes may work only at configured addresses."""


class Home:
    """The addresses of one shard's nodes. An address is *proven* once a probe there has shown the shard's id."""

    def __init__(self, cluster_id: str, configured: Nodes) -> None:
        self.cluster_id = cluster_id
        self._configured = configured
        self._addresses = ""
        self._unproven: list[Node] = []
        self._proven: Nodes | None = None

    def update(self, addresses: str, scheme: str) -> None:
        """Takes the members' addresses from a response, and starts over if they have changed."""
        if addresses == self._addresses:
            return
        found = []
        for address in addresses.split(","):
            with suppress(ValueError):
                found.append(Node(f"{scheme}://{address.strip()}"))
        self._addresses, self._unproven, self._proven = addresses, found, None

    def next_to_prove(self) -> Node | None:
        """Returns an address that is due for a probe. The pause between its probes doubles."""
        now = self._configured.now()
        if self._proven is not None and all(node.health.is_silent for node in self._proven.all):
            for node in self._proven.all:
                node.failure_count, node.avoided_until = 0, now + BACKOFF_S_MAX
            self._unproven, self._proven = [*self._unproven, *self._proven.all], None
        for node in self._unproven:
            if node.avoided_until <= now:
                node.avoided_until = now + min(PROBE_EVERY_S * 2 ** min(node.failure_count, 10), PROBE_EVERY_S_MAX)
                node.failure_count += 1
                return node
        return None

    def proven(self, node: Node, node_id: str | None) -> None:
        """Records that a member of this shard responded at the address."""
        self._unproven = [each for each in self._unproven if each is not node]
        node.id, node.failure_count, node.avoided_until = node_id, 0, 0.0
        known = self._proven.all if self._proven else ()
        self._proven = Nodes((*known, node), now=self._configured.now, chance=self._configured.chance)

    def usable(self) -> Nodes | None:
        """Returns the proven members, unless all of them are silent or have failed recently."""
        nodes, now = self._proven, self._configured.now()
        if nodes and any(node.avoided_until <= now and not node.health.is_silent for node in nodes.all):
            return nodes
        return None


class Homes:
    """The homes of the topics that a client has used."""

    def __init__(self, configured: Nodes) -> None:
        self._configured = configured
        self._by_cluster: dict[str, Home] = {}
        self._by_topic: dict[str, Home] = {}

    def of(self, target: str) -> Home | None:
        """Returns the home for a request's path, if it is known."""
        route = _MESSAGE_ROUTE.match(target) if self._by_topic else None
        return self._by_topic.get(route[1]) if route else None

    def learn(self, target: str, node: Node, headers: Mapping[str, str]) -> None:
        """Remembers the topic's home from the headers of a relayed response.

        It does not if the address of `node` has a path or a password, because such a proxy must not be bypassed.
        """
        route = _MESSAGE_ROUTE.match(target)
        if route is None or CLUSTER not in headers or node.prefix or node.headers:
            return
        if len(self._by_topic) >= TOPICS_MAX:
            self._by_topic.clear()
        home = self._by_cluster.setdefault(headers[CLUSTER], Home(headers[CLUSTER], self._configured))
        home.update(headers[HOME], "https" if node.is_secure else "http")
        self._by_topic[route[1]] = home
