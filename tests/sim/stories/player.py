"""Plays stories: short scripts of faults and expectations for a simulated cluster.

A story has one command on each line, and comments begin with #. The command `kill` is the method `_kill`, and `expect
leader` is `_expect_leader`. Time passes only in commands that wait, and the invariants are checked throughout. `leader`
means the current leader, while a name given by `call` stays with its node. A story that begins with "# Five nodes" has
five nodes instead of three.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from falconq_cluster.server.machine.commands.cluster import SetDisk
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.machine import NO_OP
from tests.sim.clients.publishers import OPEN, Request
from tests.sim.clients.reads import OPEN as READ_OPEN
from tests.sim.clients.reads import Read
from tests.sim.faults.backups import Backups
from tests.sim.faults.clocks import reset_of
from tests.sim.models.invariants import Committed
from tests.sim.profiles import QUIET
from tests.sim.run import Run
from tests.sim.stories.damage import DamageCommands
from tests.sim.stories.members import MemberCommands
from tests.sim.stories.promises import PromiseCommands
from tests.sim.stories.releases import ReleaseCommands
from tests.sim.world.cluster import Host
from tests.sim.world.nodes import RunningNode, controlled_library
from tests.sim.world.time import US_PER_MS, US_PER_S, Violation

HOLD_US = 20 * US_PER_MS
FOLDER = Path(__file__).parent


class StoryPlayer(PromiseCommands, ReleaseCommands, MemberCommands, DamageCommands):
    """Plays one story."""

    def __init__(self, seed: int = 1, *, node_count: int = 3) -> None:
        super().__init__()
        nodes = tuple(f"n{number}" for number in range(1, node_count + 1))
        self.run = Run(seed, replace(QUIET, nodes=nodes))
        self.world, self.cluster = self.run.world, self.run.cluster
        self._backups = Backups(self.cluster)
        self._names: dict[str, str] = {}
        self._mark = 0
        self._read_mark = 0
        self._begun = 0

    @classmethod
    def of(cls, text: str) -> StoryPlayer:
        """Returns a player with the number of nodes that the story needs."""
        return cls(node_count=5 if text.startswith("# Five nodes") else 3)

    def play(self, text: str) -> None:
        """Raises: Violation, with the story's line and the latest events."""
        with controlled_library(self.world):
            for number, line in enumerate(text.splitlines(), start=1):
                words = line.partition("#")[0].split()
                if not words:
                    continue
                self.world.note("story", " ".join(words), "")
                try:
                    self._do(words)
                except Violation as violation:
                    transcript = "\n".join(self.world.trace.transcript(80))
                    raise Violation(f"{transcript}\nline {number}: {line.strip()}: {violation}") from violation

    def _do(self, words: list[str]) -> None:
        command: Callable[..., None] = getattr(self, f"_{words[0]}")
        command(*words[1:])

    def _host(self, name: str) -> Host:
        if name == "leader":
            host = self.run.leader()
            if host is None:
                raise Violation("nobody leads")
            return host
        return self.cluster.hosts[self._names.get(name, name)]

    def _hosts(self, names: tuple[str, ...]) -> list[Host]:
        if names == ("all",):
            return list(self.cluster.hosts.values())
        return [self._host(name) for name in names]

    def _pass(self, seconds: float, stop: Callable[[], bool] | None = None) -> bool:
        return self.world.run(self.world.now_us + int(seconds * US_PER_S), stop=stop)

    # Actions.

    def _start(self, *names: str) -> None:
        for host in self._hosts(names):
            self.cluster.start(host)

    def _wait(self, seconds: str) -> None:
        self._pass(float(seconds))

    def _call(self, name: str, new_name: str) -> None:
        self._names[new_name] = self._host(name).name

    def _call_followers(self, *new_names: str) -> None:
        """Names the followers."""
        others = [name for name in self.cluster.hosts if name != self._host("leader").name]
        self._names.update(zip(new_names, others, strict=True))

    def _kill(self, *names: str) -> None:
        for host in self._hosts(names):
            self.cluster.crash(host, restart=False)

    def _unplug(self, *names: str) -> None:
        for host in self._hosts(names):
            self.cluster.crash(host, is_power_loss=True, restart=False)

    def _unplug_losing_names(self, *names: str) -> None:
        """Cuts the power, and no unsynced directory operation survives. With `unplug`, a random part does."""
        for host in self._hosts(names):
            host.disk.operations.clear()
        self._unplug(*names)

    def _wipe(self, name: str) -> None:
        host = self._host(name)
        self.cluster.crash(host, restart=False)
        host.disk.wipe(keeps=True)
        host.is_lossy = True
        host.is_stranger = False

    def _exchange(self, name: str) -> None:
        """Puts the node's previous disk back. After a restore, that disk belongs to another cluster."""
        host = self._host(name)
        self.cluster.exchange(host)
        host.is_stranger = self._backups.is_restored

    def _tell(self, name: str, *members: str) -> None:
        """Sets the node's member list for its next start. Without members, the list is correct again."""
        self._host(name).told = tuple(sorted(self._host(member).name for member in members))

    def _backup(self, name: str) -> None:
        self._backups.take(self._host(name))

    def _restore_all(self) -> None:
        """Restores the backup on all nodes, which then form a new cluster."""
        self._backups.restore_all()
        self.run.reset_invariants(Committed(self._backups.index, self._backups.term))
        self._begun = len(self.run.clients.ledger.requests)

    def _pause(self, name: str, seconds: str) -> None:
        self.cluster.pause(self._host(name), int(float(seconds) * US_PER_S))

    def _hand_over(self, name: str) -> None:
        """Transfers leadership to an up-to-date follower. The node keeps running."""
        host = self._host(name)
        node = host.node
        assert isinstance(node, RunningNode)
        self.cluster.run_as(host, lambda: node.node.raft.transfer_leadership(lambda _moved: None))

    def _hang(self, name: str, seconds: str) -> None:
        self._host(name).speed.hung_until_us = self.world.now_us + int(float(seconds) * US_PER_S)

    def _delay_syncs(self, name: str, seconds: str) -> None:
        self._host(name).speed.job_us = int(float(seconds) * US_PER_S)

    def _fill(self, name: str) -> None:
        host = self._host(name)
        host.disk.bytes_max = host.disk.used_bytes
        host.disk_trouble_until_us = self.world.now_us + 60 * US_PER_S

    def _empty(self, name: str) -> None:
        self._host(name).disk.bytes_max = 1 << 40

    def _jump(self, name: str, seconds: str) -> None:
        host = self._host(name)
        host.wall_offset_us += int(seconds) * US_PER_S
        if host.process is not None:
            host.process.clock.wall_offset_us = host.wall_offset_us

    def _reset_clock(self, via: str) -> None:
        operation = reset_of(self._host(via))
        if operation is None:
            raise Violation("log time is not ahead")
        self._submit(via, operation)

    def _block(self, source: str, target: str) -> None:
        self.cluster.network.block(self._host(source).name, self._host(target).name)

    def _cut(self, first: str, second: str) -> None:
        """Resets the connection between two nodes, which reconnect at once."""
        self.cluster.network.cut(self._host(first).name, self._host(second).name)

    def _split(self, *names: str) -> None:
        """Partitions these nodes from the others."""
        inside = {self._host(name).name for name in names}
        for source, target in self._links():
            if (source in inside) != (target in inside):
                self.cluster.network.block(source, target)

    def _unblock_all(self) -> None:
        for source, target in self._links():
            self.cluster.network.unblock(source, target)

    def _links(self) -> list[tuple[str, str]]:
        return [(source, target) for source in self.cluster.hosts for target in self.cluster.hosts if source != target]

    def _slow(self, source: str, target: str, kilobytes_per_s: str) -> None:
        """Limits the bandwidth of the link in this direction."""
        link = self.cluster.network.link(self._host(source).name, self._host(target).name)
        link.bytes_per_s = int(kilobytes_per_s) * 1000

    def _isolate(self, name: str) -> None:
        host = self._host(name)
        for other in self.cluster.hosts:
            if other != host.name:
                self.cluster.network.block(host.name, other)
                self.cluster.network.block(other, host.name)

    def _join(self, name: str) -> None:
        host = self._host(name)
        for other in self.cluster.hosts:
            if other != host.name:
                self.cluster.network.unblock(host.name, other)
                self.cluster.network.unblock(other, host.name)

    def _publish(self, count: str, via: str, deadline_s: str = "5") -> None:
        for _ in range(int(count)):
            self.run.clients.publish(self._host(via), _ignore, deadline_ms=int(float(deadline_s) * 1000))

    def _publish_large(self, kilobytes: str, via: str) -> None:
        """Publishes ten messages of random sizes up to this one."""
        self.cluster.profile = replace(self.run.profile, message_bytes_max=int(kilobytes) * 1000)
        self._publish("10", via, "30")
        self.cluster.profile = self.run.profile

    def _publish_apart(self, count: str, via: str) -> None:
        """Publishes each message in an entry of its own."""
        for _ in range(int(count)):
            self._publish("1", via)
            self._pass(0.03)

    def _hold(self, name: str, seconds: str) -> None:
        """Keeps the node from campaigning, as if its election timeout happened to be long."""
        host, until_us = self._host(name), self.world.now_us + int(float(seconds) * US_PER_S)

        def again() -> None:
            node = host.node
            if isinstance(node, RunningNode):
                self.cluster.run_as(host, node.node.driver.core.election.postpone)
            if self.world.now_us < until_us:
                self.world.at(HOLD_US, again)

        again()

    def _read(self, count: str, via: str, deadline_s: str = "5") -> None:
        """Makes linearizable reads."""
        for _ in range(int(count)):
            self.run.clients.reads.read(self._host(via), int(float(deadline_s) * 1000), _ignore)

    # Expectations.

    def _expect(self, what: str, *words: str) -> None:
        check: Callable[..., None] = getattr(self, f"_expect_{what}")
        check(*words)

    def _expect_leader(self, seconds: str, *not_names: str) -> None:
        barred = {self._host(name).name for name in not_names}

        def is_true() -> bool:
            leader = self.run.leader()
            node = None if leader is None else leader.node
            return (
                isinstance(node, RunningNode) and node.node.raft.is_leader and node.node.settings.node_id not in barred
            )

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_elected(self, seconds: str) -> None:
        """Stops as soon as a node is elected, before any of its frames can arrive."""
        if not self._pass(float(seconds), lambda: self.run.leader() is not None):
            raise Violation(self.run.states())

    def _expect_candidate(self, seconds: str, new_name: str) -> None:
        """Stops as soon as a node requests votes, and names that node."""

        def candidates() -> list[str]:
            nodes = {host.name: host.node for host in self.cluster.live_hosts()}
            return [name for name, node in nodes.items() if isinstance(node, RunningNode) and node.is_candidate]

        if not self._pass(float(seconds), lambda: bool(candidates())):
            raise Violation(self.run.states())
        self._names[new_name] = candidates()[0]

    def _expect_nobody_leads(self, seconds: str) -> None:
        if self._pass(float(seconds), lambda: self.run.leader() is not None):
            raise Violation(self.run.states())

    def _expect_skew(self, name: str, seconds: str) -> None:
        """Expects log time to be this far ahead of the node's wall clock, within a second."""
        host = self._host(name)
        assert isinstance(host.node, RunningNode)
        assert host.process is not None
        skew_ms = host.node.node.raft.log_time_ms() - host.process.clock.wall_ms()
        if abs(skew_ms - int(seconds) * 1000) > 1000:
            raise Violation(f"log time is {skew_ms} ms ahead")

    def _expect_still(self, name: str) -> None:
        if self._host("leader").name != self._host(name).name:
            raise Violation(self.run.states())

    def _expect_state(self, name: str, state: str, seconds: str) -> None:
        def is_true() -> bool:
            node = self._host(name).node
            return isinstance(node, RunningNode) and node.node.raft.state() == state

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_new_disk(self, name: str, seconds: str) -> None:
        """Stops as soon as the node's log has an unapplied entry that records a disk."""

        def is_true() -> bool:
            node = self._host(name).node
            assert isinstance(node, RunningNode)
            entries = node.journal.entries(node.applied_index + 1, node.journal.last_index)
            return any(_puts_a_disk_on_record(entry) for entry, _, _ in entries)

        if not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_pull(self, name: str, seconds: str) -> None:
        """Stops as soon as the node begins to pull a snapshot."""

        def is_true() -> bool:
            node = self._host(name).node
            return isinstance(node, RunningNode) and node.node.driver.installing.is_installing

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_ready(self, name: str, seconds: str) -> None:
        def is_true() -> bool:
            node = self._host(name).node
            return isinstance(node, RunningNode) and not node.node.raft.readiness()

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_serving(self, seconds: str) -> None:
        """Expects every running node to accept writes."""

        def is_true() -> bool:
            nodes = [host.node for host in self.cluster.live_hosts()]
            return all(isinstance(node, RunningNode) and node.is_serving for node in nodes)

        if not is_true() and not self._pass(float(seconds), is_true):
            raise Violation(self.run.states())

    def _expect_answers(self, *states: str) -> None:
        """Expects every request since the last such command to end in one of these states."""
        request = self.run.clients.ledger.requests[self._mark :]
        self._mark += len(request)
        self._pass(10, lambda: all(one.state != OPEN for one in request))
        found = {one.state for one in request}
        if not found or not found <= set(states):
            raise Violation(f"{len(request)} answers: {', '.join(sorted(found))}; {self.run.states()}")

    def _expect_reads(self, *states: str) -> None:
        """Expects every read since the last such command to end in one of these states."""
        reads = self.run.clients.reads.made[self._read_mark :]
        self._read_mark += len(reads)
        self._pass(10, lambda: all(read.state != READ_OPEN for read in reads))
        found = {read.state for read in reads}
        if not found or not found <= set(states):
            raise Violation(f"{len(reads)} reads: {', '.join(sorted(found))}; {self.run.states()}")

    def _expect_agreement(self, seconds: str) -> None:
        """Expects all stores to be equal, and to hold everything that this cluster has acknowledged."""
        if not self.run.agree() and not self._pass(float(seconds), self.run.agree):
            raise Violation(self.run.states())
        self.run.check_markers(self.run.clients.ledger.requests[self._begun :])

    def _expect_convergence(self) -> None:
        """Heals all faults, and makes the checks that end every run."""
        self.run.finish()


def stories() -> dict[str, str]:
    """Returns the text of each story by its name."""
    return {path.stem: path.read_text() for path in sorted(FOLDER.glob("*.txt"))}


def _puts_a_disk_on_record(entry: bytes) -> bool:
    if len(entry) <= len(NO_OP):
        return False
    return any(isinstance(operation, SetDisk) for operation in decode_command(decode_entry(entry)[-1]).operations)


def _ignore(request: Request | Read) -> None:
    """Discards a response, which the ledger has recorded."""
