"""Writes a data directory and its backup with every kind of stored pair, to be read by all later releases.

    python -m tests.stored.make

The command writes the file of the latest cluster version. Run it again whenever that version gains an operation or a
row, and to resolve a merge conflict in the file. The file of a released version is never written again.
"""

import random
import tarfile
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import asdict, astuple, replace

from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateLimitedToken,
    CreateToken,
    DeclareToken,
    SetToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendDeduped,
    AppendEach,
    AppendEachKept,
    AppendMany,
    AppendManyKept,
    AppendUnique,
    DedupeId,
    Part,
    ReleaseDelayed,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.capacity import UseReserve
from falconq_cluster.server.machine.commands.cluster import (
    AddMember,
    Form,
    OpenOrigin,
    RaiseIds,
    RaiseVersion,
    SetClockBack,
    Tick,
)
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, encode_command, encode_entry
from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    ConfigureConsumer,
    ConsumerSettings,
    DeleteConsumer,
    Ordering,
    PauseConsumer,
    PauseFor,
    Redrive,
    RedriveToFailed,
    Seek,
    SeekPartitions,
    SetBatchingConsumer,
    SetConsumer,
    SetRatedConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import (
    TAG_BYTES,
    ZERO_LEASE,
    AckAndAppendKept,
    AckRanges,
    CancelJobs,
    ForwardJobs,
    GiveUpJobs,
    LeaseEach,
    LeasePull,
    LeasePullExisting,
    LeaseRange,
    LeaseSettled,
    OpenStream,
    Pull,
    PullExisting,
    ReportRuns,
    RetryJobs,
    Settle,
    SettleCrashes,
    SettleItem,
    SettleJobs,
    SettleKind,
    SettleWithDetails,
    StreamKind,
    WorkerEach,
    WorkerName,
    WorkerPull,
)
from falconq_cluster.server.machine.commands.directory import (
    FIRST,
    ChangeDirectory,
    CopiedToken,
    CopyDirectory,
    CopyState,
    DeleteForeign,
    Home,
    Layout,
    Member,
    Move,
    MoveState,
    PlaceFamily,
    Shard,
    ShardState,
    TokensChanged,
    TopicSeed,
)
from falconq_cluster.server.machine.commands.edit import (
    CancelMessage,
    ChangeMessage,
    RedriveInOrder,
    RedriveMessage,
    RedriveMessageToFailed,
)
from falconq_cluster.server.machine.commands.flows import (
    AdvanceFlowLives,
    AdvanceFlows,
    AdvanceWholeFlows,
    AnswerFlow,
    CancelFlow,
    CancelKeyFlow,
    FlowFailure,
    ForwardFlow,
    ForwardSteps,
    JobRef,
    NewStart,
    PassedSteps,
    ReopenQuestion,
)
from falconq_cluster.server.machine.commands.imports import ExpectFamilies, FinishImport, ImportRows
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.schedules import (
    UNFINISHED,
    DueRun,
    RunDueSchedules,
    ScheduleOptions,
    ScheduleOwner,
    SetKeptSchedule,
    SetOwnedSchedule,
    SetSchedule,
    Timing,
)
from falconq_cluster.server.machine.commands.sqs import (
    CancelMove,
    DeleteQueue,
    PurgeQueue,
    SetQueue,
    StartLimitedMove,
    StartMove,
    UseGroups,
)
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    ApplyRetention,
    ConfigureTopic,
    DeleteOutcomes,
    DeleteTopic,
    ForgetLastingKeys,
    NeedRoom,
    Purge,
    PurgeWithDelayed,
    SetFairTopic,
    SetLimitedTopic,
    SetTopic,
    SetTopicWithDefault,
)
from falconq_cluster.server.machine.format.consumer_rows import ConsumerRow
from falconq_cluster.server.machine.format.job_rows import NO_RESULT
from falconq_cluster.server.machine.format.keys import TABLES
from falconq_cluster.server.machine.format.records import ON_FAILURE, UNIQUE_KEY, pack_record, write_headers
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.machine import NO_OP, Machine
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    DROP_OLDEST,
    NO_QUOTAS,
    REJECT,
    WEIGHTED,
    Quotas,
    Rate,
    Retention,
    Retry,
    Scheduler,
    TopicConfig,
    TopicSettings,
)
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.export import Export
from falconq_cluster.server.machine.views.waiting_steps import awaiting
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.membership.disk_identity import load_or_create_identity
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.backup import write_backup
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.sqs.queue_settings import config_of, default_attributes
from falconq_cluster.server.storage.files import RealFileSystem
from falconq_cluster.server.storage.leveldb import LevelStore
from tests.stored.opened import archive_of, without_owner
from tests.unit.server.machine.helpers import Node
from tests.unit.server.machine.scans import remove_settled_now, trim_now

RELEASED_VERSION = 15
"""The cluster version of the latest release."""
START_MS = 1_700_000_000_000
SEGMENT_BYTES = 4096
NONCE = bytes(range(16))
QUOTAS = Quotas(1, 2, 3, 4000, 5, 6)
NIGHTLY = Timing("0 3 * * *", "UTC"), ScheduleOptions(), b"m", START_MS, 10


def records(*messages: str, key: str | None = None) -> bytes:
    return b"".join(pack_record(message.encode(), key, b'{"h":"v"}') for message in messages)


def append(topic: str, *messages: str, partition: int = 0, level: int = 0, key: str | None = None) -> Append:
    return Append(0, topic, partition, level, len(messages), records(*messages, key=key), may_create=True)


def append_each(topic: str, *keys: str, delay_ms: int = 0) -> AppendEach:
    """Returns an operation with one message for each key."""
    packed = [records(f'"{key}"') for key in keys]
    each = {"keys": list(keys), "digests": [digest_of((0, one)) for one in packed], "sizes": list(map(len, packed))}
    return AppendEach(0, topic, 0, 0, len(keys), b"".join(packed), may_create=True, timing=(delay_ms, 0, 0, 0), **each)


def lease(topic: str, consumer: str, count: int) -> LeasePull:
    return LeasePull(0, topic, consumer, count, 1 << 20, 3_600_000, 0, NONCE, 0)


def settle(kind: SettleKind, offset: int, reason: str = "") -> Settle:
    return Settle(0, "jobs", "workers", [SettleItem(kind, 0, offset, NONCE, 60_000, reason=reason)])


def commands(disk_id: str) -> list[list[AnyOperation]]:
    """The operations of each entry; the first has index 2, after a no-op."""
    aged = Scheduler(AGED, overdue_after_ms=(("low", 1000),))
    parts = [Part(0, 0, 1, records("3")), Part(1, 1, 1, records("4")), Part(0, 1, 1, records("5"), delay_ms=9_000_000)]
    return [
        [Form("c1", {"n1": disk_id, "n2": "", "n3": ""})],
        [OpenOrigin("n1", b"n")],
        [CreateToken(0, "ci", bytes(32), ("publish:jobs", "admin"), 0)],
        [SetTopic(0, "jobs", 0, is_change=False, given=TopicSettings(2, ("low", "normal", "high"), aged))],
        [append("jobs", "0", "1", "2"), append("jobs", "10", key="k"), append("jobs", "11", "12", level=2, key="k")],
        [AppendDeduped.of(append("jobs", "13"), DedupeId("key", 0, digest_of((0, records("13")))))],
        [AppendDeduped.of(append("jobs", "14"), DedupeId("producer", 1, b""))],
        [AppendMany(0, "jobs", parts, may_create=False, dedupe_id=DedupeId("many", 0, bytes(16)))],
        [AppendMany(0, "jobs", [Part(0, 0, 1, records("15"), ttl_ms=10**9)], may_create=False)],
        [SetTopic(0, "jobs", 0, is_change=True, given=TopicSettings(3, retry=Retry(5, 50)))],
        [lease("jobs", "workers", 7)],
        [settle(SettleKind.ACK, 4), settle(SettleKind.NACK, 5), settle(SettleKind.REJECT, 0, "broken")],
        [SetConsumer(0, "jobs", "ordered", ConsumerSettings(ordering=Ordering.KEY, in_flight_max=7))],
        [lease("jobs", "ordered", 2)],
        [Pull(0, "jobs", "reader", -1, 3, 1 << 20, "b")],
        [
            SetConsumer(0, "jobs", "late", ConsumerSettings(Start(StartKind.LATEST))),
            PauseConsumer(0, "jobs", "late", True),
        ],
        # The messages of entry 6 that nobody has: one gets another level, one another time, one is cancelled.
        [append("mail", "20", "21", "22", "23", "24")],
        [ChangeMessage(0, "mail", 18, 1, 0, 1, level=1), ChangeMessage(0, "mail", 18, 2, 0, 2, delay_ms=9_000_000)],
        [CancelMessage(0, "mail", 18, 3, 0, 3)],
        [OpenStream(0, "mail", "stream", NONCE, StreamKind.ALONE)],
        [LeasePull(0, "mail", "stream", 2, 1 << 20, 3_600_000, 0, NONCE, 0, stream=StreamKind.ALONE)],
        [SetTopic(0, "short", 0, is_change=False, given=TopicSettings(retention=Retention(messages=2)))],
        [append("short", "30"), append("short", "31", "32", "33")],
        [ApplyRetention(["short"])],
        [SetTopic(0, "shares", 0, is_change=False, given=TopicSettings(scheduler=Scheduler(WEIGHTED, (("high", 3),))))],
        [append("shares", "40", "41"), append("shares", "42", level=1), lease("shares", "c", 2)],
        [append("gone", "50"), lease("gone", "c", 1)],
        [DeleteTopic(0, "gone", 0)],
        [lease("shares", "gone", 1)],
        [DeleteConsumer(0, "shares", "gone")],
        [Redrive(0, "jobs", 1), settle(SettleKind.REJECT, 1, "broken too")],
        [RaiseVersion(2)],
        [SetLimitedTopic(0, "shares", 0, is_change=True, given=TopicSettings(), quotas=QUOTAS)],
        [CreateLimitedToken(0, "limited", bytes(32), ("publish",), 0, quotas=QUOTAS)],
        [RaiseVersion(3)],
        [AddMember(0, "n2", "10.0.0.2:7000")],
        [RaiseVersion(4)],
        [append("runs", "60", "61", "62", "63", "\0binary"), lease("runs", "c", 5)],
        [AckRanges(0, "runs", "c", [LeaseRange(0, 1, 2, NONCE)])],
        [RaiseVersion(5)],
        [RaiseVersion(6)],
        [AppendMany(0, "shares", [Part(0, 0, 1, pack_record(b"6"), delay_ms=10**10)], may_create=True)],
        [RaiseVersion(7)],
        [append("runs", "7" * 2000)],
        [RaiseVersion(8)],
        # Each feature of version 8 uses topics of its own.
        [append("redriven", "81", "82"), lease("redriven", "c", 2)],
        [Settle(0, "redriven", "c", [SettleItem(SettleKind.REJECT, 0, offset, NONCE) for offset in (0, 1)])],
        [RedriveMessage(0, "redriven", 48, 1, 0, 1)],
        [AppendMany(0, "purged", [Part(0, 0, 1, records("80"), delay_ms=10**10)], may_create=True)],
        [PurgeWithDelayed(0, "purged")],
        [append("gaps", "81"), append("gaps", "82"), Pull(0, "gaps", "reader", -1, 1, 1 << 20, "a")],
        [Purge(0, "gaps")],
        [append("waited", "81"), PullExisting(0, "waited", "gone", -1, 1, 1000, "")],
        [LeasePullExisting(0, "waited", "gone", 1, 1000, 0, 0, bytes(16), 0)],
        [append("each", "82", "83"), LeaseEach(0, "each", "c", 0, 0, True, [b"a" * 16, b"b" * 16, b"c" * 16])],
        [append_each("keyed-each", "a", "b"), append_each("keyed-each", "b", "c", "d", delay_ms=10**10)],
        [SetFairTopic(0, "fair", 0, False, TopicSettings(), fairness="key", in_flight_per_key_max=3)],
        [SetBatchingConsumer(0, "fair", "fifo", ConsumerSettings(ordering=Ordering.KEY), messages_per_key=2)],
        [*(append("fair", str(number), key="flood") for number in range(40)), append("fair", "40", key="quiet")],
        [lease("fair", "fifo", 3), lease("fair", "turns", 2)],
        [queue("sqs-dead"), queue("sqs", "sqs-dead"), UseGroups(0, "sqs"), append("sqs", "84", "85", "86")],
        [LeasePull(0, "sqs", "sqs", 2, 1000, ZERO_LEASE, 0, NONCE, 0), lease("sqs", "sqs", 3)],
        [StartMove(0, "sqs-dead", "first", "", 0), CancelMove(0, "sqs-dead", "first")],
        [StartMove(0, "sqs-dead", "second", "sqs", 1)],
        [queue("sqs.fifo"), append("sqs.fifo", "87"), PurgeQueue(0, "sqs.fifo"), append("sqs.fifo", "88", "89")],
        [LeasePull(0, "sqs.fifo", "sqs", 2, 1000, 0, 0, NONCE, 0, attempt="try")],
        [queue("sqs-deleted"), DeleteQueue(0, "sqs-deleted")],
        *_directory(),
        [RaiseVersion(9)],
        [append("adopted", "90"), queue("adopted"), DeleteQueue(0, "adopted"), append("adopted", "91")],
        [queue("adopted"), lease("adopted", "sqs", 2)],
        [queue("held.fifo", delay_ms=900_000), append_each("held.fifo", FIFO_KEY_PREFIX + "a")],
        [SetFairTopic(0, "failing", 0, False, TopicSettings(), fairness="key", in_flight_per_key_max=3)],
        [append("failing", "92", "93", "94", key="a"), lease("failing", "c", 2)],
        [Settle(0, "failing", "c", [SettleItem(SettleKind.NACK, 0, 0, NONCE, 0, reason="timed out")])],
        [Settle(0, "failing", "c", [SettleItem(SettleKind.RELEASE, 0, 1, NONCE, 60_000)])],
        [SetFairTopic(0, "turns", 0, False, TopicSettings(), fairness="key")],
        [*(append("turns", *"0123456789012", key=key) for key in "ab"), lease("turns", "large", 21)],
        [append("rated", "101", "102", key="a")],
        [SetRatedConsumer(0, "rated", "c", ConsumerSettings(), rate=Rate(9, 1000, 5), key_rate=Rate(1, 60_000))],
        [lease("rated", "c", 2)],
        [SetSchedule(0, "rated", "nightly", *NIGHTLY)],
        [queue("limited-dead"), queue("limited", "limited-dead"), append("limited-dead", "103", "104", "105")],
        [StartLimitedMove(0, "limited-dead", "two", "limited", 1, 2)],
        [SetTopic(0, "straggler", 0, is_change=False, given=TopicSettings(retention=Retention(acked=True)))],
        [append("straggler", "95", "96", "97"), append("straggler", "98"), lease("straggler", "c", 4)],
        [AckRanges(0, "straggler", "c", [LeaseRange(0, 1, 3, NONCE)])],
        [RaiseVersion(10)],
        [SetOwnedSchedule(0, "rated", "nightly", *NIGHTLY, ScheduleOwner("limited"), 5)],
        [SetTopic(0, "full", 0, is_change=False, given=TopicSettings(retention=Retention(0, 1 << 20, 4, acked=True)))],
        [append("full", "110", "1111", "112", "113", "114", "115", "116", "117"), lease("full", "c", 5)],
        [AckRanges(0, "full", "c", [LeaseRange(0, 0, 1, NONCE), LeaseRange(0, 3, 1, NONCE)])],
        [Settle(0, "full", "c", [SettleItem(SettleKind.RELEASE, 0, 4, NONCE)])],
        [append("split", "118", "119", "120", key="a")],
        [SetBatchingConsumer(0, "split", "c", ConsumerSettings(ordering=Ordering.KEY), messages_per_key=3)],
        [lease("split", "c", 3), Settle(0, "split", "c", [SettleItem(SettleKind.NACK, 0, n, NONCE) for n in range(3)])],
        [lease("split", "c", 1)],
        [
            AppendMany(0, "fading", [Part(0, 0, 1, records("121"), ttl_ms=10**10)], may_create=True),
            lease("fading", "c", 1),
        ],
        [Settle(0, "fading", "c", [SettleItem(SettleKind.NACK, 0, 0, NONCE, 60_000)])],
        [SetClockBack(0, 1)],
        [ReleaseDelayed()],
    ]


def _directory() -> list[list[AnyOperation]]:
    """The cluster adopts another shard, as a restored shard 0 does, and gets a family from it."""
    first = Shard(2, "shard-0", FIRST, ShardState.ACTIVE, "earlier", is_open=True)
    other = Shard(3, "shard-1", 3, ShardState.ACTIVE, "c2", members=(Member("n1", "a:7001", "a:8080"),))
    seed = TopicSeed("moved", encode_row(TopicRow(1, 0, TopicConfig())), (("c", encode_row(ConsumerRow(2, 0, -1))),))
    entries = (Layout(1, "earlier", 0), first, other, TokensChanged(4), Home(5, "left", 3))
    passing = CopiedToken(bytes(32), ("admin",), 0, 0, QUOTAS)
    return [
        [append("left", "81")],
        [CopyDirectory(0, CopyState(1, "shard-0", FIRST), entries, {"passing": passing})],
        [CopyDirectory(0, CopyState(2, "shard-0", FIRST), (), {"passing": None})],
        [ChangeDirectory(0, (replace(first, cluster_id="c1"), Home(0, "moved", FIRST, move_id=6, seeds=(seed,))))],
        [PlaceFamily(0, "stays"), DeleteForeign(0, ("left",))],
    ]


def queue(name: str, target: str = "", delay_ms: int = 0) -> SetQueue:
    attributes = default_attributes(is_fifo=name.endswith(".fifo"))
    config = replace(config_of(attributes, {"team": "a"}), dead_letter_topic=target, receives_max=1, delay_ms=delay_ms)
    return SetQueue(0, name, 0, config)


def _import(machine: Machine) -> Iterator[bytes]:
    """Yields the entries that import one family, which stays fenced, and begin to copy a second one."""
    source, directory = Node(version=None), machine.state.directory
    source.command(*map(RaiseVersion, range(2, LATEST_VERSION + 1)))
    source.command(append("imported", "100", "101"), lease("imported", "c", 1))
    source.command(AppendMany(0, "staged", [Part(0, 0, 1, records("102"), delay_ms=1)], may_create=True))
    source.stepped_ms = 1000

    def entry(operation: AnyOperation) -> bytes:
        return encode_entry(encode_command(Command("", 0, 0, [operation])), machine.log_time_ms, machine.elapsed_ms)

    def page(family: str) -> ImportRows:
        return Export(source.machine, (family,), family.encode()).next_page(source.elapsed_ms)[0]

    move = Move(0, "staged", FIRST, MoveState.RUNNING, 9, "an attempt has failed")
    yield entry(ChangeDirectory(0, (Home(0, "imported", 3, moving_to=FIRST), Home(0, "staged", 3), move)))
    yield entry(ExpectFamilies(0, ("imported", "staged"), is_expected=True))
    yield entry(first := page("imported"))
    head = 0, first.families, first.attempt, 1, first.log_time_ms, first.elapsed_ms
    yield entry(FinishImport(*head, (directory.moving["imported"],), (first.elapsed_ms,), 1000, ()))
    yield entry(page("staged"))
    yield entry(ReleaseDelayed())


def _outcomes(machine: Machine) -> Iterator[list[AnyOperation]]:
    """Yields the operations of entries in which jobs with kept outcomes end in each way."""
    parts = [Part(0, 0, 6, records(*"012345")), Part(0, 0, 1, records("6"), delay_ms=10**10)]
    yield [AppendManyKept(0, "kept", parts, may_create=True, keeps_ms=[10**10, 10**10]), lease("kept", "c", 5)]
    first, number = machine.id_index, machine.state.topics["kept"].receipt_number
    kinds = SettleKind.ACK, SettleKind.REJECT, SettleKind.NACK, SettleKind.NACK
    items = [SettleItem(kind, 0, n, NONCE, 60_000 * (n > 1), reason="e" * (n > 0)) for n, kind in enumerate(kinds)]
    yield [SettleWithDetails(0, "kept", "c", items, [b'"done"', b"line 1", b"line 2", b"line 3"])]
    letter = machine.id_index
    yield [RetryJobs(0, "kept", number, "c", [(0, 2)]), GiveUpJobs(0, "kept", number, "c", [(0, 3)], "hopeless")]
    yield [RedriveMessageToFailed(0, "kept", letter, 0, 0, 0), CancelMessage(0, "kept", first, 5, 0, 5)]
    yield [RedriveToFailed(0, "kept", 0)]
    forwarded = AppendManyKept(0, "kept", parts[1:], False, dedupe_id=DedupeId("next", 0, bytes(16)), keeps_ms=[10**10])
    yield [AckAndAppendKept(0, "kept", "c", [(0, 4, NONCE)], forwarded)]
    yield [SetConsumer(0, "kept", "late", ConsumerSettings()), Seek(0, "kept", "late", Start(StartKind.LATEST))]
    yield [AppendEachKept(**asdict(append_each("kept-purged", "a", "b", delay_ms=10**10)), keep_ms=10**10)]
    yield [PurgeWithDelayed(0, "kept-purged")]


def _version_11(machine: Machine) -> Iterator[AnyOperation]:
    yield from (RaiseVersion(11), RaiseIds(0, 5 * 10**11), append("raised", "122"))
    yield SetToken(0, "ci", b"1" * 32, ("publish:jobs",), 0, quotas=NO_QUOTAS, may_replace=True, may_reinstate=False)
    yield SetTopic(0, "expiring", 0, is_change=False, given=TopicSettings(retention=Retention(messages=3)))
    yield SetConsumer(0, "expiring", "c", ConsumerSettings())
    yield append("expiring", "123", "124", "125")
    yield CancelMessage(0, "expiring", machine.id_index, 1, 0, 1)
    yield remove_settled_now(machine, "expiring", machine.log_time_ms)
    yield AppendMany(0, "expiring", [Part(0, 0, 1, records("126"), delay_ms=10**10)], may_create=False)
    yield from _job_facts(machine)


def _job_facts(machine: Machine) -> Iterator[AnyOperation]:
    """Yields operations after which jobs have progress and steps, are cancelled, and begin to be deleted."""
    workers = {NONCE[-TAG_BYTES:]: WorkerName("w-1", "host", 7, "import")}
    parts = [Part(0, 0, 5, records(*"01234", key="k"))]
    yield AppendManyKept(0, "facts", parts, may_create=True, keeps_ms=[10**10])
    yield lease("facts", "c", 5)
    kinds = SettleKind.PROGRESS, SettleKind.PROGRESS, SettleKind.REJECT
    items = [SettleItem(kind, 0, n, NONCE, reason="e" * (n > 1)) for n, kind in enumerate(kinds)]
    yield SettleJobs(0, "facts", "c", items, [b"10", b"20", b"line 1"], workers)
    yield RedriveInOrder(0, "facts", [RedriveMessageToFailed(0, "facts", machine.id_index, 0, 0, 0)])
    yield CancelJobs(0, "facts", machine.state.topics["facts"].receipt_number, "c", [(0, 1), (0, 3)])
    yield SettleJobs(0, "facts", "c", [SettleItem(SettleKind.RELEASE, 0, 1, NONCE)], [b""], workers)
    step = AppendManyKept(0, "facts", parts, False, dedupe_id=DedupeId("step", 0, bytes(16)), keeps_ms=[0])
    yield ForwardJobs(0, "facts", "c", [(0, 4, NONCE)], step, workers)
    for part in (Part(0, 0, 1, records("6")), Part(0, 0, 1, records("7"), delay_ms=10**10)):
        head = 0, "facts", [part], False, (), DedupeId(f"unique-{part.delay_ms}", 0, bytes(16))
        yield AppendUnique(*head, keeps_ms=[part.delay_ms], unique_key="u", replaces=True, replace_within_ms=1000)
    yield DeleteOutcomes(0, "facts")
    yield SetTopicWithDefault(0, "facts", 0, True, TopicSettings(), default_priority="high")
    yield SetKeptSchedule(0, "facts", "nightly", *NIGHTLY, None, 5, keep_ms=60_000)


def _version_12(machine: Machine) -> Iterator[tuple[int, list[AnyOperation]]]:
    """Yields the time that passes before each entry, and its operations.

    A full work queue forwards into its reserve, forgets jobs beside a dead one, and loses a dead letter by its age.
    Another topic keeps a job whose outcome has had its time, and in a third a job crashes its worker.
    A flow is cancelled, a unique job supersedes another, and a key and its consumer are paused.
    A job forwards again after a seek, and a key passes a paused one in a full topic.
    """
    yield 0, [RaiseVersion(12)]
    given = TopicSettings(retention=Retention(messages=4, acked=True), overflow=REJECT)
    yield (
        0,
        [ConfigureTopic(0, "work", 0, False, given, later=LaterTopicSettings(is_work_queue=True, keep_outcome_ms=9))],
    )
    ordered = ConsumerSettings(ordering=Ordering.KEY)
    yield 0, [ConfigureConsumer(0, "work", "c", ordered, later=LaterConsumerSettings(messages_per_key=2))]
    parts = [Part(0, 0, 2, records("0", "1")), Part(0, 0, 2, records("2", "3"))]
    yield 0, [AppendManyKept(0, "work", parts, may_create=False, keeps_ms=[1, 10**10]), lease("work", "c", 4)]
    yield 0, [AppendManyKept(0, "history", parts[:1], may_create=True, keeps_ms=[1]), lease("history", "c", 1)]
    for topic, count in (("work", 2), ("history", 1)):
        steps = AppendManyKept(0, topic, parts[:count], False, (), DedupeId("step", 0, bytes(16)), keeps_ms=[0] * count)
        yield 0, [UseReserve(50, topic, is_circular=True), ForwardJobs(0, topic, "c", [(0, 0, NONCE)], steps, {})]
    kinds = (1, SettleKind.REJECT), (2, SettleKind.ACK)
    yield 0, [Settle(0, "work", "c", [SettleItem(kind, 0, offset, NONCE) for offset, kind in kinds])]
    yield 0, [SetTopic(0, "work.dead", 0, is_change=True, given=TopicSettings(retention=Retention(ms=1000)))]
    for passed_ms in (0, 1000):
        yield passed_ms, [trim_now(machine, ["work", "work.dead", "history"], machine.log_time_ms + passed_ms)]
    given, later = TopicSettings(deliveries_max=2, retry=Retry(0, 0)), LaterTopicSettings(crashes_max=2)
    yield 0, [ConfigureTopic(0, "crashing", 0, False, given, later=later)]
    yield 0, [AppendMany(0, "crashing", parts, may_create=False)]
    yield 0, [WorkerEach(0, "crashing", "c", 3_600_000, 0, True, [NONCE] * 2)]
    for kinds in ([(0, SettleKind.CRASH), (1, SettleKind.CRASH)], [(0, SettleKind.ALONE), (0, SettleKind.CRASH)]):
        items = [SettleItem(kind, 0, offset, NONCE) for offset, kind in kinds]
        yield 0, [SettleCrashes(0, "crashing", "c", items, [b""] * 2, {})]
        yield 0, [WorkerPull(0, "crashing", "c", 1, 1 << 20, 3_600_000, 0, NONCE, 0)]
    yield 0, [AppendManyKept(0, "flows", parts[:1], may_create=True, keeps_ms=[10**9]), lease("flows", "c", 2)]
    first = JobRef("flows", machine.state.topics["flows"].receipt_number, machine.id_index, 0)
    final = AppendManyKept(0, "flows", [Part(0, 0, 1, records("final"))], may_create=False, keeps_ms=[0])
    for offset in (0, 1):
        steps = AppendManyKept(0, "flows", parts, False, (), DedupeId(f"flow{offset}", 0, bytes(16)), keeps_ms=[0, 0])
        forward = ForwardSteps(0, "flows", "c", [(0, offset, NONCE)], steps, {}, (2, 0, 3, 1), (), final)
        later = LaterTopicSettings(Quotas(stored_bytes=300 * offset))
        yield 0, [ConfigureTopic(0, "flows", ANY_VERSION, True, TopicSettings(), later=later)]
        yield 0, [UseReserve(50, "flows", is_circular=True, is_awaited=True), forward]
    assert machine.state.topics["flows"].full_stages
    step = replace(first, log_index=machine.id_index)
    yield 0, [CancelFlow(0, "flows", first.topic_number, first.log_index, first.number)]
    yield 0, [AdvanceFlows([CancelJobs(0, "flows", first.topic_number, "c", [(0, 2)])], [(first, 1)], [(first, step)])]
    yield 0, [ConfigureTopic(0, "drafts", 0, False, TopicSettings(), later=LaterTopicSettings(fairness="key"))]
    record = pack_record(b"1", "acme", write_headers({UNIQUE_KEY: "u"}))
    for _ in range(2):
        head = 0, "drafts", [Part(0, 0, 1, record)], False
        yield 0, [AppendUnique(*head, keeps_ms=[0], unique_key="u", replaces=True, replace_within_ms=1000)]
        yield 0, [lease("drafts", "c", 1)]
    pausing = SettleItem(SettleKind.PAUSE_KEY, 0, 1, NONCE, 10**8, reason="429")
    yield 0, [SettleCrashes(0, "drafts", "c", [pausing], [b""], {}), PauseFor(0, "drafts", "c", None, 10**8, "upkeep")]
    yield 0, [AppendManyKept(0, "replayed", parts[:1], may_create=True, keeps_ms=[10**9]), lease("replayed", "c", 1)]
    for run in range(2):
        steps = AppendManyKept(0, "replayed", parts[:1], False, (), DedupeId(f"run{run}", 0, bytes(16)), keeps_ms=[0])
        yield 0, [ForwardJobs(0, "replayed", "c", [(0, 0, NONCE)], steps, {})]
        yield 0, [Seek(0, "replayed", "c", Start(StartKind.EARLIEST)), lease("replayed", "c", 1)]
    given = TopicSettings(retention=Retention(messages=2, acked=True), overflow=REJECT)
    yield 0, [ConfigureTopic(0, "tenants", 0, False, given, later=LaterTopicSettings(fairness="key"))]
    yield 0, [SetConsumer(0, "tenants", "c", ConsumerSettings()), PauseFor(0, "tenants", "c", "acme", 10**8, "")]
    for key, count in (("acme", 4), ("birch", 1)):
        append = AppendMany(0, "tenants", [Part(0, 0, count, records("1", key=key) * count)], may_create=False)
        yield 0, [UseReserve(50, "drafts", consumer="c"), append, lease("tenants", "c", 1)]
    assert machine.state.topics["tenants"].passing_mark


def _version_13(machine: Machine) -> Iterator[tuple[int, list[AnyOperation]]]:
    """Yields the commands that need version 13, each with the time that passes before it."""
    yield 0, [RaiseVersion(13)]
    options = ScheduleOptions(skips_while_unsettled=True)
    yield 0, [SetSchedule(0, "flows", "sync", Timing(every_ms=1000), options, b"m", machine.log_time_ms, 10)]
    row = machine.state.topics["flows"].schedules["sync"]
    run = DueRun("flows", "sync", row.version, row.next_ms, START_MS + 10**10, 0, None, refusal=UNFINISHED)
    yield 0, [RunDueSchedules([run])]
    assert machine.state.topics["flows"].schedules["sync"].skipped_in_row


def _version_14(machine: Machine) -> Iterator[tuple[int, list[AnyOperation]]]:
    """Yields the commands that need version 14, each with the time that passes before it."""
    yield 0, [RaiseVersion(14)]
    yield (
        0,
        [SetTopic(0, "flows", ANY_VERSION, True, TopicSettings(retention=Retention(ms=10**10), overflow=DROP_OLDEST))],
    )
    yield 0, [SetConsumer(0, "full", "late", ConsumerSettings(expire_after_ms=EXPIRE_AFTER_MS))]
    yield 0, [NeedRoom(["mail"]), ApplyRetention(["mail"])]
    assert machine.state.topics["flows"].drops_by_choice
    assert machine.state.topics["mail"].config.overflow == REJECT
    options = {"quotas": NO_QUOTAS, "may_replace": True, "may_reinstate": False, "token_set": "release"}
    declared = [DeclareToken(0, name, name.encode() * 8, ("track",), 0, **options) for name in ("kept", "gone")]
    yield 0, [*declared, WithdrawToken(0, "gone")]
    batches = ConfigureConsumer(0, "plans", "c", ConsumerSettings(), later=LaterConsumerSettings(batch_size=2))
    jobs = AppendMany(0, "plans", [Part(0, 0, 3, records("1", "2", "3", key="acme"))], may_create=True)
    yield 0, [jobs, batches, LimitKey(0, "plans", "acme", 1, Rate(1, 10**6)), lease("plans", "c", 3)]
    assert len(machine.state.topics["plans"].consumers["c"].in_flight) == 2
    for operations in _flow_lives(machine):
        yield 0, operations


def _version_15(machine: Machine) -> Iterator[tuple[int, list[AnyOperation]]]:
    """Yields the commands that need version 15, each with the time that passes before it."""
    yield 0, [RaiseVersion(15)]
    options = {"quotas": NO_QUOTAS, "may_replace": True, "may_reinstate": False, "token_set": "release"}
    yield 0, [DeclareToken(0, "resting", b"r" * 32, ("track",), 0, **options), WithdrawToken(0, "resting")]
    yield 0, [ChangeRoles(0, "kept", ("consume:plans",), ())]
    yield 0, [AppendDeduped.of(append("notices", "1"), DedupeId("forgotten"))]
    yield 0, [ForgetLastingKeys()]
    yield 0, [AppendDeduped.of(append("notices", "2"), DedupeId("order-17"))]
    assert len(machine.state.lasting_keys) == 1
    later = LaterTopicSettings(has_default_window_by_choice=True)
    yield 0, [ConfigureTopic(0, "notices", ANY_VERSION, True, TopicSettings(), later=later)]
    yield 0, [append("retried", "1", "2"), lease("retried", "c", 1)]
    yield 0, [Settle(0, "retried", "c", [SettleItem(SettleKind.REJECT, 0, 0, NONCE)])]
    yield 0, [RedriveToFailed(0, "retried", 0, 0)]
    yield 0, [SeekPartitions(0, "retried", "c", Start(), (0,))]
    assert machine.state.topics["retried"].consumers["c"].cursors[0][0].retries_passed_to == 3
    yield 0, [append("reborn", "1"), lease("reborn", "c", 1)]
    yield 0, [Settle(0, "reborn", "c", [SettleItem(SettleKind.REJECT, 0, 0, NONCE)])]
    yield 0, [DeleteTopic(0, "reborn", ANY_VERSION)]
    yield 0, [append("reborn", "2")]
    assert machine.state.topics["reborn.dead"].left_behind
    yield 0, [lease("reborn", "c", 1)]
    yield 100, [ReportRuns(0, "reborn", "c", [(0, 0, NONCE, 40)])]
    for operations in _whole_flows(machine):
        yield 0, operations


def _version_16(machine: Machine) -> Iterator[tuple[int, list[AnyOperation]]]:
    """Yields the commands that need version 16, each with the time that passes before it."""
    yield 0, [RaiseVersion(16)]
    yield 0, [append("pausing", "1")]
    pausing = SettleItem(SettleKind.PAUSE_CONSUMER, 0, 0, NONCE, 10)
    for _ in range(2):
        yield 10, [lease("pausing", "c", 1), SettleCrashes(0, "pausing", "c", [pausing], [b""], {}, True, Retry())]
    parts = [Part(0, 0, 1, records("1"))]
    yield 0, [AppendManyKept(0, "mailing", parts, may_create=True, keeps_ms=[10**9]), lease("mailing", "c", 1)]
    step = AppendManyKept(0, "mailing", parts, False, (), DedupeId("step", 0, bytes(16)), keeps_ms=[0])
    yield 0, [ForwardFlow(0, "mailing", "c", [(0, 0, NONCE)], step, {}), lease("mailing", "c", 1)]
    ack = SettleItem(SettleKind.ACK, 0, 1, NONCE)
    yield 0, [SettleJobs(0, "mailing", "c", [ack], [NO_RESULT + b"it is no JSON"], {}, acks_lost_results=True)]
    assert "mailing.dead" not in machine.state.topics


def _whole_flows(machine: Machine) -> Iterator[list[AnyOperation]]:
    """Yields a flow that holds its key with a job behind it, a reopened question, a new start and a notice."""

    def unique(message: str, key: str) -> AppendUnique:
        record = pack_record(message.encode(), "acme", write_headers({ON_FAILURE: "notices", UNIQUE_KEY: key}))
        head = 0, "held", [Part(0, 0, 1, record)], True
        return AppendUnique(*head, keeps_ms=[10**9], unique_key=key, replaces=False, replace_within_ms=1000)

    def question(name: str) -> AppendManyKept:
        part = Part(0, 0, 1, records("asked"), delay_ms=10**9)
        return AppendManyKept(0, "held", [part], False, (), DedupeId(name, 0, bytes(16)), keeps_ms=[0])

    def latest() -> JobRef:
        return JobRef("held", machine.state.topics["held"].receipt_number, machine.id_index, 0)

    yield [unique("1", "doc-7")]
    first = latest()
    yield [lease("held", "c", 1)]
    yield [ForwardFlow(0, "held", "c", [(0, 0, NONCE)], question("asked"), {}, questions=("",))]
    yield [unique("2", "doc-7")]
    yield [AnswerFlow(0, *astuple(first), "held", "", "true"), lease("held", "c", 1)]
    yield [ReopenQuestion(0, "held", "c", [(0, 1, NONCE)], question("again"), {}, questions=("",), error="a misfit")]
    start = NewStart(first, 0, latest(), (PassedSteps("held", 1, 1),))
    yield [AdvanceWholeFlows([], [], [], [], [], [], [start], [])]
    yield [unique("3", "doc-8")]
    failed = latest()
    yield [lease("held", "c", 1), Settle(0, "held", "c", [SettleItem(SettleKind.REJECT, 0, 2, NONCE)])]
    failure = FlowFailure(failed, '{"status":"dead"}', partition=0, level=0, routed_by=1)
    yield [AdvanceWholeFlows([], [(failed, 0)], [], [failed], [], [], [], [failure])]
    yield [unique("4", "doc-9")]
    yield [CancelKeyFlow(0, *astuple(latest()), "doc-9", "acme")]


def _flow_lives(machine: Machine) -> Iterator[list[AnyOperation]]:
    """Yields a flow with a key, an early answer and an open question, whose inner final job is blocked."""

    def steps(name: str, count: int, delay_ms: int = 0) -> AppendManyKept:
        part = Part(0, 0, count, records(name) * count, delay_ms=delay_ms)
        return AppendManyKept(0, "approvals", [part], False, (), DedupeId(name, 0, bytes(16)), keeps_ms=[0])

    final = replace(steps("final", 1), dedupe_id=None)
    head = 0, "approvals", [Part(0, 0, 1, records("first"))], True
    yield [AppendUnique(*head, keeps_ms=[10**9], unique_key="doc-7", replaces=False, replace_within_ms=1000)]
    first = JobRef("approvals", machine.state.topics["approvals"].receipt_number, machine.id_index, 0)
    named = first.topic, first.topic_number, first.log_index, first.number
    yield [AnswerFlow(0, *named, "approvals", "early", "true"), lease("approvals", "c", 1)]
    asked = steps("asked", 2, 10**9)
    yield [ForwardFlow(0, "approvals", "c", [(0, 0, NONCE)], asked, {}, final=final, questions=("early", "open"))]
    yield [lease("approvals", "c", 1)]
    yield [ForwardFlow(0, "approvals", "c", [(0, 1, NONCE)], steps("step", 1), {}, final=final)]
    inner = replace(first, log_index=machine.id_index, number=1)
    yield [lease("approvals", "c", 1), Settle(0, "approvals", "c", [SettleItem(SettleKind.REJECT, 0, 2, NONCE)])]
    yield [AdvanceFlowLives([], [(inner, 0)], [], [inner], [], [])]
    assert awaiting(machine.state, machine.reader, machine.state.topics["approvals"], inner.id, NEVER_MS).is_blocked


def _erasure(machine: Machine) -> Iterator[bytes]:
    """Yields the last entries, which depend on the state that the others leave."""
    row = machine.state.topics["rated"].schedules["nightly"]
    run = DueRun("rated", "nightly", row.version, row.next_ms, START_MS + 10**10, 2, Part(0, 0, 1, records("103")))
    command = Command("", 0, 0, [RunDueSchedules([run])])
    yield encode_entry(encode_command(command), machine.log_time_ms, machine.elapsed_ms)
    for operations in _outcomes(machine):
        yield encode_entry(encode_command(Command("", 0, 0, operations)), machine.log_time_ms, machine.elapsed_ms)
    yield from _import(machine)
    removals = (partial(remove_settled_now, machine, name) for name in ("straggler", "full"))
    late = SetConsumer(0, "full", "late", ConsumerSettings())
    for scan in (partial(trim_now, machine, ["gaps"]), *removals, lambda _now_ms: late):
        command = Command("", 0, 0, [scan(machine.log_time_ms)])
        yield encode_entry(encode_command(command), machine.log_time_ms, machine.elapsed_ms)
    for operation in _version_11(machine):
        yield encode_entry(encode_command(Command("", 0, 0, [operation])), machine.log_time_ms, machine.elapsed_ms)
    later_versions = _version_12, _version_13, _version_14, _version_15, _version_16
    for passed_ms, operations in chain.from_iterable(each(machine) for each in later_versions):
        times = machine.stamp_ms + passed_ms, machine.elapsed_ms + passed_ms
        yield encode_entry(encode_command(Command("", 0, 0, operations)), *times)
    yield encode_entry(encode_command(Command("", 0, 0, [Tick()])), machine.stamp_ms + JUMP_MS_MIN, machine.elapsed_ms)


def write(directory: Path) -> None:
    """The data directory `data` of a stopped node, and the file `backup`."""
    files, data_dir = RealFileSystem(), str(directory / "data")
    identity = load_or_create_identity(files, data_dir, node_id="n1", rng=random.Random(1))
    journal = Journal.open(
        files, f"{data_dir}/journal", node_id="n1", disk_id=identity.disk_id, segment_bytes=SEGMENT_BYTES
    )
    journal.setCurrentTerm(1, "n1")
    replica = Replica(files=files, directory=f"{data_dir}/store", open_store=LevelStore.open, limits=MachineLimits())
    entries = [NO_OP]
    for number, operations in enumerate(commands(identity.disk_id)):
        entries.append(
            encode_entry(encode_command(Command("", 0, 0, operations)), START_MS + number, START_MS + number)
        )
    for index, entry in enumerate(chain(entries, _erasure(replica.machine)), start=1):
        journal.add(entry, index, 1)
        job = journal.begin_sync()
        for step in job.steps:
            step()
        journal.end_sync(job)
        for result in replica.apply(index, 1, entry).results:
            assert not isinstance(result, Refused), f"entry {index}: {result}"
            assert not (isinstance(result, LeaseSettled) and result.failed), f"entry {index}: {result}"
    kinds = {key[:1] for key in replica.store.scan_keys(b"", KEY_SPACE_END)}
    assert kinds == set(TABLES), f"nothing of {[TABLES[prefix].name for prefix in set(TABLES) - kinds]} is stored"
    parts = write_backup(replica.store.snapshot(), node="n1", cluster_id=replica.machine.cluster_id)
    (directory / "backup").write_bytes(b"".join(parts))
    replica.close()
    journal._destroy()
    for log in Path(data_dir, "store", "0").glob("LOG*"):
        log.unlink()


def main() -> None:
    if LATEST_VERSION <= RELEASED_VERSION:
        raise SystemExit(f"Version {LATEST_VERSION} is released, so its file stays. Raise LATEST_VERSION first.")
    with TemporaryDirectory() as directory, tarfile.open(archive_of(LATEST_VERSION), "w:gz") as archive:
        write(Path(directory))
        archive.add(directory, ".", filter=without_owner)


if __name__ == "__main__":
    main()
