"""Operations and checks for the tests of key queues."""

from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.consumers import (
    ConfigureConsumer,
    ConsumerSettings,
    Expire,
    Ordering,
    SetBatchingConsumer,
)
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, EraseDeleted, SetFairTopic, TopicSet
from falconq_cluster.server.machine.delivery.key_index import has_index_work
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.stored_settings import NO_RATE, TopicSettings
from tests.unit.server.machine.helpers import AT_ONCE, node_of_version

NONCE = bytes(16)
LEASE_MS = 1000


def set_topic(fairness=None, limit=None, **settings):
    given = TopicSettings(**settings)
    return SetFairTopic(0, "t", ANY_VERSION, False, given, fairness=fairness, in_flight_per_key_max=limit)


def set_consumer(ordering=Ordering.NONE, per_key=1, name="c"):
    return SetBatchingConsumer(0, "t", name, ConsumerSettings(ordering=ordering), messages_per_key=per_key)


def set_later(**settings):
    return ConfigureConsumer(0, "t", "c", ConsumerSettings(), later=LaterConsumerSettings(**settings))


def limit_key(key, in_flight_max=0, rate=NO_RATE):
    return LimitKey(0, "t", key, in_flight_max, rate)


def keyed_node(fairness="none", limit=0, ordering=Ordering.NONE, per_key=1, limits=DEFAULT_LIMITS, **settings):
    """Returns a node with the topic `t` and its consumer `c`."""
    node = node_of_version(limits=limits)
    assert isinstance(node.result(set_topic(fairness, limit, **{"retry": AT_ONCE, **settings})), TopicSet)
    node.result(set_consumer(ordering, per_key))
    return node


def records_of(names):
    """Packs messages whose key is their name without its digits. A name of only digits has no key."""
    return b"".join(pack_record(f'"{name}"'.encode(), name.rstrip("0123456789") or None) for name in names)


def put(*names, partition=0, level=0):
    return Append(0, "t", partition, level, len(names), records_of(names), may_create=False)


def lease(count=10, *, auto_commit=False, level_min=0, bytes_max=1 << 20, consumer="c", nonce=NONCE):
    return LeasePull(0, "t", consumer, count, bytes_max, LEASE_MS, level_min, nonce, 0, auto_commit)


class Worker:
    """Pulls and settles messages by their names."""

    def __init__(self, node):
        self.node = node
        self.positions, self.nonces = {}, {}

    def pull(self, count=10, **options):
        """With `batchSize`, each pull has a nonce of its own, as it has on a real node."""
        consumer = self.node.machine.state.topics["t"].consumers.get("c")
        nonce = len(self.node.entries).to_bytes(16) if consumer and consumer.batch_size > 1 else NONCE
        leased = self.node.result(lease(count, nonce=nonce, **options))
        assert isinstance(leased, Leased), leased
        messages = self.node.views.read_ranges("t", [each.messages for each in leased.ranges])
        names = [message.message.decode().strip('"') for message in messages]
        self.positions |= {name: (each.partition, each.offset) for name, each in zip(names, messages, strict=True)}
        self.nonces |= dict.fromkeys(names, nonce)
        return names

    def settle(self, kind, *names, ms=0):
        items = [SettleItem(kind, *self.positions[name], self.nonces.get(name, NONCE), ms) for name in names]
        assert not self.node.result(Settle(0, "t", "c", items)).failed

    def ack(self, *names):
        self.settle(SettleKind.ACK, *names)


def catch_up(node):
    """Does the leader's upkeep until nothing is due; returns the number of entries that indexing took."""
    count, state = 0, node.machine.state
    topic = state.topics["t"]
    while due := [("t", name) for name, each in topic.consumers.items() if has_index_work(state, topic, each)]:
        node.command(Expire(due, []))
        count += 1
        assert count < 5000, "indexing never ends"
    while state.deletions:
        node.command(EraseDeleted())
    return count


def key_rows(node):
    """Returns the stored keys of all key queues, taken messages and stored retries."""
    return list(node.store.scan_keys(keys.TAKEN, keys.prefix_end(keys.RETRY_TALLY)))
