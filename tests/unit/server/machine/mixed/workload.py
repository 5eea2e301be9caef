"""The random choices of one seed, and what its clients remember.

Each seed has its own taste: it leaves out some operations and options altogether, and uses others all the time. This
is swarm testing (Groce and others, ISSTA 2012). It reaches states that an even mix hardly ever does, such as a long
backlog that no purge interrupts.
"""

import itertools
import random

from falconq_cluster.server.broker.publish.partitioner import partition_of_key
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.format.records import pack_record, write_headers
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import TOPIC
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.unit.server.machine.scans import remove_settled_now

TOPICS = "orders", "mail", "jobs.fifo", "events.fifo", "billing"
CONSUMERS = "workers", "audit", "mirror", "index"
KEYS = "a", "b", "c", "d", "e", None


class Workload:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.topic_names = self.some(TOPICS, self.pick(1, 1, 2, 3))
        self.consumer_names = self.some(CONSUMERS, self.pick(2, 2, 3, 4))
        """Names are drawn in a random order, so they are seldom created in the order in which a store has them."""
        self.keys = self.random.choices(KEYS, k=self.pick(3, 6, 9))
        self.backlog_max = self.pick(10, 40, 80)
        self.topic = self.topic_names[0]
        """The topic on which the next operation works."""
        self.replicas = self.leader = None
        self.has_whole_flows = False
        """Whether jobs are few, repeat their bodies and have `onFailure`. Only special runs do that."""
        self.leases = []
        """(topic, consumer, partition, offset, nonce) of the latest deliveries, which may be over by now."""
        self._turns = itertools.cycle(self.consumer_names)
        self._rates = {}
        self._serial = 0
        self._scanned = {}
        """By topic, the operation of its last scan."""

    # Randomness.

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, choices, most):
        """Returns up to `most` different choices, in a random order."""
        return self.random.sample(list(choices), min(most, len(choices)))

    def often(self, option):
        """Decides whether to use an option this time. Some seeds never use it, and others nearly always do."""
        return self._decide(option, (0, 0.3, 0.9, 1))

    def seldom(self, option):
        """Decides the same for an option that would crowd out others. Half of the seeds never use it."""
        return self._decide(option, (0, 0, 0.05, 0.3))

    def set_rate(self, option, rate):
        self._rates[option] = rate

    def _decide(self, option, rates):
        if option not in self._rates:
            self._rates[option] = self.pick(*rates)
        return self.random.random() < self._rates[option]

    def serial(self):
        self._serial += 1
        return self._serial

    def nonce(self):
        return self.random.randbytes(16)

    def duration_ms(self):
        return self.pick(100, 100, 300, 2000)

    # What a client can know before it sends a request.

    @property
    def node(self):
        return self.replicas.node

    @property
    def state(self):
        return self.node.machine.state

    @property
    def topic_state(self):
        return self.state.topics.get(self.topic)

    @property
    def config(self):
        return TopicConfig() if self.topic_state is None else self.topic_state.config

    @property
    def is_queue(self):
        return self.topic_state is not None and self.topic_state.sqs is not None

    @property
    def is_backlog_long(self):
        """Whether publishers wait for the consumers. A longer backlog would only make the seed slower."""
        known = self.replicas.model.topics.get(self.topic)
        backlogs = [len(each.waiting) + len(known.delayed) for each in known.consumers.values()] if known else []
        return sum(backlogs) > self.backlog_max * len(backlogs)

    def change_topic(self):
        """Turns to one of the seed's topics, or to one that the machine has created, such as a dead-letter topic."""
        self.topic = self.pick(*self.topic_names * 3, *self.state.topics.sorted_names)

    def scan(self, topic, now_ms, *, is_room_short=False):
        """Returns what the leader proposes for the topic's settled messages."""
        last = self._scanned.get(topic)
        if last is not None and all(operation != last for _, _, operation, _ in reversed(self.replicas.history)):
            self.state.topics[topic].forget_settlements()  # An operation is lost or late only if the leader changes.
        self.replicas.model.note_scan(topic, self.node.machine.id_index, self.node.now_ms)
        self._scanned[topic] = remove_settled_now(self.node.machine, topic, now_ms, is_room_short=is_room_short)
        return self._scanned[topic]

    # The parts of operations.

    def head(self):
        """Returns the deadline and the topic, with which most operations begin."""
        is_late = self.random.random() < 0.01
        return self.node.now_ms - 1 if is_late else 0, self.topic

    def consumer(self):
        if self.is_queue and self.pick(True, False):
            return SQS_CONSUMER
        return next(self._turns) if self.often("consumers in turns") else self.pick(*self.consumer_names)

    def level(self):
        return self.random.randrange(len(self.config.levels)) if self.often("priorities") else 0

    def records(self):
        """Returns a partition, and packed records with unique bodies whose keys belong to it."""
        count, keys = self.config.partitions, []
        partition = partition_of_key(self.pick(*self.keys) or str(self.serial()), count)
        own = [key for key in self.keys if key is None or partition_of_key(key, count) == partition] or [None]
        for _ in range(1 if self.has_whole_flows else self.pick(1, 3, 6)):
            keys += [self.pick(*own)] * self.pick(1, 1, 3)
        headers = write_headers({TOPIC: self.pick(*self.topic_names)}) if self.seldom("forged headers") else None
        return partition, [pack_record(self._body(), key, headers) for key in keys]

    def _body(self):
        return b"%d" % self.serial() + b" " * 150 * self.seldom("uneven sizes")

    def timing(self):
        """Returns the delay, time to live, due time and expiry of a publish."""
        delay_ms = self.duration_ms() if self.seldom("delays") else 0
        ttl_ms = self.duration_ms() if self.seldom("times to live") else 0
        if self.often("absolute times"):
            now_ms = self.node.now_ms
            return 0, 0, delay_ms and now_ms + delay_ms, ttl_ms and now_ms + delay_ms + ttl_ms
        return delay_ms, ttl_ms, 0, 0

    def message(self, topic):
        """Returns the id and the position of one of the topic's messages, or of one that never existed."""
        known = self.replicas.model.topics.get(topic)
        messages = [] if known is None else [*known.retained, *known.delayed.values()]
        if not messages:
            return 1, 0, 0, 0
        if self.often("edits in time"):
            consumers = known.consumers.values()
            messages = [each for each in messages if not any(each in c.received for c in consumers)] or messages
        message = self.pick(*(messages[:5] if self.often("edits at the front") else messages))
        return *message.id, *(message.position if message.offset >= 0 else (-1, -1))

    def take_leases(self, consumer, *, takes_all=False):
        """Returns (partition, offset, nonce) of some deliveries to the consumer, and usually forgets them."""
        own = [lease for lease in self.leases if lease[:2] == (self.topic, consumer)]
        count = len(own) if takes_all else self.pick(1, 3, 30)
        taken = own[-count:] if self.often("settling in order") else self.some(own, count)
        if not self.seldom("settling twice"):
            self.leases = [lease for lease in self.leases if lease not in taken]
        return [lease[2:] for lease in taken]

    def remember_leases(self, leased):
        for found in (each.messages for each in leased.ranges):
            for offset in range(found.offset, found.offset + found.count):
                self.leases.append((leased.topic, leased.consumer, found.partition, offset, leased.nonce))
        del self.leases[:-100]
