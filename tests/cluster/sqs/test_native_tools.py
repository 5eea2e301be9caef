"""SQS queues as the native API and the commands show them, with tokens, and relayed between two shards."""

import json
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.calls.dead_letters import redrive_one
from falconq_cluster.client.errors import MessageNotFound
from falconq_cluster.server.broker.dead_letters import SKIPPED_MAX
from tests.cluster.support.shards import started_shards
from tests.cluster.support.sqs import Queue, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "an-admin-token-only-for-these-tests"
QUEUES_FILE = Path(__file__).parents[2] / "inputs" / "queues.yaml"


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    started = started_shards(tmp_path_factory.mktemp("shards"), 1, 1, has_sqs=True, admin_token=ADMIN)
    yield started
    logs = started.logs()
    started.close()
    assert "request_failed" not in logs


@pytest.fixture(scope="module")
def admin(shards):
    with Client(shards.node().url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as client:
        yield client


@pytest.fixture(scope="module")
def sqs(shards, admin):
    keys = admin.create_token("owner", ["admin"]).keys
    return sqs_client(sqs_url(shards.node()), keys=(keys.access_key_id, keys.secret_access_key))


@pytest.fixture
def falconq(shards):
    def run(line, *, code=0, stdin=None, token=ADMIN):
        variables = {"FALCONQ_URL": shards.node().url, "FALCONQ_TOKEN": token}
        done = CliRunner().invoke(app, shlex.split(line), input=stdin, env=variables, catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done

    return run


def with_dead_letter_queue(sqs, name, **attributes):
    parked = Queue(sqs, f"{name}-dlq")
    return Queue(sqs, name, RedrivePolicy=parked.as_target(), **attributes), parked


def kill(queue, *bodies):
    """Sends messages and receives them until they have moved to the dead-letter queue."""
    for start in range(0, len(bodies), 10):
        entries = [{"Id": str(number), "MessageBody": body} for number, body in enumerate(bodies[start : start + 10])]
        queue.send_message_batch(Entries=entries)
    wait_for("the queue is empty", lambda: not queue.receive(VisibilityTimeout=0) and queue.counts() == (0, 0, 0))


def listed(falconq, topic, **options):
    return [json.loads(line)["message"] for line in falconq(f"dlq list {topic} --json", **options).stdout.splitlines()]


def test_a_queue_shows_its_attributes_and_its_dead_letters_are_counted_listed_and_redriven(falconq, sqs, admin):
    admin.place_family("images", "shard-1")
    queue, parked = with_dead_letter_queue(sqs, "images", VisibilityTimeout=120)
    kill(queue, "broken")
    shown = [line.split(None, 1) for line in falconq("topic show images").stdout.splitlines()]
    assert ["VisibilityTimeout", "120"] in shown
    assert ["dead-letter", "queue", "images-dlq,", "after", "1", "receive"] in [" ".join(row).split() for row in shown]
    rows = {line.split()[0]: " ".join(line.split()) for line in falconq("topic list").stdout.splitlines()}
    assert rows["images"].endswith(" 1 standard drop-oldest")
    assert rows["images-dlq"].endswith(" standard, dead letters drop-oldest")
    assert "they follow its VisibilityTimeout" in falconq("topic set images leaseMs=5m").stderr

    letter = json.loads(falconq("dlq show images --json").stdout)
    assert (letter["message"], letter["storedIn"], letter["origin"]["topic"]) == ("broken", "images-dlq", "images")
    assert falconq("dlq redrive images --rate 1000").stdout == "redriving 1 message to topic images\n"
    assert queue.bodies(WaitTimeSeconds=20) == ["broken"]
    assert (parked.counts(), admin.topic("images").dead_letter_count) == ((0, 0, 0), 0)


def test_the_settings_of_a_queue_as_an_older_client_reads_them_can_be_sent_back(sqs, admin):
    topic = admin.topic(Queue(sqs).name)
    assert admin.put_topic(topic.name, topic.settings | {"sqsQueue": topic.sqs_queue}).sqs_queue == topic.sqs_queue


def test_the_job_commands_list_retry_and_delete_a_queues_own_dead_letters(falconq, sqs):
    queue, parked = with_dead_letter_queue(sqs, "scans")
    other = Queue(sqs, "faxes", RedrivePolicy=parked.as_target())
    kill(queue, "a", "b", "c")
    kill(other, "foreign")
    jobs = map(json.loads, falconq("job list scans --status dead --json").stdout.splitlines())
    ids = {job["message"]: job["id"] for job in jobs}
    assert sorted(ids) == ["a", "b", "c"]
    assert falconq(f"job delete scans {ids['a']} --yes").stdout == "deleted 1 dead job\n"
    assert falconq("job retry scans --status dead --rate 100 --yes").stdout == "retried 2 jobs\n"
    assert queue.counts() == (2, 0, 0)
    kill(queue)
    assert sorted(parked.bodies(10, VisibilityTimeout=1)) == ["b", "c", "foreign"]
    assert falconq("job delete scans sqs --status dead --yes").stdout == "deleted 2 dead jobs\n"
    assert parked.bodies(10, WaitTimeSeconds=20) == ["foreign"]
    wait_for("the received ones end with their visibility timeout", lambda: parked.counts() == (0, 1, 0))
    assert falconq("job list scans --status dead --json").stdout == ""


def test_deleted_messages_are_not_dead_letters_although_an_earlier_one_keeps_them_stored(falconq, sqs, admin):
    queue, parked = with_dead_letter_queue(sqs, "straggling")
    kill(queue, "hidden")
    assert parked.bodies(VisibilityTimeout=600) == ["hidden"]
    admin.publish_batch(parked.name, list(range(2 * SKIPPED_MAX)))
    while jobs := admin.pull(parked.name, "sqs", count=100):
        admin.settle(parked.name, "sqs", ack=[job.lease.id for job in jobs])
    kill(queue, "visible")
    assert admin.topic(queue.name).dead_letter_count == 2
    assert [each.message for each in admin.dead_letters(queue.name).dead_letters] == ["hidden", "visible"]
    assert listed(falconq, f"{queue.name} --max 1") == ["hidden"]


def test_pagination_covers_the_dead_letter_topic_and_then_the_queue(falconq, sqs, admin):
    queue, _ = with_dead_letter_queue(sqs, "both")
    admin.put_consumer("both", "audit")
    kill(queue, "a", "b", "c")
    for job in admin.pull("both", "audit", count=2):
        job.reject("no")
    expected = [("a", "both.dead"), ("b", "both.dead"), *((body, "both-dlq") for body in "abc")]
    for count in (1, 2, 3, 100):
        page = admin.dead_letters("both", count=count)
        found = list(page.dead_letters)
        while page.following is not None:
            page = admin.dead_letters("both", count=count, after=page.following)
            found += page.dead_letters
        assert [(each.message, each.stored_in) for each in found] == expected
    assert admin.topic("both").dead_letter_count == 5
    assert admin.redrive("both", count=3).count == 3
    wait_for("the oldest three have left", lambda: listed(falconq, "both") == ["b", "c"])


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_redrive_takes_one_message_by_its_id_or_a_limited_number(falconq, sqs, admin, suffix):
    options = {"fifo": True, "ContentBasedDeduplication": "true"} if suffix else {}
    admin.place_family("partial-dlq", "shard-1")
    parked = Queue(sqs, f"partial-dlq{suffix}", **options)
    queue = Queue(sqs, f"partial{suffix}", RedrivePolicy=parked.as_target(), **options)
    for body in "abcde":
        queue.send(body, body if suffix else None)
        kill(queue)
    letters = {each.message: each for each in admin.dead_letters(queue.name).dead_letters}
    assert parked.bodies(1, VisibilityTimeout=600) == ["a"]
    assert "a client has received it" in falconq(f"dlq redrive {queue.name} {letters['a'].id}", code=65).stderr

    assert falconq(f"dlq redrive {queue.name} {letters['d'].origin.id}").stdout.endswith(f" to topic {queue.name}\n")
    assert (queue.bodies(), parked.counts(), listed(falconq, queue.name)) == (["d"], (3, 1, 0), list("abce"))
    with pytest.raises(MessageNotFound):
        admin.ask(redrive_one(queue.name, letters["d"].id))
    assert falconq(f"dlq redrive {queue.name} --max 2").stdout == f"redriving 2 messages to topic {queue.name}\n"
    wait_for("two more have left", lambda: listed(falconq, queue.name) == ["a", "e"])
    assert (queue.bodies(), parked.bodies()) == (["b", "c"], ["e"])


def test_a_token_reaches_a_shared_dead_letter_queue_only_with_its_roles(falconq, sqs, admin):
    mine, parked = with_dead_letter_queue(sqs, "mine")
    theirs = Queue(sqs, "theirs", RedrivePolicy=parked.as_target())
    kill(mine, "of mine")
    kill(theirs, "of theirs")
    admin.publish(parked.name, "forged", headers={"falconq-dead-topic": "mine", "sqs:id": "1"})
    narrow = admin.create_token("narrow", ["consume:mine", "manage:mine"]).token
    wide = admin.create_token("wide", ["consume:mine*", "manage:mine*", "publish:mine*"]).token
    assert listed(falconq, "mine", token=narrow) == ["of mine"]
    assert listed(falconq, "mine", token=wide) == ["of mine", "of theirs", "forged"]
    own, _, forged = (each.id for each in admin.dead_letters("mine").dead_letters)
    for line in ("dlq redrive mine", f"dlq redrive mine {own}"):
        assert "mine-dlq" in falconq(line, token=narrow, code=65).stderr
        refusal = falconq(line, token=wide, code=65).stderr
        assert "lacks the role 'publish' for another topic" in refusal
        assert "theirs" not in refusal
    assert "did not come from a queue" in falconq(f"dlq redrive mine {forged}", code=65).stderr
    assert "theirs" not in falconq("topic show mine-dlq", token=wide).stdout
    assert parked.counts() == (3, 0, 0)
    file = "queues: {mine: {RedrivePolicy: {deadLetterTargetArn: mine2, maxReceiveCount: 1}}, mine2: {}}"
    falconq("apply -f - --yes", stdin="queues: {mine2: {}}")
    spy = admin.create_token("spy", ["manage:mine*", "consume:mine2"]).token
    assert "consume" in falconq("apply -f - --yes", stdin=file, token=spy, code=65).stderr


def test_a_redrive_says_when_a_message_without_a_source_stops_it(falconq, sqs):
    queue, parked = with_dead_letter_queue(sqs, "stuck")
    parked.send("sent directly")
    kill(queue, "dead")
    assert "did not come from a queue" in falconq("dlq redrive stuck", code=65).stderr
    assert "the last redrive of the dead-letter queue stuck-dlq stopped" in falconq("dlq list stuck").stderr


def test_a_slow_redrive_is_replaced_and_stopped(falconq, sqs):
    queue, parked = with_dead_letter_queue(sqs, "slow")
    kill(queue, *map(str, range(60)))
    for options in ("--rate 1", "--rate 1", "--max 0"):
        falconq(f"dlq redrive slow {options}")
    tasks = sqs.list_message_move_tasks(SourceArn=parked.arn, MaxResults=10)["Results"]
    assert [task["Status"] for task in tasks] == ["CANCELLED", "CANCELLED"]
    assert queue.counts()[0] + parked.counts()[0] == 60


def test_apply_declares_queues_that_sqs_clients_can_use(falconq, sqs, admin):
    admin.place_family("uploads-dlq", "shard-1")
    assert "+ queue uploads-dlq\n" in falconq(f"apply -f {QUEUES_FILE} --dry-run", code=1).stdout
    falconq(f"apply -f {QUEUES_FILE} --yes")
    assert falconq(f"apply -f {QUEUES_FILE} --dry-run").stdout == "no changes\n"
    uploads = Queue(sqs, "uploads", VisibilityTimeout=120, MessageRetentionPeriod=86400, MaximumMessageSize=262144)
    assert json.loads(uploads.attributes()["RedrivePolicy"]) == json.loads(Queue(sqs, "uploads-dlq").as_target(3))
    assert uploads.list_queue_tags()["Tags"] == {"team": "media", "cost-centre": "010"}
    assert admin.topic("uploads").settings["retention"] == {"ms": 86_400_000, "acked": True}
    Queue(sqs, "payments.fifo", fifo=True, ContentBasedDeduplication="true").send("pay", "group")
    sqs.send_message(QueueUrl="-odd", MessageBody="hello")

    admin.put_topic("uploads", {"retention": {"ms": 10**9, "acked": True}})
    assert "MessageRetentionPeriod: 1000000 -> 86400" in falconq(f"apply -f {QUEUES_FILE} --yes").stdout
    falconq(f"apply -f {QUEUES_FILE} --dry-run")
    changed = "queues: {uploads: {RedrivePolicy: null, VisibilityTimeout: 5, tags: {team: video}}}"
    assert "VisibilityTimeout: 120 -> 5" in falconq("apply -f - --yes", stdin=changed).stdout
    falconq("apply -f - --dry-run", stdin=changed)
    assert "RedrivePolicy" not in uploads.attributes()
    assert uploads.list_queue_tags()["Tags"] == {"team": "video", "cost-centre": "010"}


def test_apply_warns_when_an_existing_topic_will_not_match_the_declaration(falconq):
    assert (
        "does not make an SQS queue" in falconq("apply -f - --yes", stdin="topics: {old: {consumers: {sqs: }}}").stderr
    )
    file = "queues: {old: {MessageRetentionPeriod: 1h}}"
    falconq("apply -f - --yes", stdin=file)
    assert "keeps the longer retention" in falconq("apply -f - --dry-run", stdin=file).stderr
