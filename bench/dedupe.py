"""What remembering keys costs when a whole window of them is known: python -m bench.dedupe --keys 3000000.

What lives here: a store with so many keys in one generation, a machine on it, and publishes with new and known keys.
Rules: processor time of the thread that applies, not time on a clock, so that others on the machine count little.
"""

from __future__ import annotations

import argparse
import resource
import tempfile
import time
from hashlib import blake2b

from falconq_cluster.machine.commands.append import Append, AppendDeduped, AppendKeyed, DedupeId, Duplicate
from falconq_cluster.machine.commands.codec import AnyOperation, Command, encode_command, encode_entry
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.format.rows import DedupeRow, GenerationsRow, encode_row
from falconq_cluster.machine.machine import Machine
from falconq_cluster.storage.leveldb import LevelStore

WINDOW_MS = 300_000
PER_COMMAND = 200
RECORDS = pack_record(b'{"order": 17, "customer": 4711, "items": ["a", "b", "c"]}')


class Bench:
    """A node's machine and store, without a log."""

    def __init__(self, path: str) -> None:
        self.store = LevelStore.open(path)
        self.machine = Machine.load(self.store)
        self.now_ms = 1_000_000

    def apply(self, *operations: AnyOperation) -> list[object]:
        entry = encode_entry(encode_command(Command("", 0, 0, list(operations))), self.now_ms, self.now_ms)
        applied = self.machine.apply(self.machine.applied_index + 1, 1, entry)
        self.store.write(applied.changes)
        return list(applied.results)

    def fill(self, count: int) -> None:
        """Remember so many keys, as if they had been published a moment ago."""
        self.apply(publish("first"))
        topic = self.machine.state.topics["t"].number
        [generation] = self.machine.state.dedupe.generations(topic)
        row = DedupeRow(1_000_000, 0, 7, bytes(16), 0, 0, 4711, 1, 3, until_ms=self.now_ms + WINDOW_MS)
        value = encode_row(row)
        for start in range(0, count, 1000):
            names = (name_of(number) for number in range(start, start + 1000))
            self.store.write(
                [(keys.dedupe_key(topic, generation.number, name, is_producer=False), value) for name in names]
            )
        stored = GenerationsRow(((generation.number, generation.until_ms, generation.weight + count),))
        self.store.write([(keys.generations_key(topic), encode_row(stored))])
        started = time.perf_counter()
        self.machine = Machine.load(self.store)
        print(f"{len(self.machine.state.dedupe):,} keys known; starting took {time.perf_counter() - started:.3f} s")

    def look_up(self, names: list[str]) -> None:
        """Read rows that are not there, and print what one read took."""
        topic = self.machine.state.topics["t"].number
        [generation] = self.machine.state.dedupe.generations(topic)
        wanted = [keys.dedupe_key(topic, generation.number, name, is_producer=False) for name in names]
        begun = time.thread_time()
        for key in wanted:
            assert self.store.get(key) is None
        print(f"looking up a new key: {(time.thread_time() - begun) / len(wanted) * 1e6:.1f} us")

    def publish(self, what: str, operations: list[AnyOperation]) -> None:
        """Apply them, and print what one took."""
        took, repeats = 0.0, 0
        for start in range(0, len(operations), PER_COMMAND):
            begun = time.thread_time()
            results = self.apply(*operations[start : start + PER_COMMAND])
            took += time.thread_time() - begun
            repeats += sum(isinstance(result, Duplicate) for result in results)
        print(f"{what}: {took / len(operations) * 1e6:.1f} us each, {repeats} repeats")


def name_of(number: int) -> str:
    """Like a UUID: 36 characters, in no order."""
    return "key-" + blake2b(number.to_bytes(8, "big", signed=True), digest_size=16).hexdigest()


def publish(name: str = "", sequence: int = 0) -> AnyOperation:
    """One message, with a key or a producer's sequence if there is a name."""
    append = Append(0, "t", 0, 0, 1, RECORDS, may_create=True)
    return AppendDeduped.of(append, DedupeId(name, sequence, bytes(16))) if name else append


def batch(number: int) -> AnyOperation:
    """`PER_COMMAND` messages of one batch with a key of its own."""
    append = Append(0, "t", 0, 0, PER_COMMAND, RECORDS * PER_COMMAND, may_create=True)
    return AppendKeyed.of(append, name_of(number), list(range(PER_COMMAND)), [RECORDS] * PER_COMMAND)


def main() -> None:
    """Print a line for each kind of publish."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=3_000_000)
    parser.add_argument("--publishes", type=int, default=40_000)
    options = parser.parse_args()
    count = options.publishes
    with tempfile.TemporaryDirectory() as path:
        bench = Bench(path)
        bench.publish("without a key", [publish() for _ in range(count)])
        bench.publish("new keys, few known", [publish(f"{number}") for number in range(count)])
        bench.fill(options.keys)
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        bench.look_up([name_of(-1 - number) for number in range(count)])
        bench.publish("new keys", [publish(name_of(options.keys + number)) for number in range(count)])
        begun = time.thread_time()
        for number in range(count // PER_COMMAND):
            bench.apply(batch(2 * options.keys + number))
        print(f"new keys, of batches: {(time.thread_time() - begun) / count * 1e6:.1f} us each")
        bench.publish("repeats", [publish(name_of(number * 7919 % options.keys)) for number in range(count // 4)])
        bench.publish("a producer's sequences", [publish("p", 1 + number) for number in range(count)])
        bench.now_ms += WINDOW_MS + 1000
        new = [publish(name_of(options.keys + count + number)) for number in range(count)]
        bench.publish("new keys, with the window before", new)
        print(f"{memory:.0f} MB of memory, {bench.store.disk_bytes / 1e6:.0f} MB of disk")
        bench.store.close()


if __name__ == "__main__":
    main()
