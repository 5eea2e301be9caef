"""Key queues against a naive model, while everything else happens to the topic.

The model keeps the waiting messages in one list. A second replica forgets its memory again and again, as after a
restart or a snapshot, and must write the same bytes.
"""

import random
from collections import Counter
from dataclasses import dataclass, replace

import pytest

from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.consumers import Expire, Ordering, Seek, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.commands.topics import Purge
from falconq_cluster.server.machine.delivery import key_index, key_queues, taken
from falconq_cluster.server.machine.format.consumer_rows import RUN
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations import append
from falconq_cluster.server.machine.stored_settings import AGED, DROP_OLDEST, WEIGHTED, Retention, Scheduler
from tests.unit.server.machine.helpers import Node, problems_of, pull
from tests.unit.server.machine.keyed import (
    LEASE_MS,
    catch_up,
    key_rows,
    keyed_node,
    lease,
    limit_key,
    records_of,
    set_consumer,
    set_later,
    set_topic,
)
from tests.unit.server.machine.scans import trim_now
from tests.unsettled import all_unsettled

TIGHT = MachineLimits(index_reads_max=20, index_rows_max=2, key_steps_max=3, retry_moves_max=2)
SCHEDULERS = Scheduler(), Scheduler(WEIGHTED, (("high", 2),)), Scheduler(AGED, (), (("low", 30),))
KEYS = "a", "a", "a", "b", "b", "c", "d", "e", ""


@dataclass(frozen=True)
class Message:
    key: str
    partition: int
    offset: int
    level: int
    stamp_ms: int
    expires_ms: int
    id: tuple[int, int]

    @property
    def position(self):
        return self.partition, self.offset


class Model:
    def __init__(self, seed):
        self.random = rng = random.Random(seed)
        self.limits = rng.choice((TIGHT, MachineLimits()))
        self.fairness, self.limit = rng.choice(("key", "key", "none")), rng.choice((0, 0, 1, 3))
        self.ordering = rng.choice((Ordering.NONE, Ordering.NONE, Ordering.KEY, Ordering.PARTITION))
        self.per_key = rng.choice((1, 3)) if self.ordering else 1
        self.scheduler = rng.choice(SCHEDULERS)
        settings = {"scheduler": self.scheduler, "deliveries_max": 0}
        self.node = keyed_node(self.fairness, self.limit, self.ordering, self.per_key, self.limits, **settings)
        self.replica = Node(self.limits, version=None)
        self.stored, self.waiting = [], []
        self.in_flight = {}
        """Message -> (end of its lease or back-off, whether it is leased, whether it counts for its key), in order."""
        self.passed = set()
        """Messages that were delivered or skipped, and so can't be edited."""
        self.lost_count = self.unsure_count = 0
        self.own_limits, self.batch_size = {}, 1
        self.nonces, self.failed = {}, set()
        """The nonce of each message's last pull, and the messages whose last delivery was reported as failed."""

    @property
    def topic(self):
        return self.node.machine.state.topics["t"]

    @property
    def is_keyed(self):
        return self.fairness == "key" or self.has_limits or self.ordering is not Ordering.NONE or self.batch_size > 1

    @property
    def has_limits(self):
        return self.limit > 0 or bool(self.own_limits)

    def limit_of(self, message):
        return self.own_limits.get(self.group(message), self.limit) or 1000

    def places(self, messages):
        return len({self.nonces[each] for each in messages}) if self.batch_size > 1 else len(messages)

    def is_running(self, message):
        until_ms, is_leased, _ = self.in_flight[message]
        return is_leased and until_ms > self.node.now_ms

    def has_room(self, message):
        holders = self.holders(message)
        if self.is_ordered(message):
            return not holders
        kept = [each for each in holders if each not in self.failed]
        # A released message has left its batch, so each could take a place of its own.
        running = [each for each in kept if self.is_running(each)]
        return self.places(running) + len(kept) - len(running) < self.limit_of(message)

    def group(self, message):
        return message.partition if self.ordering is Ordering.PARTITION else message.key

    def is_ordered(self, message):
        return self.ordering is not Ordering.NONE and self.group(message) != ""

    def is_expired(self, message):
        return 0 < message.expires_ms <= self.node.now_ms

    def is_trimmed(self, message):
        return self.topic.partitions[message.partition].levels[message.level].is_trimmed(message.offset)

    def holders(self, message):
        group = self.group(message)
        return [other for other, (*_, counts) in self.in_flight.items() if counts and self.group(other) == group]

    def deliverable(self):
        return [message for message in self.waiting if not self.is_expired(message) and self.has_room(message)]

    def lease(self, count, **options):
        return lease(count, nonce=self.random.randbytes(16), **options)

    # What happens.

    def publishing(self):
        rng, parts = self.random, []
        for _ in range(rng.choice((1, 1, 3))):
            count, level, ttl_ms = len(self.topic.partitions), rng.choice((0, 0, 1)), rng.choice((0,) * 7 + (40,))
            names = [key for _ in range(rng.choice((1, 2, 9))) for key in [rng.choice(KEYS)] * rng.choice((1, 1, 4))]
            for partition in range(count):
                own = [f"{key}1" for key in names if partition_of_key(key, count) == partition]
                if own:
                    parts.append((own, Part(partition, level, len(own), records_of(own), ttl_ms=ttl_ms)))
        ends = [partition.next_offset for partition in self.topic.partitions]
        return AppendMany(0, "t", [part for _, part in parts], may_create=False), parts, ends

    def published(self, parts, ends):
        number, now_ms = 0, self.node.now_ms
        for names, part in parts:
            for name in names:
                at = part.partition, ends[part.partition], part.level
                identity = self.node.machine.applied_index, number
                self.add(Message(name[:-1], *at, now_ms, part.ttl_ms and now_ms + part.ttl_ms, identity))
                ends[part.partition] += 1
                number += 1

    def add(self, message):
        self.stored.append(message)
        self.waiting.append(message)

    def publish(self):
        operation, parts, ends = self.publishing()
        self.node.result(operation)
        self.published(parts, ends)

    def publish_and_pull(self):
        """One entry appends and pulls twice, so the store does not have what the pulls read."""
        operation, parts, ends = self.publishing()
        results = self.node.command(operation, self.lease(3), self.lease(2)).results
        self.published(parts, ends)
        for result in results[1:]:
            self.received([each.messages for each in result.ranges], result.nonce, is_leased=True)

    def pull(self, counts=(1, 2, 5, 30)):
        count, auto_commit = self.random.choice(counts), not self.ordering and self.random.random() < 0.2
        expected = self.node.views.leasable_count("t", "c", 0, self.node.elapsed_ms)
        bytes_max = self.random.choice((40, 1 << 20))
        result = self.node.result(self.lease(count, auto_commit=auto_commit, bytes_max=bytes_max))
        assert expected or not result.ranges, "a long poll would have slept"
        return self.received([each.messages for each in result.ranges], result.nonce, is_leased=not auto_commit)

    def consume(self):
        result = self.node.result(pull(self.random.choice((1, 7))))
        if not isinstance(result, Refused):
            self.received(result.ranges, b"", is_leased=False, is_consume=True)

    def received(self, ranges, nonce, *, is_leased, is_consume=False):
        by_position, now_ms = {message.position: message for message in self.stored}, self.node.now_ms
        messages = [by_position[each.partition, each.offset + n] for each in ranges for n in range(each.count)]
        self.see_drops(keep=messages)
        if self.batch_size > 1:
            assert len(messages) <= self.batch_size
            assert len({each.key for each in messages}) <= 1
        for number, message in enumerate(messages):
            assert not self.is_expired(message)
            assert not self.is_trimmed(message)
            holders, before = self.holders(message), messages[:number]
            if message in self.in_flight:
                until_ms, _, counts = self.in_flight[message]
                assert until_ms <= now_ms
                earlier = holders[: holders.index(message)] if counts else []
                counts = counts or self.has_limits
            else:
                self.check_first_delivery(message, is_consume)
                counts, earlier = self.is_ordered(message) or self.has_limits, holders
                assert not self.is_ordered(message) or len(holders) < self.limit_of(message)
            self.failed.discard(message)
            self.nonces[message] = nonce
            if not self.is_ordered(message):
                running = [each for each in holders if each != message and self.is_running(each)]
                assert self.places([*running, message]) <= self.limit_of(message)
            else:
                assert all(other in before for other in earlier)
                assert len(earlier) < self.per_key
            self.in_flight[message] = now_ms + LEASE_MS, True, counts
            if not is_leased:
                del self.in_flight[message]
        return messages

    def check_first_delivery(self, message, is_consume):
        self.waiting.remove(message)
        self.passed.add(message)
        for other in self.waiting:
            if self.group(other) != self.group(message) or other.level != message.level or self.is_expired(other):
                continue
            if other.partition == message.partition:
                assert other.offset > message.offset
            elif self.is_keyed and not is_consume:
                assert other.stamp_ms >= message.stamp_ms

    def see_drops(self, keep=()):
        """The machine drops expired and trimmed messages in flight when it meets them."""
        held = {(each.partition, each.offset) for each in all_unsettled(self.node.views, "t", "c")}
        for message in [each for each in self.in_flight if each not in keep and each.position not in held]:
            assert self.is_expired(message) or self.is_trimmed(message)
            self.lost_count += self.is_trimmed(message)
            del self.in_flight[message]

    def settle(self, kinds=(SettleKind.ACK,) * 4 + (SettleKind.NACK, SettleKind.RELEASE), share=0.7):
        now_ms = self.node.now_ms
        leased = [each for each, (until_ms, is_leased, _) in self.in_flight.items() if is_leased and until_ms > now_ms]
        chosen = [(each, self.random.choice(kinds)) for each in leased[:400] if self.random.random() < share]
        self.random.shuffle(chosen)
        delays_ms = {each: self.random.choice((0, 5)) for each, _ in chosen}
        items = [SettleItem(kind, *each.position, self.nonces[each], delays_ms[each]) for each, kind in chosen]
        self.node.result(Settle(0, "t", "c", items))
        for message, kind in chosen:
            if self.is_trimmed(message):
                continue
            if kind is SettleKind.ACK:
                del self.in_flight[message]
            else:
                self.in_flight[message] = now_ms + delays_ms[message], False, self.in_flight[message][2]
                self.failed |= {message} if kind is SettleKind.NACK else set()
        self.see_drops()

    def edit(self):
        candidates = [each for each in self.stored if not self.is_trimmed(each) and not self.is_expired(each)]
        if not candidates:
            return
        message = self.random.choice(candidates)
        named = 0, "t", *message.id, *message.position
        operation = self.random.choice((CancelMessage(*named), ChangeMessage(*named, level=1 - message.level)))
        result = self.node.result(operation)
        if message in self.passed:
            assert result.code == "already_delivered"
            return
        assert isinstance(result, Done | MessageChanged), result
        self.stored.remove(message)
        self.waiting.remove(message)
        self.unsure_count += 1
        if isinstance(result, MessageChanged):
            self.add(replace(message, offset=result.offset, level=result.level, stamp_ms=self.node.now_ms))

    def trim(self):
        if self.random.random() < 0.15:
            self.node.result(Purge(0, "t"))
        else:
            retention = Retention(messages=self.random.choice((20, 60, 200)), acked=self.random.random() < 0.5)
            self.node.result(set_topic(retention=retention, overflow=DROP_OLDEST))
            self.node.command(trim_now(self.node.machine, ["t"], self.node.now_ms))
        for message in [each for each in self.waiting if self.is_trimmed(each)]:
            self.waiting.remove(message)
            self.lost_count += not message.expires_ms
        self.see_drops()

    def trim_acked(self):
        self.node.result(set_topic(retention=Retention(acked=True)))
        self.node.command(trim_now(self.node.machine, ["t"], self.node.now_ms))
        assert not any(self.is_trimmed(each) and not self.is_expired(each) for each in self.waiting)
        self.waiting = [each for each in self.waiting if not self.is_trimmed(each)]
        self.see_drops()

    def seek(self):
        offset = self.random.randrange(1 + max(partition.next_offset for partition in self.topic.partitions))
        self.node.result(Seek(0, "t", "c", Start(StartKind.OFFSET, offset)))
        self.waiting = [each for each in self.stored if each.offset >= offset and not self.is_trimmed(each)]
        self.passed = set(self.stored) - set(self.waiting)
        self.in_flight, self.lost_count = {}, 0

    def configure(self):
        choice = self.random.randrange(4)
        if choice == 0:
            self.fairness = "none" if self.fairness == "key" else "key"
        elif choice == 1:
            self.limit = self.random.choice((0, 0, 1, 3))
        elif choice == 2 and not self.in_flight and self.batch_size == 1:
            self.ordering = self.random.choice(list(Ordering))
            self.per_key = self.random.choice((1, 3)) if self.ordering else 1
            self.node.result(set_consumer(self.ordering, self.per_key))
        partitions = min(len(self.topic.partitions) + (choice == 3), 4)
        self.node.result(set_topic(self.fairness, self.limit, partitions=partitions))

    def limit_a_key(self):
        key, limit = self.random.choice("abc"), self.random.choice((0, 1, 2, 5))
        assert self.node.result(limit_key(key, limit)) == Done()
        self.own_limits = {name: own for name, own in (self.own_limits | {key: limit}).items() if own}

    def set_batch_size(self):
        if not self.ordering:
            self.batch_size = self.random.choice((1, 4, 4))
            assert not isinstance(self.node.result(set_later(batch_size=self.batch_size)), Refused)

    def upkeep(self):
        self.node.command(Expire([("t", "c")], []))

    def let_leases_end(self):
        self.node.now_ms += LEASE_MS

    # What must hold.

    def check_progress(self):
        """Once it has caught up, the consumer's lag is exact, and its pulls reach whatever may be delivered."""
        catch_up(self.node)
        lag, sure = sum(self.node.views.pending("t", "c")), sum(not self.is_expired(each) for each in self.waiting)
        assert sure <= lag <= len(self.waiting) + self.unsure_count
        for _ in range(200):
            if not self.deliverable() or self.pull():
                return
        raise AssertionError(f"{self.deliverable()} are never delivered")

    def check_turns(self):
        """No key gets a second turn while another one of its level waits for its first."""
        if not self.is_keyed or self.ordering or self.has_limits or self.batch_size > 1 or self.in_flight:
            return
        catch_up(self.node)
        turns = Counter()
        for _ in range(6):
            before = list(self.deliverable())
            for message in self.pull(counts=(1, 2, 5, 19)):  # In a larger pull, a turn has several messages.
                others = {each.key for each in before if each.level == message.level}
                if not self.unsure_count and not any(each.expires_ms for each in self.stored):
                    assert all(turns[message.level, message.key] <= turns[message.level, key] for key in others)
                turns[message.level, message.key] += 1
                before.remove(message)

    def follow(self):
        for entry in self.node.entries[len(self.replica.entries) :]:
            if self.random.random() < 0.2:
                self.replica.reload()
            self.replica.apply(entry)
        assert self.replica.machine.digest == self.node.machine.digest
        self.node.views.consumers.consumer("t", "c")  # Reading on one node must change nothing.
        self.node.views.next_offset("t", "c", 0)

    def run(self, steps):
        usual = [self.publish, self.pull, self.settle] * 5 + [self.publish_and_pull, self.upkeep] * 2
        rare = [self.edit, self.trim, self.trim_acked, self.seek, self.configure, self.configure, self.consume]
        rare += [self.limit_a_key, self.limit_a_key, self.set_batch_size]
        actions = [*usual, self.let_leases_end, self.check_progress, self.check_turns]
        actions += [action for action in rare if self.random.random() < 0.6]
        for _ in range(steps):
            self.node.now_ms += self.random.choice((1, 1, 10))
            self.random.choice(actions)()
            self.follow()
        assert problems_of(self.node) == []
        self.drain()

    def drain(self):
        for _ in range(3000):
            self.node.now_ms += 10
            self.pull()
            self.settle((SettleKind.ACK,), share=1)
            if not self.in_flight and not any(self.node.views.pending("t", "c")):
                break
        assert not self.in_flight
        assert all(self.is_expired(each) for each in self.waiting)
        catch_up(self.node)
        self.follow()
        assert key_rows(self.node) == []
        assert problems_of(self.node) == []
        lost_count = sum(self.node.views.consumers.consumer("t", "c").lost)
        doubtful_count = self.unsure_count + sum(each.expires_ms > 0 for each in self.stored)
        assert self.lost_count <= lost_count <= self.lost_count + doubtful_count


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(key_queues, "PAGE_BYTES", 2 * RUN.size)
    monkeypatch.setattr(taken, "TAKEN_PAGE_BITS", 8)
    monkeypatch.setattr(append, "INDEX_AFTER_COUNT", 16)
    monkeypatch.setattr(key_index, "INDEX_BACKLOG_MIN", 8)
    monkeypatch.setattr(key_index, "RUNS_PER_ROW", 2)


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 20, 10))
def test_keys_take_turns_in_order_and_within_their_limits_and_no_message_is_lost_or_repeated(first_seed):
    for seed in range(first_seed, first_seed + 10):
        print("seed", seed)
        Model(seed).run(80)
