"""The simulated network: links between hosts, and connections between processes.

A connection has a main and a bulk channel. Each direction of a channel is a queue of encoded frames, which the link
drains at its bandwidth: a small frame waits behind a large one, and the receiver sees a large frame arrive in parts.
The two channels share the bandwidth. A blocked direction keeps its queue until it heals or the receiver gives up.

A lost connection drops a suffix of what was in flight. Each end learns of the loss at its own time, and a replaced
connection delivers nothing more.
"""

import zlib
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from falconq_cluster.server.raft.frames import Frame, Hello, decode_frame, encode_frame
from falconq_cluster.server.raft.ports import PeerEvents
from falconq_cluster.server.raft.transport.connection import TransportLimits
from tests.sim.world.time import US_PER_MS, US_PER_S, Process, World

IDLE_TIMEOUT_US = 3 * US_PER_S
"""A receiver closes a connection that has been silent for this long, as the real transport does."""
BACKOFF_MIN_US, BACKOFF_MAX_US = 50 * US_PER_MS, US_PER_S
PARTING_US = 100 * US_PER_MS
QUEUED_BYTES_MAX = TransportLimits().outbound_bytes_max
"""A longer send queue closes the connection, as in the real transport."""
PART_US = 40 * US_PER_MS
"""A frame that occupies the link for longer is sent in parts of this duration."""


@dataclass(slots=True)
class Link:
    """The network path from one host to another. The reverse direction is a separate link."""

    latency_us: int
    jitter_us: int
    bytes_per_s: int
    is_blocked: bool = False
    stalled_until_us: int = 0
    slow_share: float = 0.0
    """The fraction of frames that take ten times as long."""


@dataclass(slots=True)
class _Flow:
    """One direction of one channel."""

    queue: deque[bytes] = field(default_factory=deque)
    """The frames that have not been sent completely yet."""
    queued_bytes: int = 0
    sent_bytes: int = 0
    """The number of bytes of the first queued frame that have been sent."""
    busy_until_us: int = 0
    arrives_us: int = 0
    is_drain_due: bool = False


class Connection:
    """A connection between two processes. Each end closes independently of the other."""

    __slots__ = ("blocked_since_us", "flows", "number", "open_ends", "processes")

    def __init__(self, number: int, processes: dict[str, Process]) -> None:
        self.number = number
        self.processes = processes
        self.open_ends = set(processes)
        self.flows = {name: (_Flow(), _Flow()) for name in processes}
        """The main and the bulk channel of each sender."""
        self.blocked_since_us = dict.fromkeys(processes, 0)

    def other(self, name: str) -> str:
        first, second = self.processes
        return second if name == first else first


class NodeNetwork:
    """One process's view of the network. Implements `raft.ports.Network`."""

    def __init__(
        self,
        network: SimNetwork,
        process: Process,
        events: Callable[[], PeerEvents],
        hello: Callable[[], Hello],
        check_hello: Callable[[Hello], str | None],
    ) -> None:
        self._network = network
        self.process = process
        self.events = events
        self.hello = hello
        self.check_hello = check_hello

    def send(self, peer: str, frame: Frame) -> None:
        self.process.touch("send")
        self._network.send(self.process, peer, frame, is_bulk=False)

    def send_bulk(self, peer: str, frame: Frame) -> None:
        self.process.touch("send")
        self._network.send(self.process, peer, frame, is_bulk=True)

    def open_bulk(self, peer: str) -> None:
        """Does nothing, because every simulated connection already has both channels."""

    def is_connected(self, peer: str) -> bool:
        return self._network.is_connected(self.process.name, peer)

    def set_peers(self, peers: Collection[str], _addresses: Mapping[str, str]) -> None:
        """Closes the connections to all nodes except `peers`. A node that reconnects must pass the handshake."""
        self._network.part(self.process.name, peers)


class SimNetwork:
    """All links and connections of a simulation."""

    def __init__(self, world: World, make_link: Callable[[str, str], Link]) -> None:
        self.world = world
        self.frame_count = 0
        self.byte_count = 0
        self._make_link = make_link
        self._links: dict[tuple[str, str], Link] = {}
        self._nodes: dict[str, NodeNetwork] = {}
        self._connections: dict[tuple[str, str], Connection] = {}
        """The current connection of each pair (node, peer), as the node sees it."""
        self._dialling: set[tuple[str, str]] = set()
        self._number = 0

    # Operations that the cluster uses.

    def attach(self, node: NodeNetwork) -> None:
        """Adds a process, which starts to dial every node that has ever been attached."""
        name = node.process.name
        self._nodes[name] = node
        for peer in sorted(self._nodes):
            if peer != name:
                self._dialling -= {(name, peer), (peer, name)}
                self._dial(name, peer, BACKOFF_MIN_US)

    def detach(self, process: Process, *, is_power_loss: bool) -> None:
        """Removes a dead process. Its peers soon see a reset, or after a power loss they time out."""
        node = self._nodes.get(process.name)
        if node is None or node.process is not process:
            return
        for peer, connection in self._connections_of(process.name):
            del self._connections[(process.name, peer)]
            connection.open_ends.discard(process.name)
            if is_power_loss:
                self._close_later(connection, peer, IDLE_TIMEOUT_US)
            else:
                self._close_far_end(connection, process.name)

    # Operations that faults use.

    def paused(self, process: Process) -> None:
        """Makes the peers of a paused process close their connections if the pause outlasts the idle timeout."""
        for peer, connection in self._connections_of(process.name):
            self._close_later(connection, peer, IDLE_TIMEOUT_US)

    def link(self, source: str, target: str) -> Link:
        """Returns the link from one host to another."""
        key = (source, target)
        if key not in self._links:
            self._links[key] = self._make_link(source, target)
        return self._links[key]

    def block(self, source: str, target: str) -> None:
        """Holds back everything that `source` sends to `target` until `unblock` is called."""
        link = self.link(source, target)
        if link.is_blocked:
            return
        link.is_blocked = True
        connection = self._connections.get((source, target))
        if connection is not None:
            connection.blocked_since_us[source] = self.world.now_us
            self._close_later(connection, target, IDLE_TIMEOUT_US)

    def unblock(self, source: str, target: str) -> None:
        """Reopens a blocked link, and delivers the frames that it held back."""
        link = self.link(source, target)
        if not link.is_blocked:
            return
        link.is_blocked = False
        connection = self._connections.get((source, target))
        if connection is not None:
            self._drain(connection, source, is_bulk=False)
            self._drain(connection, source, is_bulk=True)

    def set_bandwidth(self, bytes_per_s: int) -> None:
        """Sets the bandwidth of every link that is in use."""
        for link in self._links.values():
            link.bytes_per_s = bytes_per_s

    def cut(self, first: str, second: str) -> None:
        """Resets the connection between two nodes. Each end notices separately, and frames in flight may be lost."""
        connection = self._connections.get((first, second))
        if connection is None:
            return
        for name in (first, second):
            self._close_later(connection, name, self.world.random.randrange(0, 20 * US_PER_MS), is_reset=True)

    def reconnect(self, first: str, second: str) -> None:
        """Replaces the connection between two nodes at once, and drops the frames that a block held back."""
        self.link(first, second).is_blocked = self.link(second, first).is_blocked = False
        assert self._handshake(self._nodes[first], self._nodes[second])

    # Operations that nodes use.

    def part(self, name: str, peers: Collection[str]) -> None:
        """Closes the node's connections to all nodes except `peers`, after a short delay for frames in flight."""
        for peer, connection in self._connections_of(name):
            if peer not in peers:
                self._close_far_end(connection, name)
                self._close_later(connection, name, PARTING_US, is_reset=True)

    def is_connected(self, name: str, peer: str) -> bool:
        return (name, peer) in self._connections

    def send(self, process: Process, peer: str, frame: Frame, *, is_bulk: bool) -> None:
        connection = self._connections.get((process.name, peer))
        if connection is None or connection.processes[process.name] is not process:
            return
        data = encode_frame(frame)
        self.frame_count += 1
        self.byte_count += len(data)
        flow = connection.flows[process.name][is_bulk]
        flow.queue.append(data)
        flow.queued_bytes += len(data)
        if flow.queued_bytes > QUEUED_BYTES_MAX:
            self._close_later(connection, process.name, 0, is_reset=True)
        elif not flow.is_drain_due:
            self._drain(connection, process.name, is_bulk=is_bulk)

    # Delivering frames.

    def _drain(self, connection: Connection, source: str, *, is_bulk: bool) -> None:
        """Sends only the next `PART_US` of the queue, so that a change of bandwidth affects the rest."""
        target, world = connection.other(source), self.world
        link, now_us = self.link(source, target), world.now_us
        flow, other = connection.flows[source][is_bulk], connection.flows[source][not is_bulk]
        flow.is_drain_due = False
        while flow.queue and not link.is_blocked and target in connection.open_ends:
            if flow.busy_until_us >= now_us + PART_US:
                flow.is_drain_due = True
                world.at(flow.busy_until_us - now_us, partial(self._drain, connection, source, is_bulk=is_bulk))
                return
            bytes_per_s = link.bytes_per_s // (2 if other.queue or other.busy_until_us > now_us else 1)
            size = min(len(flow.queue[0]) - flow.sent_bytes, bytes_per_s * PART_US // US_PER_S)
            flow.busy_until_us = max(flow.busy_until_us, now_us) + size * US_PER_S // bytes_per_s
            flow.sent_bytes += size
            flow.queued_bytes -= size
            whole = None
            if flow.sent_bytes == len(flow.queue[0]):
                whole, flow.sent_bytes = flow.queue.popleft(), 0
            delay_us = link.latency_us + int(link.jitter_us * world.random.random())
            if link.slow_share and world.happens(link.slow_share):
                delay_us *= 10
            flow.arrives_us = max(flow.busy_until_us + delay_us, link.stalled_until_us, flow.arrives_us)
            arrive = partial(self._arrive, connection, source, target, whole, is_bulk=is_bulk)
            world.at(flow.arrives_us - now_us, arrive, connection.processes[target])

    def _arrive(self, connection: Connection, source: str, target: str, data: bytes | None, *, is_bulk: bool) -> None:
        """Delivers a frame. If `data` is None, only a part of the frame has arrived."""
        if target not in connection.open_ends or self._connections.get((target, source)) is not connection:
            return
        if data is None:
            self._nodes[target].events().frame_arriving(source, is_bulk=is_bulk)
            return
        frame = decode_frame(data)
        self.world.note(target, f"<- {source}", frame, zlib.crc32(data).to_bytes(4))
        self._nodes[target].events().frame_received(source, frame)

    # Opening and closing connections.

    def _dial(self, name: str, peer: str, backoff_us: int) -> None:
        """Schedules a connection attempt, which is retried with backoff until it succeeds."""
        if (name, peer) in self._dialling or (peer, name) in self._dialling:
            return
        self._dialling.add((name, peer))
        delay_us = backoff_us // 2 + self.world.random.randrange(backoff_us)
        self.world.at(delay_us, lambda: self._try(name, peer, backoff_us))

    def _try(self, name: str, peer: str, backoff_us: int) -> None:
        self._dialling.discard((name, peer))
        present = self._connections.get((name, peer))
        if present is not None and present is self._connections.get((peer, name)):
            return
        ends = self._ready_ends(name, peer)
        if ends is None or not self._handshake(*ends):
            self._dial(name, peer, min(2 * backoff_us, BACKOFF_MAX_US))

    def _ready_ends(self, name: str, peer: str) -> tuple[NodeNetwork, NodeNetwork] | None:
        near, far = self._nodes.get(name), self._nodes.get(peer)
        if near is None or far is None or not near.process.is_alive or not far.process.is_alive:
            return None
        now_us = self.world.now_us
        if near.process.paused_until_us > now_us or far.process.paused_until_us > now_us:
            return None
        links = self.link(name, peer), self.link(peer, name)
        if any(link.is_blocked or link.stalled_until_us > now_us for link in links):
            return None
        return near, far

    def _handshake(self, near: NodeNetwork, far: NodeNetwork) -> bool:
        """Exchanges hellos. If each side accepts the other's, a new connection replaces any older one."""
        near_hello, far_hello = self._hello_of(near), self._hello_of(far)
        if near_hello is None or far_hello is None:
            return False
        # Both sides see the other's hello, even if one of them refuses.
        agree = [self._accepts(near, far_hello), self._accepts(far, near_hello)]
        if not all(agree):
            return False
        self._number += 1
        ends = ((near, far.process.name, far_hello), (far, near.process.name, near_hello))
        connection = Connection(self._number, {node.process.name: node.process for node, _, _ in ends})
        for node, peer, _ in ends:
            old = self._connections.get((node.process.name, peer))
            if old is not None:
                old.open_ends.discard(node.process.name)
                self._end(old, node.process.name, at_once=True)
        if not near.process.is_alive or not far.process.is_alive:
            return False  # One of them crashed while handling the loss of the old connection.
        for node, peer, _ in ends:
            self._connections[(node.process.name, peer)] = connection
        for node, peer, hello in ends:
            self._notify_connected(node, peer, connection, hello)
        return True

    def _notify_connected(self, node: NodeNetwork, peer: str, connection: Connection, hello: Hello) -> None:
        if self._connections.get((node.process.name, peer)) is connection:
            self.world.note(node.process.name, "connected", f"{peer} #{connection.number}")
            self.world.enter(node.process, lambda: node.events().peer_connected(peer, hello))

    def _hello_of(self, node: NodeNetwork) -> Hello | None:
        said: list[Hello] = []
        self.world.enter(node.process, lambda: said.append(node.hello()))
        if not said or not node.process.is_alive:
            return None
        hello = decode_frame(encode_frame(said[0]))
        assert isinstance(hello, Hello)
        return hello

    def _accepts(self, node: NodeNetwork, hello: Hello) -> bool:
        reasons: list[str | None] = []
        self.world.enter(node.process, lambda: reasons.append(node.check_hello(hello)))
        if not reasons or not node.process.is_alive:
            return False
        if reasons[0] is not None:
            self.world.note(node.process.name, "refused", f"{hello.node}: {reasons[0]}")
            return False
        return True

    def _close_far_end(self, connection: Connection, name: str) -> None:
        """Makes the other end see the close after the link's latency, or time out if the link is blocked."""
        peer = connection.other(name)
        if self.link(name, peer).is_blocked:
            self._close_later(connection, peer, IDLE_TIMEOUT_US)
            return
        delay_us = self.link(name, peer).latency_us + self.world.random.randrange(1, 10 * US_PER_MS)
        self._close_later(connection, peer, delay_us, is_reset=True)

    def _close_later(self, connection: Connection, name: str, delay_us: int, *, is_reset: bool = False) -> None:
        """Closes one end after a delay. Without `is_reset`, it stays open if the peer can be heard again by then."""

        def close() -> None:
            if name not in connection.open_ends:
                return
            peer = connection.other(name)
            link = self.link(peer, name)
            far, now_us = connection.processes[peer], self.world.now_us
            is_dead = not far.is_alive or far.paused_until_us > now_us or peer not in connection.open_ends
            is_silent = link.is_blocked and now_us - connection.blocked_since_us[peer] >= delay_us
            if not (is_reset or is_dead or is_silent):
                return
            connection.open_ends.discard(name)
            self._end(connection, name)
            if peer in connection.open_ends:
                self._close_far_end(connection, name)

        self.world.at(delay_us, close)

    def _end(self, connection: Connection, name: str, *, at_once: bool = False) -> None:
        """Tells one end that its connection is gone, and redials unless a new connection is replacing it."""
        peer = connection.other(name)
        process = connection.processes[name]
        if self._connections.get((name, peer)) is not connection:
            return
        del self._connections[(name, peer)]

        def tell() -> None:
            self.world.note(name, "disconnected", f"{peer} #{connection.number}")
            self._nodes[name].events().peer_disconnected(peer)

        if at_once:
            self.world.enter(process, tell)
        else:
            self.world.at(0, tell, process)
            self._dial(name, peer, BACKOFF_MIN_US)

    def _connections_of(self, name: str) -> list[tuple[str, Connection]]:
        pairs = ((peer, self._connections.get((name, peer))) for peer in sorted(self._nodes))
        return [(peer, connection) for peer, connection in pairs if connection is not None]
