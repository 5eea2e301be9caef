"""The bytes of every stored format. A change here needs a version command (P18)."""

import pytest

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateToken,
    DeclareToken,
    RevokeToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.append import (
    AppendEachKept,
    AppendMany,
    AppendManyKept,
    AppendUnique,
    DedupeId,
    Part,
    ReleaseDelayed,
)
from falconq_cluster.server.machine.commands.capacity import Capacity, UseReserve, WithinCapacity
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, Tick
from falconq_cluster.server.machine.commands.codec import (
    Command,
    Header,
    decode_command,
    encode_command,
    encode_entry,
    read_header,
)
from falconq_cluster.server.machine.commands.consumers import (
    ConfigureConsumer,
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    PauseConsumer,
    PauseFor,
    Redrive,
    RedriveToFailed,
    Seek,
    SeekPartitions,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppendKept,
    CancelJobs,
    ForwardJobs,
    GiveUpJobs,
    LeasePull,
    OpenStream,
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
from falconq_cluster.server.machine.commands.edit import (
    CancelMessage,
    ChangeMessage,
    RedriveInOrder,
    RedriveMessageToFailed,
)
from falconq_cluster.server.machine.commands.flows import (
    AdvanceFlowLives,
    AdvanceFlows,
    AnswerFlow,
    CancelFlow,
    ForwardFlow,
    ForwardSteps,
    JobRef,
)
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    MISSING_VERSION,
    ApplyRetention,
    ConfigureTopic,
    DeleteOutcomes,
    DeleteTopic,
    DeleteTopicWithLetters,
    EraseDeleted,
    ForgetLastingKeys,
    NeedRoom,
    Purge,
    RetentionScan,
    SetTopic,
    SetTopicWithDefault,
)
from falconq_cluster.server.machine.format import cluster_rows, consumer_rows, keys, row_codec, rows, topic_rows
from falconq_cluster.server.machine.format.records import BatchHeader, pack_batch, pack_record
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings, LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Rate, Retry, TopicConfig, TopicSettings
from tests.unit.server.machine.golden import EVERYTHING, ROWS

COMMAND = (
    "010200050000000000000006000000000000006e31979901cd03e8a174010201c4020102c3009902cd03e9a174a163ff0acd"
    "1000a161a09303a26e31c401aa91049405a363696481a26e31a26431a09306a26e32a264329a07cd03e8a174010201c40201"
    "02c30093a16b03c401aa"
)


@pytest.mark.rule("S16")
def test_command_has_its_golden_bytes():
    assert encode_command(EVERYTHING).hex() == COMMAND


def test_golden_command_is_read_back():
    assert decode_command(bytes.fromhex(COMMAND)) == EVERYTHING
    assert read_header(bytes.fromhex(COMMAND)) == Header("n1", 5, 6)


MANY = Command(
    "n1",
    5,
    6,
    [
        AppendMany(
            1000, "t", [Part(1, 2, 1, b"\x01"), Part(0, 0, 1, b"\x02", 7)], True, ((1, -1),), DedupeId("k", 0, b"\xaa")
        ),
        ReleaseDelayed(),
    ],
)
MANY_COMMAND = (
    "010200050000000000000006000000000000006e3192981ecd03e8a1749298010201c401010000000098000001c4010207000000c3919201"
    "ff93a16b00c401aa00911f"
)


def test_an_append_of_many_has_its_golden_bytes_and_is_read_back():
    assert encode_command(MANY).hex() == MANY_COMMAND
    assert decode_command(bytes.fromhex(MANY_COMMAND)) == MANY


AMENDS = Command("n1", 5, 6, [ChangeMessage(1000, "t", 7, 2, 1, 9, 3, 500, -1), CancelMessage(1000, "t", 7, 2, 1, 9)])
AMENDS_COMMAND = "010200050000000000000006000000000000006e31929a2acd03e8a1740702010903cd01f4ff972bcd03e8a17407020109"


def test_changes_of_messages_have_their_golden_bytes_and_are_read_back():
    assert encode_command(AMENDS).hex() == AMENDS_COMMAND
    assert decode_command(bytes.fromhex(AMENDS_COMMAND)) == AMENDS


TOPIC_CHANGES = Command(
    "n1",
    5,
    6,
    [
        SetTopic(1000, "t", 7, is_change=False, given=TopicSettings(3, ("low", "high"))),
        SetTopic(1000, "t", MISSING_VERSION, is_change=True, given=TopicSettings()),
        DeleteTopic(1001, "t", ANY_VERSION),
        EraseDeleted(),
        ApplyRetention(["t", "u"]),
        Purge(1001, "t"),
    ],
)

TOPIC_CHANGES_COMMAND = (
    "010200050000000000000006000000000000006e3196960acd03e8a17407c29d0392a36c6f77a468696768c0c0c0c0c0c0c0"
    "c0c0c0c0960acd03e8a174fec39dc0c0c0c0c0c0c0c0c0c0c0c0c0940bcd03e9a17400910c932892a174a175909329cd03e9"
    "a174"
)
TOPIC_CHANGES_BEFORE_WINDOWS = (
    "010200050000000000000006000000000000006e3196960acd03e8a17407c29a0392a36c6f77a468696768c0c0c0c0c0c0c0"
    "c0960acd03e8a174fec39ac0c0c0c0c0c0c0c0c0c0940bcd03e9a17400910c922892a174a1759329cd03e9a174"
)


def test_changes_of_topics_have_their_golden_bytes_and_are_read_back():
    assert encode_command(TOPIC_CHANGES).hex() == TOPIC_CHANGES_COMMAND
    assert decode_command(bytes.fromhex(TOPIC_CHANGES_COMMAND)) == TOPIC_CHANGES
    assert decode_command(bytes.fromhex(TOPIC_CHANGES_BEFORE_WINDOWS)) == TOPIC_CHANGES


SURVEYED = Command("", 0, 0, [ApplyRetention([], (RetentionScan("t", 9, 8, [(0, 1, 5)], [(0, 1, 4)], [("c", 0, 1)]),))])
SURVEYED_COMMAND = "01000000000000000000000000000000000000919328909196a1740908919300010591930001049193a1630001"


def test_what_a_survey_found_has_its_golden_bytes_and_is_read_back():
    assert encode_command(SURVEYED).hex() == SURVEYED_COMMAND
    assert decode_command(bytes.fromhex(SURVEYED_COMMAND)) == SURVEYED


SAID = Command("n1", 5, 6, [WithinCapacity(Capacity(1, 2, 3, 4, 5, 6, 7, 8, 900, 10, 11)), Tick()])
SAID_COMMAND = "010200050000000000000006000000000000006e319293329b0102030405060708cd03840a0bce481908009104"


def test_what_a_node_says_of_its_limits_has_its_golden_bytes_and_is_read_back():
    assert encode_command(SAID).hex() == SAID_COMMAND
    assert decode_command(bytes.fromhex(SAID_COMMAND)) == SAID


ACCESS_CHANGES = Command(
    "n1", 5, 6, [CreateToken(1000, "ci", b"\xaa", ("publish:t",), 2000), RevokeToken(1001, "ci"), RaiseVersion(2)]
)
ACCESS_CHANGES_COMMAND = (
    "010200050000000000000006000000000000006e3193963ccd03e8a26369c401aa91a97075626c6973683a74cd07d0933dcd03e9"
    "a26369920802"
)


def test_changes_of_tokens_and_of_the_version_have_their_golden_bytes_and_are_read_back():
    assert encode_command(ACCESS_CHANGES).hex() == ACCESS_CHANGES_COMMAND
    assert decode_command(bytes.fromhex(ACCESS_CHANGES_COMMAND)) == ACCESS_CHANGES


CONSUMER_CHANGES = Command(
    "n1",
    5,
    6,
    [
        SetConsumer(1000, "t", "c", ConsumerSettings(Start(StartKind.TIME, 9), 1, 2, 3), (4, 5)),
        DeleteConsumer(1000, "t", "c"),
        Seek(1000, "t", "c", Start(StartKind.OFFSET, 7)),
        PauseConsumer(1000, "t", "c", is_paused=True),
        Redrive(1000, "t", 7),
        Expire([("t", "c")], ["d"]),
        Settle(1000, "t", "c", [SettleItem(SettleKind.REJECT, 1, 2, b"n", 3, 0, "r")]),
        LeasePull(
            1000,
            "t",
            "c",
            9,
            4096,
            500,
            1,
            b"n",
            7,
            auto_commit=True,
            stream=StreamKind.SHARED,
            attempt="7",
            worker="w",
        ),
        OpenStream(1000, "t", "c", b"n", StreamKind.SHARED, 7, b"m"),
    ],
)

CONSUMER_CHANGES_COMMAND = (
    "010200050000000000000006000000000000006e31999716cd03e8a174a16395920309010203c0920405c29417cd03e8a174"
    "a1639618cd03e8a174a163920207909519cd03e8a174a163c3951acd03e8a1740700931b9192a174a16391a1649515cd03e8a1"
    "74a1639197050102c4016e0300a1729e14cd03e8a174a16309cd1000cd01f401c4016e07c302a137a177981dcd03e8a174a1"
    "63c4016e0207c4016d"
)


def test_changes_of_consumers_have_their_golden_bytes_and_are_read_back():
    assert encode_command(CONSUMER_CHANGES).hex() == CONSUMER_CHANGES_COMMAND
    assert decode_command(bytes.fromhex(CONSUMER_CHANGES_COMMAND)) == CONSUMER_CHANGES


KEPT = AppendManyKept(1000, "t", [Part(1, 2, 1, b"\x01")], may_create=True, keeps_ms=[7])
WORKERS = {b"w": WorkerName("i", "h", 5, None)}
JOB_OPERATIONS = [
    (KEPT, "99cc98cd03e8a1749198010201c4010100000000c390c0009107"),
    (
        AppendEachKept(
            1000, "t", 1, 2, 1, b"\x01", True, keys=["k"], digests=[b"d"], sizes=[1], timing=(0, 0, 0, 0), keep_ms=7
        ),
        "9ecc97cd03e8a174010201c40101c30091a16b91c401649101940000000007",
    ),
    (
        AckAndAppendKept(1000, "t", "c", [(1, 2, b"n")], KEPT),
        "96cc9ccd03e8a174a16391930102c4016e99cc98cd03e8a1749198010201c4010100000000c390c0009107",
    ),
    (
        SettleWithDetails(1000, "t", "c", [SettleItem(SettleKind.ACK, 1, 2, b"n")], [b"7"]),
        "96cc99cd03e8a174a1639197010102c4016e00ffa091c40137",
    ),
    (ReportRuns(1000, "t", "c", [(1, 2, b"n", 40)]), "95ccd5cd03e8a174a16391940102c4016e28"),
    (RetryJobs(1000, "t", 9, "c", [(1, 2)]), "96cc9acd03e8a17409a16391920102"),
    (GiveUpJobs(1000, "t", 9, "c", [(1, 2)], "r", True), "98cc9bcd03e8a17409a16391920102a172c3"),
    (RedriveToFailed(1000, "t", 7), "95cc9ecd03e8a1740700"),
    (RedriveMessageToFailed(1000, "t", 7, 2, 1, 9), "97cc9dcd03e8a17407020109"),
    (
        SettleJobs(1000, "t", "c", [SettleItem(SettleKind.PROGRESS, 1, 2, b"n")], [b"7"], WORKERS),
        "99ccb5cd03e8a174a1639197060102c4016e00ffa091c4013781c4017794a169a16805c0c2c0",
    ),
    (
        SettleJobs(1000, "t", "c", [], [], {}, acks_lost_results=True, pause_backoff=Retry(1, 2, 3)),
        "99ccb5cd03e8a174a163909080c393010203",
    ),
    (
        WorkerPull(1000, "t", "c", 2, 300, 5000, 1, b"n", 0, may_create=False),
        "9fccc0cd03e8a174a16302cd012ccd138801c4016e00c200a0a0c2",
    ),
    (
        WorkerEach(1000, "t", "c", 5000, 1, True, [b"n" * 16]),
        "98ccc1cd03e8a174a163cd138801c391c4106e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e",
    ),
    (
        SettleCrashes(
            1000,
            "t",
            "c",
            [SettleItem(SettleKind.ALONE, 1, 2, b"n"), SettleItem(SettleKind.CRASH, 1, 3, b"n", reason="r")],
            [b"", b"7"],
            {},
        ),
        "99ccc2cd03e8a174a1639297070102c4016e00ffa097080103c4016e00ffa17292c400c4013780c2c0",
    ),
    (CancelJobs(1000, "t", 9, "c", [(1, 2)], True), "97ccb6cd03e8a17409a16391920102c3"),
    (
        ForwardJobs(1000, "t", "c", [(1, 2, b"n")], KEPT, {}),
        "97ccb7cd03e8a174a16391930102c4016e99cc98cd03e8a1749198010201c4010100000000c390c000910780",
    ),
    (
        RedriveInOrder(1000, "t", [RedriveMessageToFailed(1000, "t", 7, 2, 1, 9)]),
        "94ccb8cd03e8a1749197cc9dcd03e8a17407020109",
    ),
    (
        AppendUnique(1000, "t", KEPT.parts, True, keeps_ms=[7], unique_key="u", replaces=True, replace_within_ms=9),
        "9cccbbcd03e8a1749198010201c4010100000000c390c0009107a175c309",
    ),
    (DeleteOutcomes(1000, "t"), "93ccb9cd03e8a174"),
    (
        SetTopicWithDefault(1000, "t", 0, False, TopicSettings(), default_priority="high"),
        "9accbccd03e8a17400c29dc0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0a468696768",
    ),
    (
        ConfigureTopic(1000, "t", 0, False, TopicSettings(), later=LaterTopicSettings(is_work_queue=True)),
        "97ccbdcd03e8a17400c29dc0c0c0c0c0c0c0c0c0c0c0c0c081ad69735f776f726b5f7175657565c3",
    ),
    (
        ConfigureConsumer(1000, "t", "c", ConsumerSettings(), later=LaterConsumerSettings(messages_per_key=2)),
        "98ccbecd03e8a174a16395c0c0c0c0c090c281b06d657373616765735f7065725f6b657902",
    ),
    (UseReserve(50, "t", is_circular=True, consumer="c"), "96ccbf32a174c3c2a163"),
    (NeedRoom(["t"]), "92ccc791a174"),
    (ForgetLastingKeys(), "91ccce"),
    (SeekPartitions(1000, "t", "c", Start(), (-1, 5)), "96ccd1cd03e8a174a16392000092ff05"),
    (DeleteTopicWithLetters(1000, "t", 0, "d"), "95ccd0cd03e8a17400a164"),
    (
        ForwardSteps(1000, "t", "c", [(1, 2, b"n")], KEPT, {}, (1, 0), (0, 0), KEPT, steps_max=9),
        (
            "9cccc3cd03e8a174a16391930102c4016e99cc98cd03e8a1749198010201c4010100000000c390c00091078092"
            "010092000099cc98cd03e8a1749198010201c4010100000000c390c0009107c209"
        ),
    ),
    (PauseFor(1000, "t", "c", "k", 9, "r"), "97ccc6cd03e8a174a163a16b09a172"),
    (
        ForwardFlow(1000, "t", "c", [], KEPT, {}, steps_max=9, despite_failures=True, questions=("q",)),
        "9ecccacd03e8a174a1639099cc98cd03e8a1749198010201c4010100000000c390c0009107809090c0c209c391a171",
    ),
    (AnswerFlow(1000, "t", 9, 7, 2, "s", "q", "7"), "99cccccd03e8a174090702a173a171a137"),
    (
        AdvanceFlowLives([], [], [], *([JobRef("t", 9, 7, number)] for number in range(3))),
        "97cccb9090909194a1740907009194a1740907019194a174090702",
    ),
    (
        DeclareToken(
            1000, "n", b"d", ("admin",), 0, quotas=NO_QUOTAS, may_replace=True, may_reinstate=False, token_set="s"
        ),
        "9accc8cd03e8a16ec4016491a561646d696e0096000000000000c3c2a173",
    ),
    (WithdrawToken(1000, "n"), "93ccc9cd03e8a16e"),
    (ChangeRoles(1000, "n", ("a",), ("b",)), "95cccfcd03e8a16e91a16191a162"),
    (LimitKey(1000, "t", "k", 3, Rate(1, 2, 3)), "96cccdcd03e8a174a16b0393010203"),
    (CancelFlow(1000, "t", 9, 7, 2), "96ccc4cd03e8a174090702"),
    (
        AdvanceFlows(
            [CancelMessage(1000, "t", 7, 2, 1, 9)], [(JobRef("t", 9, 7, 2), 3)], [(JobRef("t", 9, 7, 2),) * 2]
        ),
        "94ccc591972bcd03e8a17407020109919294a17409070203919294a17409070294a174090702",
    ),
]


@pytest.mark.parametrize(("operation", "golden"), JOB_OPERATIONS)
def test_an_operation_on_jobs_has_its_golden_bytes_and_is_read_back(operation, golden: str):
    command, empty = Command("", 0, 0, [operation]), encode_command(Command("", 0, 0, []))
    assert encode_command(command) == empty[:-1] + b"\x91" + bytes.fromhex(golden)
    assert decode_command(encode_command(command)) == command


def test_an_operation_from_before_a_field_was_added_is_read_with_its_default():
    head = encode_command(Command("", 0, 0, []))[:-1]
    [operation] = decode_command(head + bytes.fromhex("9197ccb5cd03e8a174a163909080")).operations
    assert operation == SettleJobs(1000, "t", "c", [], [], {}, acks_lost_results=False, pause_backoff=None)


def test_entry_is_kind_version_and_two_stamps_before_the_command():
    assert encode_entry(b"\xcc", 258, 257).hex() == "000102010000000000000101000000000000cc"


KEYS = [
    (keys.META, "01"),
    (keys.CLUSTER, "02"),
    (keys.origin_key("n1"), "036e31"),
    (keys.topic_key("t"), "1074"),
    (keys.partition_key(258, 3), "11000000000000010200000003"),
    (keys.addition_key(258, 3), "31000000000000010200000003"),
    (keys.consumer_key(258, "c"), "12000000000000010263"),
    (keys.cursor_key(258, 772, 3), "130000000000000102000000000000030400000003"),
    (keys.attempt_key(258, 772, 1286), "14000000000000010200000000000003040000000000000506"),
    (
        keys.batch_key(keys.level_prefix(258, 3, 1), keys.RecordBatch(7, 2, 300, 1000)),
        "20000000000000010200000003010000000000000007000000020000012c00000000000003e8",
    ),
    (
        keys.batch_key(keys.level_prefix(258, 3, 1), keys.RecordBatch(7, 2, 300, 1000, 2000)),
        "20000000000000010200000003010000000000000007000000020000012c00000000000003e800000000000007d0",
    ),
    (
        keys.batch_key(keys.level_prefix(258, 3, 1), keys.RecordBatch(7, 2, 300, 1000, 0, 5, 6, 8, 9)),
        "20000000000000010200000003010000000000000007000000020000012c00000000000003e80000000000000000000000000000000500000006000000000000000800000009",
    ),
    (
        keys.placed_key(258, keys.RecordBatch(7, 2, 300, 1000, 0, 5, 6, 8, 9)),
        "42000000000000010200000000000000050000000600000002",
    ),
    (
        keys.dead_lettered_key(keys.level_prefix(258, 3, 1), 7, 772),
        "430000000000000102000000030100000000000000070000000000000304",
    ),
    (
        keys.due_key(keys.Waiting(5, 258, 772, 1, 2)),
        "400000000000000005000000000000010200000000000003040000000100000002",
    ),
    (
        keys.delayed_key(keys.Waiting(5, 258, 772, 1, 2)),
        "410000000000000102000000000000030400000001000000020000000000000005",
    ),
    (keys.dedupe_key(258, 772, "k", is_producer=False), "6000000000000001020000000000000304006b"),
    (keys.dedupe_key(258, 772, "p", is_producer=True), "60000000000000010200000000000003040170"),
    (keys.generations_key(258), "610000000000000102"),
    (keys.withdrawn_key("n"), "076e"),
    (keys.deletion_key(258), "680000000000000102"),
    (keys.token_key("ci"), "046369"),
    (keys.retry_key(1, 2, 3, 4, 5), "370000000000000001000000000000000200000003040000000000000005"),
    (
        keys.retry_due_key(1, 2, 3, (4, 5, 6)),
        "380000000000000001000000000000000200030000000000000004000000050000000000000006",
    ),
    (keys.retry_tally_key(1, 2, b"k"), "39000000000000000100000000000000026b"),
    (keys.errors_key(1, 2), "3a00000000000000010000000000000002"),
    (keys.start_key(1, 2), "3f00000000000000010000000000000002"),
    (keys.job_key(keys.JOBS, 1, 2, 3), "450000000000000001000000000000000200000003"),
    (keys.job_positions_key(1, 2, 3), "460000000000000001000000020000000000000003"),
    (keys.job_key(keys.JOB_ENDS, 1, 2, 3, "c"), "47000000000000000100000000000000020000000363"),
    (keys.job_key(keys.DEAD_JOB, 1, 2, 3, "c"), "48000000000000000100000000000000020000000363"),
    (
        keys.kept_key(1, keys.Kept(2, keys.KeptKind.RESULT, 3, 4, "c")),
        "49000000000000000100000000000000020100000000000000030000000463",
    ),
    (
        keys.batch_key(
            keys.level_prefix(258, 3, 1), keys.RecordBatch(7, 2, 300, 1000, only_for=keys.consumer_hash("c"))
        ),
        (
            "20000000000000010200000003010000000000000007000000020000012c00000000000003e8000000000000000000000000"
            "0000000000000000000000000000000000000000373f6364cd072c1b"
        ),
    ),
]


@pytest.mark.parametrize(("key", "golden"), KEYS)
def test_key_has_its_golden_bytes(key: bytes, golden: str):
    assert key.hex() == golden


@pytest.mark.parametrize(
    "more", [(), (2000,), (keys.CANCELLED_MS,), (0, 5, 6, 8, 9), (2000, 5, 0, 8, 0), (0, 0, 0, 0, 0, 7)]
)
def test_a_batch_is_read_back_from_its_key_whatever_there_is_of_it(more: tuple[int, ...]):
    batch = keys.RecordBatch(7, 2, 300, 1000, *more)
    assert keys.read_batch_key(keys.batch_key(keys.level_prefix(258, 3, 1), batch)) == batch


def test_key_order_is_delivery_order_within_a_level():
    prefix = keys.level_prefix(1, 0, 0)
    order = [keys.batch_key(prefix, keys.RecordBatch(base, 1, 1, 1)) for base in (0, 1, 255, 256, 65_536, 1 << 40)]
    assert order == sorted(order)
    assert order[-1] < keys.prefix_end(prefix) <= keys.level_prefix(1, 0, 1)


@pytest.mark.parametrize(("row", "golden"), ROWS)
def test_row_has_its_golden_bytes_and_is_read_back(row: rows.Row, golden: str):
    assert row_codec.encode_row(row).hex() == golden
    assert row_codec.decode_row(bytes.fromhex(golden), type(row)) == row


OLD_ROWS = [
    (consumer_rows.ConsumerRow(772, 1000, -1), "019acd0304cd03e8ff9090959200000000ce240c840000c20000c400"),
    (
        topic_rows.TopicRow(258, 1000, TopicConfig(deliveries_max=0, retry=Retry(0, 60_000)), 259),
        (
            "0197cd0102cd03e89a0192a36c6f77a46869676893a67374726963749090cd7530cd03e800a09300cdea60cd07d0"
            "94000000c2ab64726f702d6f6c64657374cd0103c200a0"
        ),
    ),
    (topic_rows.DeletionRow(258, b"\x20\x01", 9), "0193cd0102c402200109"),
]


@pytest.mark.parametrize(("row", "old"), OLD_ROWS)
def test_a_row_of_before_a_field_was_added_is_read_with_its_default(row: rows.Row, old: str):
    assert row_codec.decode_row(bytes.fromhex(old), type(row)) == row


RECORDS = [
    (pack_record(b"m"), "01000000ffffffffffff6d"),
    (pack_record(b'"hi"', "key", b"{}"), "04000000030002000000226869226b65797b7d"),
    (
        pack_batch(BatchHeader(1, 7, 3, 1000, 9), pack_record(b"m")),
        "0101000000070000000000000003000000e803000000000000090000000000000001000000ffffffffffff6d",
    ),
]


@pytest.mark.parametrize(("data", "golden"), RECORDS)
def test_records_have_their_golden_bytes(data: bytes, golden: str):
    assert data.hex() == golden


def test_row_of_another_version_is_refused():
    with pytest.raises(CorruptionError, match="OriginRow has version 02, this node reads 1"):
        row_codec.decode_row(b"\x02\x93", cluster_rows.OriginRow)
    with pytest.raises(CorruptionError, match="OriginRow has version nothing"):
        row_codec.decode_row(b"", cluster_rows.OriginRow)


def test_topic_row_from_before_versions_is_read_with_its_default():
    data = bytes.fromhex("0193cd0102cd03e8920192a36c6f77a468696768")
    assert row_codec.decode_row(data, topic_rows.TopicRow) == topic_rows.TopicRow(258, 1000, TopicConfig(), 0)


def test_rows_from_before_retention_are_read_with_nothing_trimmed():
    data = bytes.fromhex("01930109929205cd01f49203cd012c")
    row = topic_rows.PartitionRow(1, 9, [topic_rows.LevelCounts(5, 500), topic_rows.LevelCounts(3, 300)])
    assert row_codec.decode_row(data, topic_rows.PartitionRow) == row
    positions = [consumer_rows.CursorPosition(4, 6, 5), consumer_rows.CursorPosition(0, 0, 0)]
    assert row_codec.decode_row(
        bytes.fromhex("0191929304060593000000"), consumer_rows.CursorRow
    ) == consumer_rows.CursorRow(positions)


def test_damaged_row_is_refused():
    with pytest.raises(CorruptionError, match="OriginRow is not readable"):
        row_codec.decode_row(bytes.fromhex("01930506"), cluster_rows.OriginRow)
    with pytest.raises(CorruptionError, match="OriginRow is not readable"):
        row_codec.decode_row(bytes.fromhex("01930506a1ff"), cluster_rows.OriginRow)
