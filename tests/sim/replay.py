"""A second replay of the committed log, by a machine that keeps restarting from its store.

Nothing that an entry writes may depend on when a node last restarted. So this machine must reach the same hash as the
nodes did after every entry. Workloads check their responses against the same replay.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from random import Random

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused, Unsupported
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result, decode_entry, read_command
from falconq_cluster.server.machine.commands.deliver import LeasedEach, LeaseEach
from falconq_cluster.server.machine.commands.edit import RedrivenInOrder
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.views.topics import Views
from tests.memory_store import MemoryStore
from tests.sim.clients.workload import Workload
from tests.sim.models.invariants import Committed
from tests.sim.world.time import Violation

RESTART_SHARE = 0.01
"""The probability of a restart before an entry."""


def replay(
    committed: Committed,
    digests: Mapping[int, bytes],
    workloads: Sequence[Workload],
    random: Random,
    limits: MachineLimits,
) -> Counter[str]:
    """Returns how often each operation took effect. `digests` has the nodes' hashes by index. Raises: Violation."""
    store, counts = MemoryStore(), Counter[str]()
    machine = Machine.load(store, limits)
    with ExitStack() as stack:
        for workload in workloads:
            stack.enter_context(workload.watching_replay())
        for index, (entry, term) in enumerate(zip(committed.entries, committed.terms, strict=True), start=1):
            if random.random() < RESTART_SHARE:
                machine = Machine.load(store, limits)
            applied = machine.apply(index, term, entry)
            store.write(applied.changes)
            operations = operations_of(entry) if applied.results else []
            if digests.get(index, machine.digest) != machine.digest:
                raise Violation(f"a restarted replica writes something else up to entry {index}: {operations}")
            counts.update(type(each).__name__ for each in _effective(operations, applied.results))
            views = Views(machine, store)
            for workload in workloads:
                workload.replayed(applied, operations, views)
    return counts


def _effective(operations: Sequence[AnyOperation], results: Sequence[Result]) -> Iterator[AnyOperation]:
    """Yields the operations that were not refused, also those within a `RedriveInOrder`."""
    for operation, result in zip(operations, results, strict=True):
        if isinstance(operation, Unsupported) or not isinstance(result, Refused):
            yield operation
        if isinstance(result, RedrivenInOrder):
            yield from _effective(operation.redrives[: len(result.results)], result.results)


def operations_of(entry: bytes) -> list[AnyOperation]:
    return read_command(decode_entry(entry)[2]).operations


def unmerged(operations: Sequence[AnyOperation], results: Sequence[Result]) -> Iterator[tuple[AnyOperation, Result]]:
    """Yields each operation with its result, and each `LeaseEach` as the pulls that it stands for."""
    for operation, result in zip(operations, results, strict=True):
        if isinstance(operation, LeaseEach) and isinstance(result, LeasedEach):
            for nonce, own in zip(operation.nonces, result.results, strict=True):
                yield replace(operation.as_pull(1), nonce=nonce), own
        else:
            yield operation, result
