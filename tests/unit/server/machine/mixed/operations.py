"""A generator of random instances for each operation of the codec.

To add an operation, write a function under `@generates`, or name the operation there beside one that it extends. The
function receives the seed's `Workload` and the operation's class. It returns an operation that a node could propose
now, or None. The operation need not succeed: refusals must be the same on every replica too. If it moves messages in a
new way, the model fails until `Model._follow_result` knows of it.
"""

from collections.abc import Callable
from typing import NamedTuple, get_args

from msgspec.structs import asdict, replace

from falconq_cluster.server.machine.commands import (
    access,
    append,
    cluster,
    consumers,
    deliver,
    directory,
    edit,
    flows,
    key_limits,
    schedules,
    sqs,
    topics,
)
from falconq_cluster.server.machine.commands.base import Unsupported
from falconq_cluster.server.machine.commands.capacity import Capacity, UseReserve, WithinCapacity
from falconq_cluster.server.machine.commands.consumers import Ordering, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER, SettleKind, StreamKind
from falconq_cluster.server.machine.commands.directory import FIRST, NOWHERE, Home, Layout, Shard, ShardState
from falconq_cluster.server.machine.format.records import (
    ANSWER,
    ON_FAILURE,
    UNIQUE_KEY,
    iter_records,
    pack_record,
    read_headers,
    write_headers,
)
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.format.topic_rows import OutcomeTotals
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.operations.dead_letters.dead_letters import own_headers
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.operations.stream import LINEAGE_BYTES
from falconq_cluster.server.machine.state.directory import family_of
from falconq_cluster.server.machine.state.sqs_queues import is_fifo
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    CONSUMER_STARTS,
    NO_RATE,
    OVERFLOWS,
    REJECT,
    WEIGHTED,
    Quotas,
    Rate,
    Retention,
    Retry,
    Scheduler,
    TopicSettings,
    dead_letter_topic,
)
from falconq_cluster.server.machine.versions import (
    KEY_LIMITS_VERSION,
    LATEST_VERSION,
    LOST_RESULTS_VERSION,
    PAUSE_BACKOFF_VERSION,
    SUPERSEDING_VERSION,
    WHOLE_FLOWS_VERSION,
)
from falconq_cluster.server.machine.views.settled_scan import WAIT_MS
from tests.unit.server.machine.mixed.flows import Leader
from tests.unit.server.machine.mixed.workload import TOPICS
from tests.unit.server.machine.scans import trim_now

NODES = "n3", "n1", "n4", "n2"
SCHEDULES = "nightly", "hourly"
KEEPS_MS = 100, 2000, 3_600_000, 3_600_000
QUESTIONS = "", "legal", "rëview", "second round"
RATES = NO_RATE, Rate(1, 100), Rate(3, 200, 2), Rate(100, 1000), Rate(2, 5000, 4)
TOKENS = "shop", "admin", "reports"


class Generator(NamedTuple):
    generate: Callable
    weight: float
    """How often the operation is drawn, before the seed's taste changes that."""
    is_alone: bool
    """Whether the broker always gives the operation an entry of its own."""


GENERATORS = {}


def generates(*kinds, weight=1.0, is_alone=False):
    def register(generate):
        GENERATORS.update(dict.fromkeys(kinds, Generator(generate, weight, is_alone)))
        return generate

    return register


# Publishing.


@generates(append.Append, append.AppendDeduped, append.AppendKeyed, append.AppendEach, weight=4)
def publish(w, kind):
    if w.is_backlog_long:
        return None
    partition, records = w.records()
    count, sizes = len(records), [len(record) for record in records]
    fields = *w.head(), partition, w.level(), count, b"".join(records), w.often("implicit topics"), w.config.partitions
    if kind is append.AppendDeduped:
        return kind(*fields, dedupe_id=_dedupe_id(w, fields[5]))
    if kind is append.AppendKeyed:
        return kind(*fields, key=_idempotency_key(w), places=list(range(count)), sizes=sizes)
    if kind is append.AppendEach:
        prefix = _key_prefix(w)
        keys = [f"{prefix}{_idempotency_key(w)}-{number}" for number in range(count)]
        digests = [digest_of((0, record)) for record in records]
        return kind(*fields, keys=keys, digests=digests, sizes=sizes, timing=(0, 0, 0, 0) if prefix else w.timing())
    return kind(*fields)


@generates(append.AppendEachKept, weight=2)
def publish_each_with_outcomes(w, kind):
    plain = publish(w, append.AppendEach)
    return plain and kind(**asdict(plain), keep_ms=w.pick(*KEEPS_MS))


@generates(append.AppendManyKept, weight=8)
def publish_with_outcomes(w, kind):
    plain = publish_atomically(w, append.AppendMany)
    return plain and _with_outcomes(w, plain)


@generates(append.AppendUnique, weight=10)
def publish_unique(w, kind):
    if w.is_backlog_long:
        return None
    partition, records = w.records()
    part = append.Part(partition, w.level(), 1, records[0], *w.timing())
    dedupe_id = _dedupe_id(w, b"") if w.pick(True, False) else None
    head, may_create = w.head(), w.often("implicit topics")
    unique = {"unique_key": w.pick("u", "u", "ü"), "replaces": w.pick(True, True, False)}
    if w.node.machine.cluster.version >= SUPERSEDING_VERSION:  # Earlier versions read this header only for an edit.
        record = next(iter_records(records[0]))
        headers = write_headers({UNIQUE_KEY: unique["unique_key"]})
        part = replace(part, records=pack_record(record.message, record.key, headers))
    fields = *head, [part], may_create, (), dedupe_id, w.config.partitions
    operation = kind(*fields, keeps_ms=[w.pick(0, 0, *KEEPS_MS)], replace_within_ms=w.pick(300, 10**6, 10**6), **unique)
    return _as_first_job(w, operation) if w.has_whole_flows else operation


def _as_first_job(w, operation):
    """Half of these repeat one body, as double clicks do, and half of the kept ones have `onFailure`."""
    (part,), headers = operation.parts, {UNIQUE_KEY: operation.unique_key}
    record = next(iter_records(part.records))
    if operation.keeps_ms[0] and w.node.machine.cluster.version >= WHOLE_FLOWS_VERSION and w.pick(True, False):
        headers[ON_FAILURE] = w.pick(*w.topic_names)
    records = pack_record(w.pick(b"0", record.message), record.key, write_headers(headers))
    return replace(operation, parts=[replace(part, records=records)], replaces=w.pick(operation.replaces, False))


def _with_outcomes(w, plain):
    return append.AppendManyKept(**asdict(plain), keeps_ms=[w.pick(0, *KEEPS_MS) for _ in plain.parts])


@generates(append.AppendMany, weight=8)
def publish_atomically(w, kind):
    return None if w.is_backlog_long else _atomic_batch(w, has_key=w.seldom("atomic batches with keys"))


def _atomic_batch(w, *, has_key):
    parts = []
    for _ in range(w.pick(1, 1, 1 if w.has_whole_flows else 3)):
        partition, records = w.records()
        parts.append(append.Part(partition, w.level(), len(records), b"".join(records), *w.timing()))
    expected = ()
    if w.topic_state is not None and w.seldom("expected offsets"):
        expected = ((0, w.topic_state.partitions[0].next_offset - 1),)
    dedupe_id = _dedupe_id(w, parts[0].records) if has_key else None
    return append.AppendMany(*w.head(), parts, w.often("implicit topics"), expected, dedupe_id, w.config.partitions)


def _key_prefix(w):
    return FIFO_KEY_PREFIX if w.is_queue and is_fifo(w.topic) and w.often("FIFO sends") else ""


def _idempotency_key(w):
    return w.pick("k1", "k2") if w.seldom("reused keys") else f"key{w.serial()}"


def _dedupe_id(w, records):
    if w.seldom("producers"):
        return append.DedupeId(w.pick("p1", "p2"), w.pick(1, 2, 3), digest_of((0, records)))
    return append.DedupeId(_key_prefix(w) + _idempotency_key(w), 0, digest_of((0, records)))


# Edits and dead letters.


@generates(edit.CancelMessage, weight=4)
def cancel(w, kind):
    return kind(*w.head(), *w.message(w.topic))


@generates(edit.ChangeMessage, weight=4)
def change(w, kind):
    finals = list(w.replicas.model.flows.waiting) if w.has_whole_flows else []
    if finals and w.pick(True, True, False):
        final = w.pick(*finals)
        return kind(0, final.topic.state.name, *final.message.id, -1, -1, delay_ms=0)
    timing = w.pick({}, {}, {"delay_ms": w.pick(0, 100)}, {"due_ms": w.node.now_ms + w.pick(-100, 300)})
    return kind(*w.head(), *w.message(w.topic), level=w.pick(-1, 0, len(w.config.levels) - 1), **timing)


@generates(edit.RedriveMessage, edit.RedriveMessageToFailed)
def redrive_one(w, kind):
    return kind(*w.head(), *w.message(dead_letter_topic(w.topic, w.config)))


@generates(edit.RedriveInOrder)
def redrive_in_order(w, kind):
    own = w.pick(edit.RedriveMessage, edit.RedriveMessageToFailed)
    return kind(*w.head(), [redrive_one(w, own) for _ in range(w.pick(1, 3, 6))])


@generates(consumers.Redrive, consumers.RedriveToFailed)
def redrive(w, kind):
    return kind(*w.head(), w.pick(0, 0, 2, consumers.NOTHING), w.pick(0, 0, 20))


# Consuming.


@generates(deliver.Pull, deliver.PullExisting)
def consume(w, kind):
    partition = w.pick(-1, w.random.randrange(w.config.partitions))
    return kind(*w.head(), w.consumer(), partition, *_pull_size(w), *_attempt(w))


@generates(deliver.LeasePull, deliver.LeasePullExisting, weight=12)
def pull(w, kind):
    consumer, level_min = w.consumer(), w.level() if w.seldom("urgent pulls") else 0
    lease_ms, in_flight_max = w.pick(0, w.duration_ms()), 3 if w.seldom("pulls with a limit") else 0
    operation = kind(*w.head(), consumer, *_pull_size(w), lease_ms, level_min, w.nonce(), in_flight_max)
    if w.seldom("auto commit"):
        attempt, worker = _attempt(w)
        return replace(operation, auto_commit=True, attempt=attempt, worker=worker)
    if consumer == SQS_CONSUMER:
        attempt = w.pick("r1", "r2", "r3") if w.seldom("receive attempts") else ""
        return replace(operation, attempt=attempt, lease_ms=w.pick(lease_ms, lease_ms, deliver.ZERO_LEASE))
    if w.seldom("streams"):
        exclusive = w.node.views.consumers.stream_of(w.topic, consumer)
        stream = StreamKind.ALONE if exclusive else StreamKind.SHARED
        return replace(operation, stream=stream, nonce=exclusive or operation.nonce)
    return operation


@generates(deliver.WorkerPull, weight=6)
def pull_as_worker(w, kind):
    limits = *_pull_size(w), w.pick(0, w.duration_ms()), 0
    return kind(*w.head(), w.consumer(), *limits, w.nonce(), 0, may_create=w.pick(True, False))


@generates(deliver.LeaseEach, deliver.WorkerEach, weight=4)
def pull_for_many_workers(w, kind):
    nonces = [w.nonce() for _ in range(w.pick(1, 2, 5))]
    return kind(*w.head(), w.consumer(), w.pick(0, w.duration_ms()), 0, w.pick(True, False), nonces)


def _pull_size(w):
    return w.pick(1, 2, 3, 5, 30 if w.seldom("large pulls") else 2), 40 if w.seldom("byte limits") else 1 << 20


def _attempt(w):
    return w.pick(("", ""), (w.pick("x", "y", "z"), ""), (str(w.serial()), w.pick("v", "w")))


@generates(deliver.OpenStream)
def open_stream(w, kind):
    consumer, nonce = w.pick(*w.consumer_names), w.nonce()
    known = w.topic_state and w.topic_state.consumers.get(consumer)
    seen_number = w.random.randint(0, known.delivery_number if known else 0)
    earlier = [lease[-1] for lease in w.leases if lease[:2] == (w.topic, consumer)]
    if not w.often("exclusive streams"):
        return kind(*w.head(), consumer, nonce, StreamKind.SHARED, seen_number, w.pick(nonce, *earlier))
    lineage = w.pick(b"", known.stream if known else b"", *earlier[-1:])[:LINEAGE_BYTES]
    return kind(*w.head(), consumer, lineage + nonce[len(lineage) :], StreamKind.ALONE, seen_number, lineage)


# Settling.


@generates(deliver.Settle, weight=12)
def settle(w, kind):
    consumer = w.consumer()
    items = [settle_item(w, lease) for lease in w.take_leases(consumer)]
    return kind(*w.head(), consumer, items) if items else None


@generates(deliver.SettleWithDetails, weight=8)
def settle_with_details(w, kind):
    plain = settle(w, deliver.Settle)
    return plain and kind(**asdict(plain), details=[w.pick(b"", *[b"%d" % w.serial()] * 3) for _ in plain.items])


@generates(deliver.SettleJobs, weight=8)
def settle_jobs(w, kind):
    if (plain := settle_with_details(w, deliver.SettleWithDetails)) is None:
        return None
    reports = [deliver.SettleItem(SettleKind.PROGRESS, each.partition, each.offset, each.nonce) for each in plain.items]
    reports = w.some(reports, w.pick(0, 1, 3))
    details = [b"%d" % w.serial() for _ in reports] + plain.details
    fields = {"items": reports + plain.items, "details": details}
    return kind(**asdict(plain) | fields, workers=_workers(each.nonce for each in plain.items), **later_settling(w))


def later_settling(w):
    """Returns the later fields of a settlement, as a node sets them in the present cluster version."""
    version = w.node.machine.cluster.version
    backoff = Retry() if version >= PAUSE_BACKOFF_VERSION else None
    return {"acks_lost_results": version >= LOST_RESULTS_VERSION, "pause_backoff": backoff}


@generates(deliver.SettleCrashes, weight=6)
def settle_crashes(w, kind):
    consumer, items = w.consumer(), []
    for lease in w.take_leases(consumer):
        alone, crash = deliver.SettleItem(SettleKind.ALONE, *lease), deliver.SettleItem(SettleKind.CRASH, *lease, -1)
        stopping = deliver.SettleItem(SettleKind.STOPPING, *lease)
        kind_of_pause = w.pick(SettleKind.PAUSE_KEY, SettleKind.PAUSE_KEY, SettleKind.PAUSE_CONSUMER)
        pausing = deliver.SettleItem(kind_of_pause, *lease, w.pick(1, 50, 300), reason=w.pick("", "429"))
        items += w.pick([pausing], [alone], [crash], [alone, crash], [alone, stopping], [alone, settle_item(w, lease)])
    return kind(*w.head(), consumer, items, [b""] * len(items), {}, **later_settling(w)) if items else None


@generates(deliver.ReportRuns, weight=0)
def report_runs(w, kind):
    name, known = w.consumer(), w.replicas.model.topics.get(w.topic)
    consumer = None if known is None else known.state.consumers.get(name)
    held = [] if consumer is None else w.some(list(consumer.in_flight), w.pick(1, 3))
    runs = [
        (each.partition, each.offset, w.pick(each.row.nonce, each.row.nonce, b"old"), w.pick(0, 1, 40)) for each in held
    ]
    return kind(*w.head(), name, runs) if runs else None


def _workers(nonces):
    tags = (nonce[-deliver.TAG_BYTES :] for nonce in nonces)
    return {tag: deliver.WorkerName(tag.hex(), "host", 7, None) for tag in tags}


@generates(deliver.RetryJobs, deliver.GiveUpJobs, deliver.CancelJobs, weight=2)
def act_on_jobs(w, kind):
    name, known = w.consumer(), w.replicas.model.topics.get(w.topic)
    if known is None:
        return None
    in_flight = known.consumers[name].in_flight if name in known.consumers else ()
    positions = [each.position for each in w.some(in_flight, w.pick(1, 2, 10))]
    positions += w.pick([], [], positions[:1], [w.message(w.topic)[2:]])
    if kind is deliver.CancelJobs and name in known.consumers:
        positions += [each.position for each in w.some(known.consumers[name].waiting, w.pick(0, 0, 2))]
    fields = {"spares_running": w.pick(False, False, True)} if kind is not deliver.RetryJobs else {}
    return kind(*w.head(), known.state.receipt_number, name, positions, **fields)


def settle_item(w, lease):
    if w.seldom("rejections"):
        return deliver.SettleItem(SettleKind.REJECT, *lease, reason=w.pick("", "malformed"))
    if w.seldom("extensions"):
        return deliver.SettleItem(SettleKind.EXTEND, *lease, w.duration_ms())
    if w.seldom("releases"):
        return deliver.SettleItem(SettleKind.RELEASE, *lease, w.pick(0, 0, 50))
    if w.often("nacks") and w.pick(True, False):
        return deliver.SettleItem(SettleKind.NACK, *lease, w.pick(-1, 0, 50), w.pick(-1, w.level()), w.pick("", "e"))
    return deliver.SettleItem(SettleKind.ACK, *lease)


@generates(deliver.AckRanges, weight=4)
def acknowledge_ranges(w, kind):
    consumer, ranges = w.consumer(), []
    for partition, offset, nonce in w.take_leases(consumer):
        if ranges and (ranges[-1].partition, ranges[-1].offsets.stop, ranges[-1].nonce) == (partition, offset, nonce):
            ranges[-1] = replace(ranges[-1], count=ranges[-1].count + 1)
        else:
            ranges.append(deliver.LeaseRange(partition, offset, 1, nonce))
    return kind(*w.head(), consumer, ranges) if ranges else None


@generates(deliver.AckAndAppend, weight=2)
def acknowledge_and_publish(w, kind):
    head, consumer = w.head(), w.consumer()
    leases = list(dict.fromkeys(w.take_leases(consumer)))[:3]
    w.change_topic()
    return kind(*head, consumer, leases, _atomic_batch(w, has_key=True)) if leases and not w.is_backlog_long else None


@generates(deliver.AckAndAppendKept, deliver.ForwardJobs)
def acknowledge_and_publish_with_outcomes(w, kind):
    plain = acknowledge_and_publish(w, deliver.AckAndAppend)
    if plain is None:
        return None
    named = {"workers": _workers(lease[2] for lease in plain.leases)} if kind is deliver.ForwardJobs else {}
    return kind(**asdict(plain) | {"append": _with_outcomes(w, plain.append)}, **named)


@generates(flows.ForwardSteps, flows.ForwardFlow, weight=3)
def forward_steps(w, kind):
    consumer = w.consumer()
    leases = list(dict.fromkeys(w.take_leases(consumer)))[: w.pick(1, 1, 1, 3)]
    return forward_of(w, consumer, leases, kind) if leases and not w.is_backlog_long else None


def forward_of(w, consumer, leases, kind=flows.ForwardSteps):
    """Most of those with one lease have a final job, so that flows grow deep."""
    head = w.head()
    w.change_topic()
    steps, final = _with_outcomes(w, _atomic_batch(w, has_key=True)), None
    fields = *head, consumer, leases
    if len(leases) == 1 and w.pick(True, True, False):
        w.change_topic()
        part = append.Part(0, w.level(), 1, pack_record(b"%d" % w.serial(), None, None))
        final = append.AppendManyKept(*w.head(), [part], w.often("implicit topics"), keeps_ms=[0])
        if w.seldom("flows without steps"):
            return kind(*fields, replace(final, dedupe_id=steps.dedupe_id), {}, is_only_final=True)
    count = sum(part.count for part in steps.parts)
    sources = tuple(w.random.randrange(len(leases)) for _ in range(count * w.pick(0, 1)))
    order = tuple(w.some(range(count), count)) * w.pick(0, 1)
    forward = kind(*fields, steps, {}, order, sources, final, steps_max=w.pick(20, 1000, 1000))
    if kind is flows.ForwardSteps:
        return forward
    forward = replace(forward, despite_failures=w.pick(True, False, False))
    return _with_questions(w, forward) if len(leases) == 1 and w.often("questions") and w.pick(True, False) else forward


def _with_questions(w, forward):
    parts = []
    for part in forward.append.parts:
        first = next(iter_records(part.records))
        record, timeout_ms = pack_record(first.message, first.key, None), w.pick(w.duration_ms(), 20_000)
        parts.append(append.Part(part.partition, part.level, 1, record, timeout_ms, part.ttl_ms))
    steps = replace(forward.append, parts=parts, dedupe_id=append.DedupeId(f"key{w.serial()}", 0, digest_of((0, b""))))
    names, order = w.some(QUESTIONS, len(parts)), w.some(range(len(parts)), len(parts))
    return replace(forward, append=steps, order=tuple(order), sources=(), questions=tuple(names))


@generates(flows.ReopenQuestion, weight=0)
def reopen_question(w, _kind):
    """Any job may try this, but only the answered step of a question succeeds."""
    consumer, known = w.consumer(), w.replicas.model.topics.get(w.topic)
    lease = next(iter(w.take_leases(consumer)), None)
    message = known and lease and known.messages.get(lease[:2])
    return message and reopening(w, consumer, message, lease)


def reopening(w, consumer, message, lease):
    headers = read_headers(own_headers(message.headers))
    headers.pop(ANSWER, None)
    record = pack_record(message.body, message.key, write_headers(headers))
    part = append.Part(message.partition, message.level, 1, record, w.pick(w.duration_ms(), 20_000))
    dedupe_id = append.DedupeId(f"key{w.serial()}", 0, digest_of((0, record)))
    step = append.AppendManyKept(*w.head(), [part], False, (), dedupe_id, keeps_ms=[0])
    name = w.replicas.model.questions.name_of(w.replicas.model.topics[w.topic].jobs[message.id])
    return flows.ReopenQuestion(*w.head(), consumer, [lease], step, {}, questions=(name,), error="it is no verdict")


@generates(flows.AnswerFlow, weight=1)
def answer_flow(w, kind):
    """Most answers are for a question that is known. The others may come first, or name any job."""
    model = w.replicas.model
    known = model.topics.get(w.topic)
    if known is None or not known.jobs:
        return None
    if model.questions.all and w.pick(True, True, False):
        job, step_topic, name = w.pick(*list(model.questions.all)[-5:])
    else:
        running = [known.jobs[each.id] for consumer in known.consumers.values() for each in consumer.in_flight]
        job = w.pick(*w.pick(running, list(model.flows.firsts)[-3:], []) or known.jobs.values())
        step_topic, name = w.pick(*w.topic_names), w.pick(*QUESTIONS)
    first = job.topic.state.name, job.topic.state.receipt_number, *job.message.id
    return kind(w.head()[0], *first, step_topic, name, w.pick("true", '"nö"'))


@generates(flows.CancelFlow, weight=0.3)
def cancel_flow(w, kind):
    known = w.replicas.model.topics.get(w.topic)
    if known is None or not known.jobs:
        return None
    firsts = [job for job in w.replicas.model.flows.firsts if job.topic is known]
    job = w.pick(*(firsts if firsts and w.pick(True, True, False) else known.jobs.values()))
    return kind(*w.head(), known.state.receipt_number, *job.message.id)


@generates(flows.CancelKeyFlow, weight=0)
def cancel_key(w, kind):
    model = w.replicas.model
    known = model.topics.get(w.topic)
    names = [name for name in known.unique if isinstance(name, tuple)] if known else []
    if not names:
        return None
    unique_key, partition_key = name = w.pick(*names)
    job = model.held_keys.key(known, *name).holder or known.unique[name][0]
    return kind(*w.head(), known.state.receipt_number, *job.message.id, unique_key, partition_key or "")


@generates(flows.AdvanceWholeFlows, weight=0, is_alone=True)
@generates(flows.AdvanceFlows, flows.AdvanceFlowLives, weight=2, is_alone=True)
def advance_flows(w, _kind):
    w.leader = w.leader or Leader(w.node)
    return w.leader.propose(is_new=w.seldom("changes of leader"))


# Topics and consumers.


@generates(topics.SetTopic, topics.SetLimitedTopic, topics.SetFairTopic, topics.SetTopicWithDefault, is_alone=True)
def set_topic(w, kind):
    config = w.config
    scheduler = w.pick(Scheduler(), Scheduler(WEIGHTED, (("high", 2),)), Scheduler(AGED, (), (("low", 30),)))
    retention = Retention(w.pick(0, 0, 1000), w.pick(0, 0, 1500), w.pick(0, 0, 20, 100), acked=w.pick(True, False))
    given = TopicSettings(
        partitions=min(config.partitions + 1, 4) if w.seldom("added partitions") else None,
        levels=("low", "high", "urgent") if w.seldom("added levels") else None,
        scheduler=scheduler if w.often("schedulers") else None,
        lease_ms=w.duration_ms(),
        in_flight_max=w.pick(4, 1000) if w.seldom("limits in flight") else None,
        deliveries_max=w.pick(0, 1, 2, 3) if w.often("dead letters") else None,
        dead_letter_topic=w.pick("", "failed", "billing") if w.seldom("named dead-letter topics") else None,
        retry=w.pick(Retry(0, 0), Retry(10, 200)),
        retention=retention if w.often("retention") else None,
        overflow=w.pick(*OVERFLOWS),
        dedupe_window_ms=w.pick(1000, 1500, 300_000),
        auto_create_consumers=not w.seldom("explicit consumers"),
        consumer_start=w.pick(*CONSUMER_STARTS) if w.seldom("late consumers") else None,
    )
    fields = *w.head(), topics.ANY_VERSION, False, given
    quotas = Quotas(0, 0, 0, w.pick(0, 1500), w.pick(0, 20), w.pick(0, 8)) if w.seldom("quotas") else Quotas()
    if kind is topics.SetTopicWithDefault:
        return kind(*fields, quotas=quotas, default_priority=w.pick("", "high", "urgent"))
    if kind is topics.SetFairTopic:
        limit = w.pick(1, 3) if w.often("limits for keys") else 0
        return kind(
            *fields, quotas=quotas, fairness="none" if w.seldom("unfair topics") else "key", in_flight_per_key_max=limit
        )
    return kind(*fields, quotas=quotas) if kind is topics.SetLimitedTopic else kind(*fields)


@generates(topics.ConfigureTopic, weight=2, is_alone=True)
def configure_topic(w, kind):
    older = set_topic(w, w.pick(topics.SetLimitedTopic, topics.SetFairTopic, topics.SetTopicWithDefault))
    given, is_work_queue = older.given, w.pick(None, None, True, False)
    if is_work_queue:
        given = replace(given, retention=replace(given.retention or Retention(), acked=True), overflow=REJECT)
    elif w.pick(True, False):
        given = replace(given, overflow=None)
    later = replace(older.later_settings(), is_work_queue=is_work_queue, keep_outcome_ms=w.pick(None, 0, *KEEPS_MS))
    return kind(older.not_after_ms, older.topic, topics.ANY_VERSION, False, given, later=later)


@generates(topics.DeleteTopic, topics.DeleteTopicWithLetters, weight=0.1, is_alone=True)
def delete_topic(w, kind):
    not_after_ms, name = w.head()
    letters = [dead_letter_topic(name, w.config)] if kind is topics.DeleteTopicWithLetters else []
    return kind(not_after_ms, name, topics.ANY_VERSION, *letters)


@generates(topics.ForgetLastingKeys, weight=0.2, is_alone=True)
def forget_lasting_keys(w, kind):
    return kind()


@generates(topics.Purge, topics.PurgeWithDelayed, sqs.PurgeQueue, sqs.DeleteQueue, weight=0.2, is_alone=True)
def purge_or_delete(w, kind):
    return kind(*w.head())


@generates(topics.DeleteOutcomes, weight=0.1)
def delete_outcomes(w, kind):
    return kind(*w.head())


@generates(consumers.SetConsumer, consumers.SetBatchingConsumer)
def set_consumer(w, kind):
    start, offsets = _start(w) if w.seldom("consumers with a start") else (None, ())
    ordering = w.pick(Ordering.KEY, Ordering.KEY, Ordering.PARTITION) if w.often("ordering") else Ordering.NONE
    in_flight_max, expire_after_ms = w.pick(0, 0, 0, 5), 600_000 if w.seldom("expiring consumers") else 0
    given = consumers.ConsumerSettings(start, w.pick(0, w.duration_ms()), in_flight_max, expire_after_ms, ordering)
    fields = *w.head(), w.consumer(), given, offsets
    if kind is consumers.SetBatchingConsumer:
        return kind(*fields, messages_per_key=w.pick(1, 3) if ordering else 1)
    return kind(*fields)


@generates(consumers.SetRatedConsumer, weight=0.7)
def set_rates(w, kind):
    rates = None, *RATES
    return kind(*w.head(), w.consumer(), consumers.ConsumerSettings(), rate=w.pick(*rates), key_rate=w.pick(*rates))


@generates(consumers.ConfigureConsumer)
def configure_consumer(w, kind):
    older = (
        set_rates(w, consumers.SetRatedConsumer)
        if w.pick(True, False)
        else set_consumer(w, consumers.SetBatchingConsumer)
    )
    fields = older.not_after_ms, older.topic, older.consumer, older.given, older.offsets
    later = older.later_settings()
    if w.state.cluster.version >= KEY_LIMITS_VERSION:
        later = replace(later, batch_size=w.pick(2, 4, 64) if w.often("batches") else w.pick(None, 1))
    return kind(*fields, later=later)


@generates(key_limits.LimitKey, weight=1.5)
def limit_key(w, kind):
    rate = w.pick(*RATES) if w.often("rates of keys") else NO_RATE
    return kind(*w.head(), w.pick(*w.keys) or "idle", w.pick(0, 0, 1, 1, 2, 5), rate)


@generates(consumers.Seek, weight=0.4)
def seek(w, kind):
    return kind(*w.head(), w.consumer(), *_start(w))


@generates(consumers.SeekPartitions, weight=0)
def seek_partitions(w, kind):
    partitions = w.topic_state.partitions if w.topic_state else []
    offsets = (w.pick(consumers.STAYS, 0, w.random.randint(0, each.next_offset)) for each in partitions)
    return kind(*w.head(), w.consumer(), Start(), tuple(offsets)[: w.pick(1, len(partitions))])


def _start(w):
    kind, partitions = w.pick(*StartKind), w.topic_state.partitions if w.topic_state else []
    if kind is StartKind.TIME:
        at_ms = w.node.now_ms - w.duration_ms()
        return Start(kind, at_ms), tuple(w.node.views.offset_at(w.topic, each.number, at_ms) for each in partitions)
    end = max((each.next_offset for each in partitions), default=0)
    return Start(kind, w.random.randint(0, end) if kind is StartKind.OFFSET else 0), ()


@generates(consumers.DeleteConsumer, weight=0.3)
def delete_consumer(w, kind):
    return kind(*w.head(), w.consumer())


@generates(consumers.PauseConsumer, weight=0.7)
def pause(w, kind):
    return kind(*w.head(), w.consumer(), w.pick(True, False, False))


@generates(consumers.PauseFor, weight=1.5)
def pause_for(w, kind):
    key = w.pick(None, *w.keys)
    return kind(*w.head(), w.consumer(), key, w.pick(0, 50, 300, 5000 if key else 100), w.pick("", "upkeep"))


# SQS queues.


@generates(sqs.SetQueue, is_alone=True)
def set_queue(w, kind):
    if w.topic.endswith(".dead") and w.topic_state is None:
        return None  # The gateway allows no queue of such a name.
    others = [name for name in w.topic_names if name != w.topic]
    target = w.pick(*others) if others and w.often("dead-letter queues") else ""
    attributes = {name: str(w.pick(1, 2)) for name in w.some(["Policy", "DelaySeconds", "KmsMasterKeyId"], 2)}
    times = w.pick(0, w.duration_ms()), w.pick(0, 0, 50, 1000), w.pick(1000, 60_000, 86_400_000)
    config = sqs.QueueConfig(*times, target, w.pick(1, 2), attributes, dict.fromkeys(w.some("zam", 2), "tag"))
    return kind(*w.head(), w.topic_state.sqs.version if w.is_queue else sqs.NO_QUEUE, config)


@generates(sqs.UseGroups)
def use_groups(w, kind):
    return kind(*w.head()) if w.is_queue and not is_fifo(w.topic) else None


@generates(sqs.SettleReceipts, weight=8)
def settle_receipts(w, kind):
    leases = w.take_leases(SQS_CONSUMER)[:10] if w.is_queue else []
    receipts = [sqs.Receipt(w.topic_state.number, *each, w.pick(sqs.DELETE, sqs.DELETE, 0, 300)) for each in leases]
    return kind(*w.head(), receipts) if receipts else None


@generates(sqs.StartMove, sqs.StartLimitedMove, weight=1.5)
def start_move(w, kind):
    destination, limit = w.pick("", w.pick(*w.topic_names)), [w.pick(1, 3)] * (kind is sqs.StartLimitedMove)
    return kind(*w.head(), f"task{w.serial()}", destination, w.pick(0, 20), *limit) if w.is_queue else None


@generates(edit.RedriveFromQueue, weight=4)
def redrive_from_queue(w, kind):
    if not w.is_queue:
        return None
    moved = [each for each in w.replicas.model.topics[w.topic].retained if each.is_moved]
    message = w.pick(*moved) if moved else None
    return kind(*w.head(), *((*message.id, *message.position) if message else w.message(w.topic)))


@generates(sqs.CancelMove, weight=3)
def cancel_move(w, kind):
    return kind(*w.head(), w.topic_state.sqs.tasks[0].id) if w.is_queue and w.topic_state.redrive_left else None


# The leader's upkeep.


@generates(consumers.Expire, weight=5, is_alone=True)
def expire(w, kind):
    known = w.state.topics
    names = [(topic, consumer) for topic in known.sorted_names for consumer in known[topic].consumers.sorted_names]
    return kind(
        w.some(names, w.pick(1, 20)), w.some([name for name in known.sorted_names if known[name].redrive_left], 3)
    )


@generates(topics.ApplyRetention, topics.ApplyRetentionWithGaps, weight=2, is_alone=True)
def apply_retention(w, kind):
    """The real scan decides which of the two operations it needs."""
    return trim_now(w.node.machine, w.some(w.state.topics.sorted_names, 3), w.node.now_ms)


@generates(topics.RemoveSettled, topics.DropOverflow, weight=1, is_alone=True)
def remove_settled(w, kind):
    """The real scan decides which of the two operations it needs."""
    if w.topic not in w.state.topics:
        return None
    return w.scan(w.topic, w.node.now_ms + w.pick(0, WAIT_MS, WAIT_MS))


@generates(topics.NeedRoom, weight=2, is_alone=True)
def need_room(w, kind):
    """Its entry continues with `free_early`. One that names other topics must not let that remove anything early."""
    return kind(w.pick(*[[w.topic]] * 5, w.some(w.state.topics.sorted_names, 2)))


def free_early(w):
    """Returns what the leader proposes for the present topic while room is short."""
    if w.topic in w.state.topics and w.pick(True, False):
        return w.scan(w.topic, w.node.now_ms, is_room_short=True)
    return trim_now(w.node.machine, [w.topic], w.node.now_ms, is_room_short=True)


@generates(append.ReleaseDelayed, topics.EraseDeleted, weight=2, is_alone=True)
def continue_work(w, kind):
    return kind()


# Schedules.


@generates(schedules.SetSchedule, schedules.SetOwnedSchedule, schedules.SetKeptSchedule, weight=0.5)
def set_schedule(w, kind):
    timing, options = schedules.Timing(every_ms=w.pick(20, 300)), schedules.ScheduleOptions(False, w.pick(True, False))
    name, next_ms = w.pick(*SCHEDULES), w.node.now_ms + timing.every_ms
    fields = *w.head(), name, timing, options, w.pick(b"a", b"b"), next_ms, w.pick(2, 100)
    if kind is schedules.SetSchedule:
        return kind(*fields)
    owner = w.pick(None, schedules.ScheduleOwner(w.pick(*TOKENS), w.pick(False, True)))
    fields = *fields, owner, w.pick(1, 100), w.pick(*[schedules.ANY_SCHEDULE] * 3, _schedule_version(w, name))
    return kind(*fields, keep_ms=w.pick(*KEEPS_MS)) if kind is schedules.SetKeptSchedule else kind(*fields)


def _schedule_version(w, name):
    row = w.topic_state and w.topic_state.schedules.get(name)
    return w.pick(row.version, row.version, 1) if row else schedules.NO_SCHEDULE


@generates(schedules.DeleteSchedule, schedules.DeleteScheduleVersion, weight=0.15)
def delete_schedule(w, kind):
    name = w.pick(*SCHEDULES)
    return (
        kind(*w.head(), name) if kind is schedules.DeleteSchedule else kind(*w.head(), name, _schedule_version(w, name))
    )


@generates(schedules.RewindSchedules, weight=0.3, is_alone=True)
def rewind_schedules(w, kind):
    rows = w.topic_state.schedules.items() if w.topic_state else ()
    rewinds = [
        schedules.Rewind(w.topic, name, row.version, row.next_ms, w.node.now_ms + w.pick(1, 50), row.spans[:1])
        for name, row in rows
    ]
    return kind(rewinds) if rewinds else None


def _scheduled_part(w):
    partition, records = w.records()
    return append.Part(partition, w.level(), 1, records[0], ttl_ms=w.timing()[1])


@generates(schedules.PauseSchedule, schedules.RunSchedule, weight=0.4)
def use_schedule(w, kind):
    name = w.pick(*SCHEDULES)
    row = w.topic_state and w.topic_state.schedules.get(name)
    if not row:
        return None
    if kind is schedules.PauseSchedule:
        # A resume may have been computed before a run.
        past = sorted(due_ms for version, due_ms in w.replicas.model.topics[w.topic].runs if version == row.version)
        next_ms = w.pick(w.node.now_ms + row.timing.every_ms, *past[-2:])
        return kind(*w.head(), name, w.pick(not row.is_paused, not row.is_paused, False), row.version, next_ms)
    return kind(*w.head(), name, row.version, _scheduled_part(w), w.config.partitions, w.pick("", "once"))


@generates(schedules.RunDueSchedules, weight=2, is_alone=True)
def run_due_schedules(w, kind):
    runs = []
    for name, row in w.topic_state.schedules.items() if w.topic_state else ():
        part, next_ms = w.pick(*[_scheduled_part(w)] * 5, None), w.node.now_ms + row.timing.every_ms
        run = schedules.DueRun(
            w.topic, name, row.version, row.next_ms, next_ms, w.pick(0, 0, 2), part, w.config.partitions
        )
        is_unfinished = part is None and row.options.skips_while_unsettled
        runs.append(replace(run, refusal=schedules.UNFINISHED) if is_unfinished else run)
    return kind(runs * w.pick(1, 2)) if runs else None


# Tokens, members and the node's own operations.


@generates(*get_args(access.TokenOperation), weight=0.3)
def manage_token(w, kind):
    if issubclass(kind, access.RevokeToken):
        return kind(0, w.pick(*TOKENS))
    if kind is access.ChangeRoles:
        return kind(0, w.pick(*TOKENS), (w.pick("track", "admin"),), (w.pick("track", "consume:*"),))
    name, nonce = w.pick(*TOKENS), w.nonce()
    fields = (
        0,
        name,
        nonce * 2 if nonce[0] % 2 else bytes(32),
        tuple(w.some(["publish:orders", "admin", "consume:*"], 2)),
        0,
    )
    if issubclass(kind, access.SetToken):
        options = {"may_replace": w.pick(True, False), "may_reinstate": w.pick(True, False)}
        options |= {"token_set": "release"} if kind is access.DeclareToken else {}
        return kind(*fields, quotas=Quotas(), **options)
    return kind(*fields, quotas=Quotas(requests=5)) if kind is access.CreateLimitedToken else kind(*fields)


@generates(cluster.Form, weight=0.1, is_alone=True)
def form(w, kind):
    return kind("cluster", {node: f"disk-{node}" for node in w.some(NODES, 3)})


@generates(cluster.AddMember, weight=0.2)
def add_member(w, kind):
    return kind(0, w.pick(*NODES), f"127.0.0.1:{w.pick(7001, 7002)}")


@generates(cluster.RemoveMember, weight=0.2)
def remove_member(w, kind):
    return kind(0, w.pick(*NODES))


@generates(cluster.SetDisk, cluster.CountMember, weight=0.2, is_alone=True)
def count_disk(w, kind):
    return kind(w.pick(*NODES), f"disk{w.serial()}")


@generates(cluster.DropMember, weight=0.2, is_alone=True)
def drop_member(w, kind):
    return kind(w.pick(*NODES))


@generates(cluster.RaiseVersion, weight=2, is_alone=True)
def raise_version(w, kind):
    return kind(min(w.state.cluster.version + 1, LATEST_VERSION))


@generates(cluster.OpenOrigin, weight=0.3, is_alone=True)
def open_origin(w, kind):
    return kind(w.pick(*NODES), w.pick(b"first start", w.nonce()))


@generates(UseReserve)
def use_reserve(w, kind):
    return kind(w.pick(0, 1, 50, 1000), w.pick("", w.topic), *w.pick((False,), (True,), (False, True)))


@generates(WithinCapacity, weight=0.5)
def limit_capacity(w, kind):
    limits = {name: w.pick(2, 10) for name in w.some(Capacity.__struct_fields__, 3)}
    return kind(Capacity(**limits), w.pick(0, 1000))


@generates(cluster.SetClockBack, weight=0.5, is_alone=True)
def set_clock_back(w, kind):
    return kind(0, w.state.clock.offset_ms + w.pick(0, 5, 300, 10_000, 2 * JUMP_MS_MIN))


@generates(cluster.RaiseIds, weight=0.3, is_alone=True)
def raise_ids(w, kind):
    return kind(0, w.node.machine.id_index + w.pick(-1, 2, 1000, 10**11, 10**13))


@generates(cluster.Tick, Unsupported, weight=0.3)
def do_nothing(w, kind):
    return kind()


# Shards. The first of these operations decides whether the replicas are shard 0 or shard 1.


@generates(directory.ChangeDirectory, directory.CopyDirectory, weight=1)
def change_directory(w, kind):
    own, known = FIRST if kind is directory.ChangeDirectory else 1, w.state.directory
    if known.layout is None:
        shards = [
            Shard(
                0, f"s{number}", number, ShardState.ACTIVE, "cluster" if number == own else "other", w.pick(True, False)
            )
            for number in (1, FIRST)
        ]
        homes = [Home(0, family_of(name, 0), own) for name in w.some([*TOPICS, "failed"], 6)] if own != FIRST else []
        return write_directory(w, own, [Layout(0, "cluster", 0), *shards, *homes]) if w.often("shards") else None
    if known.copy.number != own:
        return None
    family = family_of(w.topic, 0)
    home = known.homes.get(family) or Home(0, family, FIRST)
    if home.moving_to == NOWHERE:
        return write_directory(w, own, [replace(home, moving_to=1 - home.shard)])
    seeds = w.pick(None, tuple(_seeds(w, family)))
    return write_directory(w, own, [Home(0, family, w.pick(own, home.moving_to), NOWHERE, home.position, seeds)])


def write_directory(w, own, entries):
    """Returns the operation with which shard number `own` stores these entries."""
    known = w.state.directory
    if own == FIRST:
        positions = [known.entries[each.key].position if each.key in known.entries else 0 for each in entries]
        return directory.ChangeDirectory(
            0, tuple(replace(e, position=p) for e, p in zip(entries, positions, strict=True))
        )
    entries = [replace(each, position=position) for position, each in enumerate(entries, known.last_position + 1)]
    end = entries[-1].position
    copy = directory.CopyState(known.copy.serial + 1, f"s{own}", own, "cluster", "other", end, end)
    token = directory.CopiedToken(w.nonce() * 2, ("admin",), 1, 0, Quotas())
    return directory.CopyDirectory(0, copy, tuple(entries), {name: w.pick(token, None) for name in w.some(TOKENS, 2)})


def _seeds(w, family):
    """Yields the family's topics that have never held a message, as another shard would hand them over."""
    for name in w.state.topics.sorted_names:
        topic = w.state.topics[name]
        if (
            family_of(name, 0) == family
            and not topic.delayed_count
            and topic.outcomes == OutcomeTotals()  # Only releases without outcomes make seeds.
            and not topic.key_limit_count
            and not any(p.next_offset for p in topic.partitions)
        ):
            rows = tuple((each, encode_row(topic.consumers[each].row())) for each in topic.consumers.sorted_names)
            yield directory.TopicSeed(name, encode_row(topic.row()), rows)


@generates(directory.PlaceFamily, weight=1)
def place_family(w, kind):
    return kind(0, w.pick(*TOPICS)) if w.state.directory.layout else None


@generates(directory.DeleteForeign, weight=1)
def delete_foreign(w, kind):
    return kind(0, tuple(w.some(w.state.topics.sorted_names, 3))) if w.state.directory.layout else None
