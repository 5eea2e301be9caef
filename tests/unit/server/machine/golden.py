"""A command with many operations, and each kind of row with its frozen bytes."""

from falconq_cluster.server.machine.commands import directory as d
from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, DedupeId
from falconq_cluster.server.machine.commands.cluster import Form, OpenOrigin, SetDisk, Tick
from falconq_cluster.server.machine.commands.codec import Command
from falconq_cluster.server.machine.commands.deliver import Pull, Range, WorkerName
from falconq_cluster.server.machine.commands.flows import JobRef
from falconq_cluster.server.machine.commands.schedules import RunOutcome, ScheduleOptions, Timing
from falconq_cluster.server.machine.commands.sqs import QueueConfig
from falconq_cluster.server.machine.format import (
    cluster_rows,
    consumer_rows,
    flow_rows,
    job_rows,
    shard_rows,
    topic_rows,
)
from falconq_cluster.server.machine.format.key_limit_rows import KeyLimitRow
from falconq_cluster.server.machine.stored_settings import Rate, TopicConfig

EVERYTHING = Command(
    "n1",
    5,
    6,
    [
        Append(1000, "t", 1, 2, 1, b"\x01\x02", may_create=True),
        Pull(1001, "t", "c", -1, 10, 4096, "a"),
        OpenOrigin("n1", b"\xaa"),
        Tick(),
        Form("cid", {"n1": "d1"}),
        SetDisk("n2", "d2"),
        AppendDeduped(1000, "t", 1, 2, 1, b"\x01\x02", may_create=True, dedupe_id=DedupeId("k", 3, b"\xaa")),
    ],
)
_RUN = job_rows.JobRun(7, 2, 3, 1000, 1, 0, 9, 5, job_rows.Removal.EXPIRED, 8)
_STORED = job_rows.Stored(7, 2, 1, 0, 9)
_JOB = JobRef("t", 9, 7, 2)

ROWS = [
    (cluster_rows.ClockRow(1, 2, ((3, 4),), cluster_rows.DueShift(5, 6, b"k")), "0194010291920304930506c4016b"),
    (
        consumer_rows.KeyRow([consumer_rows.KeyQueue(1, 2, b"h", b"t", 3, 4, b"n")]),
        "019191970102c40168c401740304c4016e",
    ),
    (
        consumer_rows.CursorRow(
            [consumer_rows.CursorPosition(1, 2, 3, 4)],
            (consumer_rows.KeyPosition(5, True, consumer_rows.CursorPosition(6, 7, 8, 9)),),
        ),
        "0192919401020304919305c39406070809",
    ),
    (cluster_rows.MetaRow(7, 2, 1000, bytes(16), 900), "01950702cd03e8c41000000000000000000000000000000000cd0384"),
    (
        cluster_rows.ClusterRow("cid", {"n2": "", "n1": "d1"}, 9, version=2),
        "0196a363696482a26e31a26431a26e32a00990a002",
    ),
    (cluster_rows.TokenRow(b"\xaa", ("publish:t",), 1000, 2000), "0194c401aa91a97075626c6973683a74cd03e8cd07d0"),
    (shard_rows.DirectoryRow(d.Layout(1, "cid", 0)), "0191940101a363696400"),
    (
        shard_rows.DirectoryRow(d.Shard(2, "s", 2, d.ShardState.ACTIVE, "c", True, (d.Member("n", "a:1", "a:2"),))),
        "0191980202a1730201a163c39193a16ea3613a31a3613a32",
    ),
    (
        shard_rows.DirectoryRow(d.Home(3, "f", 2, -1, 1, (d.TopicSeed("f", b"\1", (("c", b"\2"),)),))),
        "0191970303a16602ff019193a166c401019192a163c40102",
    ),
    (shard_rows.DirectoryRow(d.TokensChanged(4)), "0191920404"),
    (shard_rows.CopyRow(d.CopyState(1, "s", 2, "c", "cid", 4, 5)), "01919701a17302a163a36369640405"),
    (cluster_rows.OriginRow(5, 6, b"\xaa"), "01930506c401aa"),
    (
        topic_rows.TopicRow(258, 1000, TopicConfig(), 259),
        (
            "0198cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd07d0"
            "94000000c2ab64726f702d6f6c64657374ce000493e0c3a86561726c69657374cd0103c200a09400000000"
        ),
    ),
    (topic_rows.DeletionRow(258, b"\x20\x01"), "0194cd0102c40220010000"),
    (
        topic_rows.PartitionRow(
            1, 9, [topic_rows.LevelCounts(5, 500, 1, 100, 1, 0, 1, 1000, 0), topic_rows.LevelCounts(3, 300)]
        ),
        "01930109929905cd01f40164010001cd03e8009903cd012c00000000000000",
    ),
    (consumer_rows.ConsumerRow(772, 1000, -1), "019bcd0304cd03e8ff9090959200000000ce240c840000c20000c40000"),
    (
        consumer_rows.InFlightRow(1, 4, 30, 0, 2, 3, b"n", 1000, 5, is_last=True, reason="r"),
        "01dc001001041e000203c4016ecd03e805c3a17200c400c200c0",
    ),
    (topic_rows.AdditionRow((4, 5)), "0191920405"),
    (
        consumer_rows.CursorRow([consumer_rows.CursorPosition(4, 6, 5), consumer_rows.CursorPosition(0, 0, 0)]),
        "01919294040605009400000000",
    ),
    (
        topic_rows.DedupeRow(1000, 3, 7, b"\xaa", 1, 2, 4, 1, 0, until_ms=2000),
        "019ccd03e80307c401aa0102040100c40000cd07d0",
    ),
    (topic_rows.GenerationsRow(((772, 2000, 3),)), "01919193cd0304cd07d003"),
    (topic_rows.GenerationsRow((), ((772, 2000, 3),)), "0192909193cd0304cd07d003"),
    (topic_rows.DelayedRow(1, 2, b"\xaa"), "01940102c401aa00"),
    (topic_rows.PlacedRow(1, 2, 300), "01930102cd012c"),
    (consumer_rows.AttemptRow("a", 1000, [Range(0, 1, 4, 6, 2)], [(0, 6)]), "0196a161cd03e89195000104060291920006a090"),
    (topic_rows.MoveTask("t", "q", 5, 1000, 3, 2, topic_rows.MoveStatus.RUNNING), "0197a174a17105cd03e8030201"),
    (
        topic_rows.QueueRow(QueueConfig(1, 2, 3, "d", 4, {"b": "1", "a": "2"}, {}), 5, 6, 7, True, "s"),
        "019997010203a1640482a161a132a162a13180050607c3a173c20090",
    ),
    (
        consumer_rows.InFlightRow(0, 1, 2, 0, 0, 1, b"n", 9, 0, received=(7, 8)),
        "01dc0011000102000001c4016e0900c2a000c400c200c0920708",
    ),
    (
        consumer_rows.InFlightRow(0, 1, 2, 0, 0, 1, b"n", 9, 0, key_hash=b"k", is_postponed=True, error="e"),
        "01dc0014000102000001c4016e0900c2a000c400c200c0c0c4016bc3a165",
    ),
    (consumer_rows.RetryTallyRow(2, ((0, 1), (0, 3))), "01920292920001920003"),
    (consumer_rows.ErrorsRow((consumer_rows.LastError("e", 7, 2),)), "01919193a1650702"),
    (consumer_rows.UsageRow(7, 1_000_000), "019207ce000f4240"),
    (consumer_rows.KeyRow([], is_throttled=True), "0194909000c3"),
    (
        consumer_rows.ConsumerRow(
            1, 2, -1, rates=consumer_rows.DeliveryLimits(Rate(1, 2, 3), next_unthrottle=(4, b"k"))
        ),
        "01dc00110102ff9090959200000000ce240c840000c20000c4000001c09000909593010203930000009200009204c4016bc0",
    ),
    (
        topic_rows.ScheduleRow(
            Timing(every_ms=5), ScheduleOptions(), 1, 2, 3, last=topic_rows.LastRun(4, RunOutcome.MISSED)
        ),
        "019993a0a00592c2c2010203c2930402a09400000000c0",
    ),
    (shard_rows.ArrivalRow(5), "019105"),
    (shard_rows.FenceRow(7, 3), "01920703"),
    (shard_rows.ImportsRow(9, shard_rows.Staging(("f",), b"a", 2, -5, ((1, 4),))), "0192099591a166c4016102fb91920104"),
    (shard_rows.StagedRow(4, None), "019204c0"),
    (topic_rows.PartitionRow(0, 3, [], (2,)), "01940003909102"),
    (topic_rows.PartitionRow(0, 3, [], history=topic_rows.History(1, 2, 3)), "0196000390909093010203"),
    (consumer_rows.CursorRow([], retries_passed_to=(4,)), "0195909090909104"),
    (
        consumer_rows.ConsumerRow(1, 2, -1, open_turns=((0, 3),)),
        "01dc00100102ff9090959200000000ce240c840000c20000c4000001c0900091920003",
    ),
    (job_rows.JobsRow([_RUN], 4, 1), "0193919a070203cd03e80100090502080401"),
    (job_rows.PositionsRow([_RUN]), "0191919a070203cd03e8010009050208"),
    (
        job_rows.EndsRow([job_rows.End(1 << 63 | 1, job_rows.Ending.WITH_RESULT, 3, 4, 5)]),
        "01919195cf800000000000000102030405",
    ),
    (
        job_rows.DeadRow(_STORED, 1, 2, 3, 4, "r", "e", "t", "d", 5, _STORED, 6, _STORED),
        "019e95070201000901020304a172a165a174a1640595070201000906950702010009c2",
    ),
    (job_rows.StartRow((job_rows.LevelStart(1, 2, ((3, 4),), 5),)), "0191919401029192030405"),
    (consumer_rows.ErrorsRow((consumer_rows.LastError("e", 7, 2),), ((1, 9),)), "01929193a165070291920109"),
    (topic_rows.DeletionRow(258, b"", purged_to=b"p", purged_name="t"), "0196cd0102c4000000c40170a174"),
    (
        consumer_rows.InFlightRow(0, 1, 2, 0, 0, 1, b"n", 9, 0, traceback="t"),
        "01dc0016000102000001c4016e0900c2a000c400c200c0c0c400c2a0c2a174",
    ),
    (
        topic_rows.TopicRow(
            258, 1000, TopicConfig(), outcomes=topic_rows.OutcomeTotals(1, 64, 9), redrives_to_failed=True
        ),
        (
            "01dc0013cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd"
            "07d094000000c2ab64726f702d6f6c64657374ce000493e0c3a86561726c6965737400c200a0940000000096000000000000"
            "c4000092a46e6f6e650000c090000093014009c3"
        ),
    ),
    (
        cluster_rows.RevokedRow("t", cluster_rows.TokenRow(b"d", ("admin",), 1, 2).copied, 3),
        "0193a17495c4016491a561646d696e01029600000000000003",
    ),
    (topic_rows.DelayedRow(0, 1, b"r", until_ms=7), "01950001c401720007"),
    (cluster_rows.ClockRow(1, 2, set_back_index=3, ahead_ms=4, upgrade_ahead_ms=5), "0197010290c0030405"),
    (
        topic_rows.TopicRow(258, 1000, TopicConfig(), has_expiring=True),
        (
            "01dc0014cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd"
            "07d094000000c2ab64726f702d6f6c64657374ce000493e0c3a86561726c6965737400c200a0940000000096000000000000"
            "c4000092a46e6f6e650000c090000093000000c2c3"
        ),
    ),
    (
        job_rows.FactsRow(7, [(1, b"k")], [(2, "3.0")], [(4, "t", "5.0")]),
        "019407919201c4016b919202a3332e30919304a174a3352e30",
    ),
    (
        job_rows.TriesRow([job_rows.Try(3, 1, 7, b"w")], [(b"w", WorkerName("i", "h", 5, None))], 2),
        "01939194030107c401779192c4017794a169a16805c002",
    ),
    (
        job_rows.FactsRow(
            7,
            flows=((3, flow_rows.Flow(_JOB, 6, _JOB, True)),),
            flow_states=((1, flow_rows.FlowState(6, 2, 1, True, _JOB, True)),),
            awaited=((0, flow_rows.Awaited(None, (1, 0))),),
        ),
        "0197079090909192039494a1740907020694a174090702c391920196060201c394a174090702c391920092c0920100",
    ),
    (
        job_rows.NotesRow(steps=flow_rows.Steps.of(_JOB), links=flow_rows.Links((1, 0), _JOB, True)),
        "0196a0a0c40095a17409070201c39392010094a174090702c3",
    ),
    (flow_rows.FlowTaskRow(_JOB, _JOB, flow_rows.Steps.of(_JOB)), "019394a17409070294a17409070295a17409070201"),
    (flow_rows.NoticeRow("t", b"r"), "0192a174c40172"),
    (flow_rows.QuestionRow(_JOB, "7"), "019294a174090702a137"),
    (flow_rows.FlowTaskRow(_JOB, _JOB, None, True, False, 3), "019694a17409070294a174090702c0c3c203"),
    (
        job_rows.FactsRow(
            7,
            lives=((1, flow_rows.FlowLife(6, flow_rows.Phase.OVER, 5, False, 4)),),
            joints=((3, _JOB),),
            unique_keys=((1, "u"),),
            questions=((2, "q"),),
        ),
        "019b0790909090909091920195060205c20491920394a174090702919201a175919202a171",
    ),
    (cluster_rows.TokenRow(b"d", ("admin",), 1, 2, token_set="s"), "0196c4016491a561646d696e010296000000000000a173"),
    (KeyLimitRow("k", 3, Rate(1, 2, 3)), "0193a16b0393010203"),
    (consumer_rows.KeyUsageRow(1, 2), "01920102"),
    (consumer_rows.KeyUsageRow(1, 2, consumer_rows.Pause(3, "r", "k")), "019301029303a172a16b"),
    (job_rows.UniqueRow(1, 2, 3, -1, 5, 6, 7, 8, (9, 1, 2, 3, 4)), "0199010203ff05060708950901020304"),
    (job_rows.NotesRow("e", "t", b"5", flow_rows.Steps("t", 1, 2, 3, 4)), "0194a165a174c4013595a17401020304"),
    (
        job_rows.DeadRow(_STORED, 1, 2, 3, 4, "", "", "", "", 0, _STORED, 6, None, False, True, True, True, b"5"),
        "01dc001295070201000901020304a0a0a0a00095070201000906c0c2c3c3c3c40135",
    ),
    (
        consumer_rows.InFlightRow(0, 1, 2, 0, 0, 1, b"n", 9, 0, has_progress=True, is_cancelled=True),
        "01dc0018000102000001c4016e0900c2a000c400c200c0c0c400c2a0c2a0c3c3",
    ),
    (
        consumer_rows.ConsumerRow(1, 2, -1, replays_below=9),
        "01dc00130102ff9090959200000000ce240c840000c20000c4000001c0900090c0c009",
    ),
    (
        topic_rows.TopicRow(
            258, 1000, TopicConfig(), purged_ms=1, history_count=2, letters_gone=3, sweep=topic_rows.Sweep(4, 5)
        ),
        (
            "01dc0018cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd"
            "07d094000000c2ab64726f702d6f6c64657374ce000493e0c3a86561726c6965737400c200a0940000000096000000000000"
            "c4000092a46e6f6e650000c090000093000000c2c20102039404059500000000a0c2"
        ),
    ),
    (
        topic_rows.TopicRow(258, 1000, TopicConfig(), default_priority="high"),
        (
            "01dc0019cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd"
            "07d094000000c2ab64726f702d6f6c64657374ce000493e0c3a86561726c6965737400c200a0940000000096000000000000"
            "c4000092a46e6f6e650000c090000093000000c2c2000000c0a468696768"
        ),
    ),
]
