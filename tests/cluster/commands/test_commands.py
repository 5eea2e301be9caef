"""The command line on one real node: files as people save them, values as they type them, and errors in their terms."""

import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.jobs import dead_letters
from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for

INPUTS = Path(__file__).parents[2] / "inputs"
TOKEN = "example-token-not-a-secret"
ORDERS = ['{"order":17}', '{"order":18}']
NUMBERS = '{"amount":19.90,"rate":0.1234567890123456789012,"count":1e3}'


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=TOKEN, admin_token_file=INPUTS / "token-bom.txt") as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url, token=TOKEN) as made:
        yield made


@pytest.fixture
def falconq(url, monkeypatch):
    """Runs a command line in the folder of the input files, and checks its exit code."""
    monkeypatch.chdir(INPUTS)
    monkeypatch.setenv("FALCONQ_URL", url)
    monkeypatch.setenv("FALCONQ_TOKEN", TOKEN)

    def run(line, *, code=0, stdin=None, **variables):
        done = CliRunner().invoke(app, shlex.split(line), input=stdin, env=variables, catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done

    return run


def piped(line, **options):
    command = [sys.executable, "-m", "falconq_cluster", *shlex.split(line)]
    return subprocess.run(command, stderr=subprocess.PIPE, check=False, cwd=INPUTS.parents[1], timeout=60, **options)


@pytest.mark.parametrize(
    ("file", "stored"),
    [
        ("numbers.jsonl", [NUMBERS]),
        ("orders-bom.jsonl", ORDERS),
        ("orders-bom.csv --text", ['"order,name"', '"17,Zoë"']),
        ("order-indented.json", ORDERS[:1]),
        ("batch-bom.ndjson --batch", ['"first"', '"second"']),
    ],
)
def test_a_file_is_published_as_it_was_written(falconq, file, stored):
    topic = file.split()[0]
    falconq(f"publish {topic} -f {file}")
    assert falconq(f"replay {topic}").stdout.splitlines() == stored


@pytest.mark.parametrize("line", ["publish wide -f orders-utf16.jsonl", "apply --yes -f topics-utf16.yaml"])
def test_a_file_in_another_encoding_is_refused_with_its_remedy(falconq, client, line):
    assert "; save it as UTF-8" in falconq(line, code=2).stderr
    assert "wide" not in {each.name for each in client.topics(fresh=True)}


def test_every_command_prints_numbers_as_they_were_typed(falconq):
    falconq(f"publish digits '{NUMBERS}' '{{\n\"indented\": 1e400\n}}'")
    for line in ("peek digits", "replay digits", "consume digits a"):
        assert falconq(line).stdout.splitlines() == [NUMBERS, '{"indented":1e400}']
    pulled = falconq("pull digits b --lease 2m").stdout
    assert falconq("ack digits b --reject why", stdin=pulled.encode("utf-8-sig")).stdout == "rejected 1 message\n"
    assert NUMBERS in pulled
    for line in ("peek digits --json", "dlq list digits", "dlq list digits --json", "dlq show digits"):
        assert NUMBERS in falconq(line).stdout


def test_a_mistake_in_a_file_or_an_argument_publishes_nothing(falconq):
    refused = falconq("publish whole -f orders-bom.jsonl -f orders-bad-line.jsonl", code=2)
    assert "orders-bad-line.jsonl:3 is not valid JSON" in refused.stderr
    assert "--text" in falconq("""publish whole 1 '{"order": 17'""", code=2).stderr
    assert "stdin:2 is not UTF-8" in falconq("publish whole --text", stdin=b"a\nZo\xeb\n", code=2).stderr
    assert "save it as UTF-8" in falconq("publish whole --text", stdin="a\nb\n".encode("utf-16-le"), code=2).stderr
    assert (
        "stdin:1 has the field 'prio'"
        in falconq("publish whole --batch", stdin='{"message":1,"prio":1}', code=2).stderr
    )
    falconq("peek whole", code=65)


def test_a_mistake_in_a_pipe_is_reported_with_the_number_that_was_published(falconq):
    done = piped("publish cut-off", input=b'1\n\n2\n{"cut": \n3\n', stdout=subprocess.PIPE)
    assert (done.returncode, done.stdout) == (2, b"published 2 messages\n")
    assert b"stdin:4 is not valid JSON" in done.stderr
    assert falconq("replay cut-off").stdout == "1\n2\n"


def test_broken_json_is_shown_at_its_own_line(falconq):
    text = '[\n {"message": 1},\n\n {"message": NaN}\n]\n'
    mistake = "stdin:4 is not valid JSON: invalid character at 'NaN}'"
    assert f"{mistake}; pass --text" in falconq("publish broken", stdin=text, code=2).stderr
    assert f"{mistake}. Nothing" in falconq("publish broken --batch", stdin=text, code=2).stderr


def test_a_dash_reads_stdin(falconq):
    assert falconq("publish dash -", stdin='"hi"\n').stdout == "published 1 message\n"
    falconq("publish dash -f -", stdin='{\n  "a": "}"\n}\n[\n  1\n]\n')
    falconq("publish dash '[INFO] started' 007")
    assert falconq("replay dash").stdout.splitlines() == ['"hi"', '{"a":"}"}', "[1]", '"[INFO] started"', '"007"']
    falconq("apply -f - --dry-run", stdin="topics: {dash: {}}")
    done = piped("backup check -", input=falconq("cluster backup -").stdout_bytes, stdout=subprocess.PIPE)
    assert done.stdout.startswith(b"the backup is intact")


def test_batch_entries_keep_their_own_options_and_take_the_others_from_flags(falconq, client):
    falconq("publish entries --batch -H from=flag", stdin='{"message": 1.0, "priority": "high"}\n[{"message": 2}]\n')
    found = [(each.raw, each.priority, each.headers) for each in client.replay("entries").messages]
    assert found == [(b"1.0", "high", {"from": "flag"}), (b"2", "low", {"from": "flag"})]


def test_apply_keeps_names_as_typed_and_finds_no_changes_afterwards(falconq, client):
    for file in ("names", "levels", "start"):
        falconq(f"apply -f topics-{file}.yaml --dry-run", code=1)
        falconq(f"apply -f topics-{file}.yaml --yes")
        assert falconq(f"apply -f topics-{file}.yaml --dry-run").stdout == "no changes\n"
    assert {"2026.10", "010", "on"} <= {each.name for each in client.topics(fresh=True)}
    assert client.topic("tasks").settings["levels"] == ["0", "1", "2"]


def test_apply_takes_units_anchors_and_times_in_any_zone(falconq, client):
    text = """
    topics:
      "null": &shared {leaseMs: 2m, retention: 70d, autoCreateConsumers: no, deadLetterTopic: ""}
      merged:
        <<: *shared
        leaseMs: 600000.0
        levels: [off, 010]
        scheduler: {policy: Aged, overdueAfterMs: {off: 1h}}
        consumers: {1.10: {start: 2026-01-31 13:00:00+01:00}}
    """
    falconq("apply -f - --yes", stdin=text)
    falconq("apply -f - --dry-run", stdin=text)
    found = client.topic("merged").settings
    assert (found["leaseMs"], found["retention"]["ms"], found["autoCreateConsumers"]) == (600_000, 6_048_000_000, False)
    assert found["scheduler"]["overdueAfterMs"] == {"off": 3_600_000}
    assert client.consumer("merged", "1.10").start == {"time": "2026-01-31T12:00:00.000Z"}
    assert json.loads(falconq("publish merged x --priority 010 --json").stdout)["priority"] == "010"


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ("topics-twice.yaml", "'jobs' is on lines 2 and 5"),
        ("topics-minutes.yaml", "leaseMs: '5:00' is not a duration; write milliseconds"),
        ("topics-typo.yaml", "'partitons' is not a setting; did you mean partitions?"),
        ("topics-scalar.yaml", "consumer news/reader must be a mapping"),
        (b"topics: {valid: {}, zero: {partitions: 0}}", "topic zero: "),
        (b"topics: {valid: {consumers: {c: {leasMs: 1s}}}}", "did you mean leaseMs?"),
        (b"topics: {valid: {consumers: {c: {start: 2026-01-31 12:00:00}}}}", "with a time zone"),
        (b"topics: {valid: {}, a b: {}}", "'a b' is not a name"),
        (b"topics: {valid: {}}\n---\ntopic: {}", "(the document at line 3): 'topic' is not"),
        (b"topics: &a {valid: *a}", "contains itself"),
        (b"topics:\n\tvalid: {}", "not valid YAML: line 2"),
        (b"topics: {valid: {}} # Zo\xeb", "is not UTF-8"),
        ("topics:\n  valid:\n    partitions:\xa02".encode(), "line 3 has a no-break space"),
        ("queues: {valid: {tags: {team:\xa0media}}}".encode(), "line 1 has a no-break space"),
        (b"topics: {valid: {consumers: {c: {ordering: key.}}}}", "ordering must be one of none, key, partition"),
        (b"topic: {}", "'topic' is not a top-level key; did you mean topics?"),
        (b"queues: {valid: {}, a.b: {}}", "'a.b' is not a valid name for an SQS queue"),
        (b"queues: {valid: {}, q: {visibilityTimeout: 5}}", "did you mean VisibilityTimeout?"),
        (b"queues: {valid: {}, q: {VisibilityTimeout: 13h}}", "it must be 0 to 43200 seconds"),
        (b"queues: {valid: {}, q: {DelaySeconds: 1500ms}}", "not a whole number of seconds"),
        (b"queues: {valid: {}, q: {FifoQueue: true}}", "the name of one ends in .fifo"),
        (b"queues: {valid: {}, q: {RedrivePolicy: {deadLetterTargetArn: x, maxReceiveCount: 1}}}", "x does not exist"),
        (b"queues: {valid: {}, q: {RedrivePolicy: {deadLetterTargetArn: q, maxReceiveCount: 1}}}", "circle: q -> q"),
        (b"queues: {q: {RedrivePolicy: {deadLetterTargetArn: d.fifo, maxReceiveCount: 1}}, d.fifo: }", "same type"),
        (b"queues: {q: {MessageRetentionPeriod: 1d}}\ntopics: {q: {retention: 2d}}", "keep one of them"),
    ],
)
def test_apply_refuses_a_wrong_file_before_it_changes_anything(falconq, client, given, reason):
    before = client.topics(fresh=True)
    line, stdin = (f"apply -f {given}", None) if isinstance(given, str) else ("apply -f -", given)
    for flag in ("--yes", "--dry-run"):
        assert reason in falconq(f"{line} {flag}", stdin=stdin, code=2).stderr
    assert client.topics(fresh=True) == before


def test_topic_set_shows_what_it_has_replaced(falconq):
    falconq("""topic set work 'retention={"ms": "1h", "acked": true}'""")
    changes = falconq("topic set work retention=10GB").stderr
    assert changes == '    retention: {"ms":3600000,"acked":true} -> {"bytes":10000000000,"acked":true}\n'


def test_a_retention_may_be_forever_and_may_drop_what_is_acknowledged(falconq, client):
    for typed, expected in (
        ("forever", {}),
        ("Forever,acked", {"acked": True}),
        ("1h,acked", {"ms": 3_600_000, "acked": True}),
    ):
        falconq(f"topic set kept retention={typed}")
        assert client.topic("kept").settings["retention"] == expected
    assert "such as 7d or 10GB, forever, or acked" in falconq("topic set kept retention=always", code=2).stderr


def test_an_export_is_imported_with_its_priorities_keys_and_headers(falconq, client):
    falconq(f"publish exported '{NUMBERS}' --priority high --key k -H from=shop")
    client.publish("exported", b"\xff")

    def stored(topic):
        return [(each.raw, each.priority, each.partition_key, each.headers) for each in client.replay(topic).messages]

    falconq("publish imported --batch", stdin=falconq("replay exported --json").stdout)
    for job in client.pull("exported", "c", count=2):
        job.reject("no")
    falconq("publish revived --batch", stdin=falconq("dlq list exported --json").stdout)
    assert stored("imported") == stored("revived") == stored("exported")
    assert client.replay("imported").messages[1].data == b"\xff"


@pytest.mark.parametrize(("data", "stored"), [(b"a\rb\r", ["a", "b"]), (b"a\rb\r\nc", ["a\rb", "c"])])
def test_a_carriage_return_ends_a_line_only_in_a_file_without_line_feeds(falconq, client, tmp_path, data, stored):
    (file := tmp_path / "lines.txt").write_bytes(data)
    falconq(f"publish returns-{len(data)} --text -f {file}")
    assert [each.message for each in client.replay(f"returns-{len(data)}").messages] == stored


def test_a_message_is_explained_and_an_expired_lease_is_not_in_flight(falconq, client):
    message_id = json.loads(falconq(f"publish explained '{NUMBERS}' --json").stdout)["id"]
    client.put_consumer("explained", "idle")
    client.pull("explained", "crashed", lease_ms=100)
    wait_for("the lease expires", lambda: not client.consumer("explained", "crashed").in_flight)
    shown = json.loads(falconq("consumer show explained crashed --json").stdout)
    assert (shown["inFlight"], shown["returned"]) == (0, 1)
    lines = falconq(f"job show explained {message_id}").stdout.splitlines()
    assert ["message", NUMBERS] in [line.split() for line in lines]
    assert ["idle", "waiting", "0", "0"] in [line.split() for line in lines]
    assert ["crashed", "retrying", "1"] in [line.split()[:3] for line in lines]
    assert "expired before its worker settled it" in lines[-1]
    assert "message 1.0" in falconq("job show explained 1.0", code=65).stderr


def test_one_dead_letter_is_redriven_by_its_id_or_the_original_one(falconq, client):
    ids = [client.publish("single", number).id for number in range(3)]
    for job in client.pull("single", "c", count=3):
        job.reject("no")
    falconq(f"dlq redrive single {ids[0]}")
    falconq(f"dlq redrive single {client.dead_letters('single').dead_letters[-1].id}")
    assert [each.message for each in client.dead_letters("single").dead_letters] == [1]
    assert [job.message for job in client.pull("single", "c", count=3)] == [0, 2]


def test_settings_and_flags_take_units_and_lists(falconq, client):
    created = falconq("topic set units leaseMs=30s retention=7d,2MiB levels=low,mid,high deadLetterTopic=1.10")
    assert created.stdout == "created topic units\n"
    assert falconq("""topic set units 'retry={"minMs": "2s", "factor": 1.5}'""").stdout == "updated topic units\n"
    found = client.topic("units").settings
    assert (found["leaseMs"], found["levels"], found["deadLetterTopic"]) == (30_000, ["low", "mid", "high"], "1.10")
    assert (found["retention"]["ms"], found["retention"]["bytes"]) == (604_800_000, 2 << 20)
    assert (found["retry"]["minMs"], found["retry"]["factor"]) == (2000, 1.5)
    falconq("publish units now --priority 1")
    falconq("publish units later --delay 5m --ttl 1h")
    falconq("consumer set units c start=latest")
    assert "lag is 1 message\n" in falconq("consumer seek units c 2020-01-31T12:00:00+0100").stdout
    assert falconq("replay units --from '2020-01-31 12:00:00+00:00'").stdout == '"now"\n'
    assert falconq("topic purge units --delayed --yes").stdout == "purged 2 messages from topic units\n"


@pytest.mark.parametrize(
    ("line", "code", "reason"),
    [
        ("peek nowhere", 65, "there is no topic 'nowhere'; 'falconq topic list'"),
        ("consume nowhere c", 0, "there is no topic 'nowhere'"),
        ("pull nowhere c", 1, "there is no topic 'nowhere'"),
        ("consumer show four nobody", 65, "'falconq consumer list four'"),
        ("replay four --from offset:0", 65, "choose one with --partition"),
        ("pull four c --lease 1ms", 65, "100ms"),
        (
            "publish four x --keep-outcome 40d",
            65,
            "--keep-outcome is 3456000000ms; this node allows at most 2592000000ms",
        ),
        ("publish four x --unique-key u --replace-within 1m", 65, "--replace-within applies only if --if-waiting"),
        ("publish four x --key ''", 65, "--key"),
        ("publish four x --priority none", 65, "'none'"),
        ("publish four -f numbers.jsonl --priority none", 65, "numbers.jsonl:1: priority 'none'"),
        ("consumer set four c rate=5", 2, "'5' is not a rate"),
        ("publish four x --delay inf", 2, "'inf' is not a duration"),
        ("publish four x -f numbers.jsonl", 2, "either messages or --file"),
        ("consumer seek four c yesterday", 2, "write earliest, latest"),
        ("topic list --url ftp://x", 2, "'ftp://x'"),
        ("topic set four partitions", 2, "write name=value"),
        ("topic set four leaseMs=1s leaseMs=2s", 2, "given twice"),
        ("topic set four retention=7", 2, "needs a unit"),
        ("ack four c 0.0.00000000000000000000000000000000", 65, "1 of 1 lease could not be acknowledged"),
        ("ack four c x --nack --release", 2, "only one of --nack"),
        ("topic delete four", 1, "nothing was changed; pass --yes"),
        ("token revoke nobody", 65, "'falconq token list'"),
    ],
)
def test_an_error_names_flags_and_commands_and_has_its_exit_code(falconq, client, line, code, reason):
    client.put_topic("four", {"partitions": 4})
    assert reason in falconq(line, code=code).stderr


def test_a_missing_or_refused_token_is_explained_with_its_variable(falconq):
    assert "set FALCONQ_TOKEN or" in falconq("topic list", code=65, FALCONQ_TOKEN="").stderr
    assert "the token from FALCONQ_TOKEN:" in falconq("publish t -f numbers.jsonl", code=65, FALCONQ_TOKEN="x").stderr
    falconq("topic list", FALCONQ_TOKEN="", FALCONQ_TOKEN_FILE="token-bom.txt")


def test_consume_warns_when_its_reader_has_left_and_keeps_what_it_could_not_write(falconq):
    falconq("publish head 1 2")
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as closed:
        done = piped("consume head c --all", stdout=closed)
    assert (done.returncode, b"use --max or 'peek'" in done.stderr) == (1, True), done.stderr
    assert falconq("consume head c").stdout == "1\n2\n"


def test_consume_takes_messages_into_a_pipe_only_if_it_is_told_how_many(falconq, tmp_path):
    falconq("publish piped 1 2 3")
    for options in ("", "--follow", "--max 1 --all"):
        done = piped(f"consume piped {options}", stdout=subprocess.PIPE)
        assert (done.returncode, done.stdout, b"--all" in done.stderr) == (2, b"", True), done.stderr
    assert piped("consume piped --max 1", stdout=subprocess.PIPE).stdout == b"1\n"
    assert piped("consume piped --all", stdout=subprocess.PIPE).stdout == b"2\n3\n"
    falconq("publish piped 4")
    with (tmp_path / "jobs").open("wb") as file:
        piped("consume piped", stdout=file)
    assert (tmp_path / "jobs").read_bytes() == b"4\n"


def test_no_command_prints_control_characters_from_other_clients(falconq, client):
    hostile = "\x1b]0;title\x07\x9b2J\n"
    client.publish("hostile", hostile, headers={"note": "\x9b2J"}, partition_key=hostile)
    client.pull("hostile", "c")[0].reject(hostile)
    for line in (
        "dlq list hostile",
        "dlq show hostile",
        "dlq show hostile --json",
        "consumer show hostile c",
        "peek hostile",
    ):
        printed = falconq(line).stdout
        assert "title" in printed
        assert all(each.isprintable() for each in printed.split("\n"))
    assert json.loads(printed) == hostile


def test_a_consumer_that_nacks_everything_is_shown_with_its_status_rate_and_errors(falconq, client, monkeypatch):
    def rows(line):
        return [" ".join(each.split()) for each in falconq(line).stdout.splitlines()]

    error = "TimeoutError: the bank did not respond within 30 seconds"
    client.put_topic("payments", {"maxDeliveries": 2})
    client.put_consumer("payments", "charge")
    wait_for("the node samples the consumer", lambda: "status no workers" in rows("consumer show payments charge"))
    client.publish_batch("payments", list(range(10)))
    for count in (10, 1):
        for job in client.pull("payments", "charge", count=count):
            job.nack(delay_ms=0, error=error)
    client.pull("payments", "charge")[0].reject("card\ndeclined")
    wait_for("it fails", lambda: "status failing, needs attention" in rows("consumer show payments charge"))

    shown = rows("consumer show payments charge")
    assert re.fullmatch(r"failed 12 in all, [\d.]+/s over the last 30 s", shown[3])
    errors = [re.fullmatch(r"\S+ (.*) \d+\.\d+", row)[1] for row in shown[-2:]]  # Each row ends with a job's id.
    assert errors == [r"card\ndeclined", error]
    assert re.fullmatch(r"wait time median \S+s, 95th percentile \S+s, over the last 5 minutes", shown[4])
    assert shown[5].startswith("run time median ")
    as_json = json.loads(falconq("consumer show payments charge --json").stdout)
    assert as_json["failureRate"] > 0
    assert as_json["timings"]["run"]["p95Ms"] >= as_json["timings"]["run"]["medianMs"]
    assert rows("consumer list payments")[1].startswith("charge 0 0 8 failing ")
    frame = rows("top --once")
    worst = frame[frame.index("consumer status backlog in flight oldest failed/s last error") + 1]
    assert re.fullmatch(r"payments/charge failing \d+ 0 [\d.]+m?s [\d.]+ card\\ndeclined", worst)
    monkeypatch.setattr(dead_letters, "terminal_width", lambda: 80)
    assert rows("dlq list payments")[2::2] == [f"failed 2 times: {error}", r"rejected: card\ndeclined"]


def test_a_table_in_a_pipe_has_complete_values(falconq):
    falconq(f"topic set {'long' * 47}")
    assert "long" * 47 in falconq("topic list", COLUMNS="40").stdout.split()


def test_a_shell_completes_topics_and_consumers(falconq, client):
    client.put_topic("completed")
    client.put_consumer("completed", "billing")
    for typed, offered in (("peek compl", "completed"), ("consumer pause completed b", "billing")):
        variables = {"COMP_WORDS": f"falconq {typed}", "COMP_CWORD": str(len(typed.split()))}
        assert falconq("", _FALCONQ_COMPLETE="complete_bash", **variables).stdout.split() == [offered]
    assert falconq("", _FALCONQ_COMPLETE="complete_bash", FALCONQ_TOKEN="wrong", **variables).output.split() == []


def test_several_files_are_applied_as_one_and_share_a_schedule_set(falconq, client, tmp_path):
    def file(name, schedule_set="scheduleSet: split"):
        schedule = f"{name}: {{cron: '@yearly', message: {{delete: False, country: NO}}}}"
        (tmp_path / name).write_text(f"{schedule_set}\ntopics: {{split: {{schedules: {{{schedule}}}}}}}")
        return tmp_path / name

    def names():
        return [each.schedule for each in client.schedules("split", fresh=True)]

    falconq(f"apply -f {file('a')} --yes")
    assert "'NO' is sent as text" in falconq(f"apply -f {file('a')} -f {file('b')} --yes").stderr
    assert names() == ["a", "b"]
    assert client.schedule("split", "a").message == {"delete": False, "country": "NO"}
    assert client.apply([file("a"), file("b")]) == []
    falconq(f"apply -f {file('c')} -f {file('b', '')} --yes")
    assert names() == ["b", "c"]
    falconq(f"apply -f {file('c')} --yes")
    assert names() == ["b", "c"]


def test_a_publish_names_each_value_that_another_replaces(falconq):
    assert "header 'a' is given more than once" in falconq("publish replaced 0 -H a=1 -H a=2", code=2).stderr
    entries = '{"message": 1, "message": 2}\n[{"message": 3, "headers": {"b": "1", "b": "2"}}]\n'
    warnings = falconq("publish replaced --batch -H a=1", stdin=entries).stderr.splitlines()
    assert [each.split(",")[-2].removeprefix("falconq: ") for each in warnings] == [
        " which replaces --header",
        "stdin:1 has 'message' more than once",
        " entry 1 has 'b' more than once",
    ]
    assert falconq("replay replaced").stdout.split() == ["2", "3"]


def test_the_only_consumer_of_a_topic_needs_no_name(falconq, client):
    first, second = (client.publish("sole", number).id for number in (1, 2))
    assert "topic sole has no consumer" in falconq("job list sole", code=65).stderr
    falconq("ack sole --reject why", stdin=falconq("pull sole c").stdout)
    assert first in falconq("job list sole --status dead").stdout
    assert re.search(r"\nc +dead +1\b", falconq(f"job show sole {first}").stdout)
    assert re.search(r"\nc +dead +1\b", falconq(f"job show sole c {first}").stdout)
    falconq(f"ack sole {json.loads(falconq('pull sole c').stdout)['lease']['id']} --release")
    assert falconq(f"job cancel sole {second}").stderr == "using consumer c, the only one of topic sole\n"
    assert "Retry 1 dead job of consumer sole/c?" in falconq("job retry sole --status dead", stdin="y\n").stderr
    assert (client.job("sole", first).status, client.job("sole", second).status) == ("waiting", "cancelled")
    for verb in ("show", "keys", "workers", "pause", "resume"):
        assert "using consumer c" in falconq(f"consumer {verb} sole").stderr
    assert "moved consumer sole/c" in falconq("consumer seek sole latest").stdout
    assert "Delete consumer sole/c, which" in falconq("consumer delete sole", stdin="n\n", code=1).stderr
    assert "with --yes, name the consumer" in falconq("consumer delete sole --yes", code=2).stderr
    for verb in ("cancel", "give-up"):
        assert "with --yes, name the consumer" in falconq(f"job {verb} sole --status waiting --yes", code=2).stderr
    assert "consumer sole/c" in falconq("consumer set sole rate=5/s leaseMs=2m").stdout
    assert client.consumer("sole", "c").lease_ms == 120_000
    falconq("consumer set sole 1.0")
    for line in ("consumer delete sole", f"job cancel sole {first}", "consumer seek sole latest"):
        assert "name one of 1.0, c" in falconq(line, code=2).stderr
    assert falconq(f"job cancel sole 1.0 {first}").stdout.startswith("cancelled 1 job")


def test_taking_messages_without_a_name_creates_the_default_consumer_and_keeps_to_it(falconq, client):
    assert "there is no topic" in falconq("consume nameless").stderr
    client.publish_batch("nameless", [1, 2, 3])
    assert falconq("consume nameless --max 1").stdout == "1\n"
    client.put_consumer("nameless", "audit")
    falconq("ack nameless", stdin=falconq("pull nameless").stdout)
    assert "name one of audit, default" in falconq("consumer pause nameless", code=2).stderr
    assert {each.consumer: each.lag_count for each in client.consumers("nameless")} == {"audit": 3, "default": 1}


def test_a_command_sets_the_only_consumer_without_its_name(falconq):
    falconq("topic set paced workQueue=true")
    assert "created consumer paced/default" in falconq("consumer set paced rate=1/min").stdout


def test_a_new_queue_can_be_paused_before_its_first_worker(falconq):
    falconq("publish held 1")
    assert falconq("consumer pause held").stdout == "paused consumer held/default\n"
    falconq("pull held", code=1)
    falconq("consumer resume held")
    assert falconq("consume held").stdout == "1\n"


def test_a_command_without_a_name_does_not_take_an_applications_jobs(falconq, client):
    client.publish("billed", 1)
    client.put_consumer("billed", "billing")
    assert "name the CONSUMER, such as billing" in falconq("consume billed", code=2).stderr
    assert [(each.consumer, each.lag_count) for each in client.consumers("billed")] == [("billing", 1)]


def test_a_work_queue_is_shown_with_its_fill_and_a_topic_with_the_dead_letters_that_it_has_lost(falconq, client):
    falconq("topic set filled")
    changes = falconq("topic set filled workQueue=true keepOutcomeMs=1h 'retention={\"messages\": 3}'").stderr
    assert "workQueue: false -> true" in changes
    assert "keepOutcomeMs: 0 -> 3600000" in changes
    client.publish_batch("filled", [1, 2])
    assert client.topic("filled").fill == pytest.approx(2 / 3, abs=0.01)
    assert re.search(r"\nfill +66%", falconq("topic show filled").stdout)
    assert re.search(r"\nfilled .* 66% +yes", falconq("topic list").stdout)
    wait_for("the sample", lambda: re.search(r"\nfilled .* 66%", falconq("top --once").stdout))

    client.put_topic("losing")
    client.put_topic("losing.dead", {"retention": {"messages": 1}, "overflow": "drop-oldest"})
    client.publish_batch("losing", [1, 2])
    for message in client.pull("losing", count=2):
        message.reject()
    wait_for("the loss", lambda: client.topic("losing").lost_dead_letter_count == 1)
    assert re.search(r"\nlost dead letters +1\n", falconq("topic show losing").stdout)
    assert "lost dead letters" in falconq("topic list").stdout


@pytest.mark.slow
def test_a_consumer_whose_forward_waits_for_room_is_shown_with_the_limit(falconq, client):
    client.publish_batch("crowded", [0] * 10)
    client.put_topic("crowded", {"retention": {"messages": 1}, "overflow": "reject"})
    client.publish("feeding", 1)
    worker = client.worker("feeding", stop_s=0)
    worker.handler(lambda job: job.forward("crowded", [1]))
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            status = "waiting for room (retention at crowded)"
            wait_for("the status", lambda: status in falconq("consumer list feeding").stdout)
            consumer = falconq("consumer show feeding").stdout
            assert status in consumer
            assert "holds 10 messages" in consumer
            shown = falconq("top --once").stdout
        finally:
            worker.stop()
        running.result()
    assert status in shown
    assert re.search(r"\ncrowded .* 1000% .*full", shown)


def test_lists_without_a_topic_cover_the_cluster_and_an_only_schedule_needs_no_name(falconq):
    for topic in ("listed-a", "listed-b"):
        falconq(f"topic set {topic}")
        falconq(f"consumer set {topic} c")
        falconq(f"schedule set {topic} s hello --cron @yearly")
    for kind, name in (("consumer", "c"), ("schedule", "s")):
        assert re.search(rf"\nlisted-a +{name} .*\nlisted-b +{name} ", falconq(f"{kind} list").stdout)
        assert {"listed-a", "listed-b"} <= {each["topic"] for each in json.loads(falconq(f"{kind} list --json").stdout)}
    for verb in ("show", "run", "pause", "resume"):
        assert "using schedule s" in falconq(f"schedule {verb} listed-a").stderr
    assert "with --yes, name the schedule" in falconq("schedule delete listed-a --yes", code=2).stderr
    assert falconq("schedule delete listed-a", stdin="y\n").stdout.endswith("deleted schedule listed-a/s\n")
    assert "using shard shard-0" in falconq("shard families").stderr
