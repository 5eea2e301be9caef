"""A change that would remove or hide jobs says how many, and a person on a terminal is asked first."""

import os
import pty
import shlex
import subprocess
import sys
import time
from datetime import UTC, datetime

import pytest

from falconq_cluster.cli.shell.dry_runs import dry_run
from falconq_cluster.client import Client, NewMessage, ProblemError, Reject
from falconq_cluster.client.calls import consumers, topics
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as made:
        yield made


@pytest.fixture
def topic(client, request):
    """A topic with 100 messages, of which the consumer `c` has finished 30 and holds 5."""
    name = f"t{abs(hash(request.node.name))}"
    client.put_topic(name, {"partitions": 1, "leaseMs": "10m"})
    client.publish_batch(name, [{"message": number} for number in range(100)])
    client.consume(name, "c", count=30)
    client.pull(name, "c", count=5)
    return name


def falconq(node, line, answer=None):
    """Runs a command with a terminal on which `answer` is typed, or else as a script does."""
    terminal, theirs = pty.openpty()
    try:
        os.write(terminal, f"{answer}\n".encode())
        command = [sys.executable, "-m", "falconq_cluster", *shlex.split(line), "--url", node.url]
        stdin = subprocess.DEVNULL if answer is None else theirs
        options = {"capture_output": True, "text": True, "env": node_environment({}), "timeout": 60}
        return subprocess.run(command, stdin=stdin, check=False, **options)
    finally:
        os.close(theirs)
        os.close(terminal)


@pytest.mark.parametrize(
    ("settings", "removed", "unfinished"),
    [
        ({"leaseMs": "1m"}, 0, 0),
        ({"overflow": "drop-oldest"}, 0, 0),
        ({"workQueue": True}, 30, 0),
        ({"retention": {"messages": 100}}, 25, 0),
        ({"retention": {"messages": 10}}, 30, 0),
        ({"retention": {"messages": 10}, "overflow": "drop-oldest"}, 90, 70),
    ],
)
def test_a_dry_run_changes_nothing_and_foretells_the_settings_and_the_removal(
    client, topic, settings, removed, unfinished
):
    before = client.topic(topic)
    planned = dry_run(client, topics.put_topic(topic, settings))
    assert planned["wouldRemove"] == {"messages": removed, "unfinished": unfinished}
    assert client.topic(topic) == before
    assert client.put_topic(topic, settings).settings.items() <= planned.items()
    wait_for("they are removed", lambda: client.topic(topic).stored_count <= 100 - removed)


def test_a_dry_run_counts_only_the_messages_beyond_a_new_age_limit(client, topic):
    time.sleep(4)
    client.publish_batch(topic, [{"message": "new"}] * 7)
    for overflow, removal in (("reject", [30, 0]), ("drop-oldest", [100, 70])):
        planned = dry_run(client, topics.put_topic(topic, {"retention": "3s", "overflow": overflow}))
        assert list(planned["wouldRemove"].values()) == removal


def test_a_dry_run_creates_no_topic_and_is_marked_in_the_audit_log(node, client):
    assert dry_run(client, topics.put_topic("planned", {"deadLetterTopic": "planned-dead"}))["topic"] == "planned"
    assert not [each for each in client.topics(fresh=True) if each.name.startswith("planned")]
    wait_for("the line is written", lambda: '"topic":"planned","dry_run"' in node.log.read_text().replace(" ", ""))
    with pytest.raises(ProblemError, match="defaultPriority"):
        dry_run(client, topics.put_topic("planned", {"defaultPriority": "unknown"}))


def test_a_dry_run_of_a_seek_counts_the_unfinished_jobs_before_the_position(client, topic):
    time.sleep(0.01)
    between = datetime.now(UTC)
    time.sleep(0.01)
    client.publish_batch(topic, [{"message": "new"}] * 7)
    positions = ("earliest", {"offset": 50}, between, "latest")
    assert [dry_run(client, consumers.seek(topic, "c", to))["wouldSkip"] for to in positions] == [0, 20, 70, 77]
    assert client.consumer(topic, "c").in_flight == 5


@pytest.mark.parametrize(
    ("line", "question"),
    [
        ("consumer seek {} c latest", "would skip 70 unfinished jobs."),
        ("consumer delete {} c", "which has 70 unfinished jobs?"),
        ("topic set {} retention=1s overflow=drop-oldest", "up to 100 messages from topic {}; 70 of them"),
        ("topic purge {}", "Delete 100 messages"),
        ("topic delete {}", "with its 100 messages"),
    ],
)
def test_a_person_is_told_the_number_and_can_decline(node, client, topic, line, question):
    time.sleep(1)  # The messages must be older than the shortest age limit.
    declined = falconq(node, line.format(topic), "n")
    assert (declined.returncode, question.format(topic) in declined.stderr) == (1, True), declined.stderr
    assert (client.topic(topic).stored_count, client.consumer(topic, "c").lag_count) == (100, 65)
    assert falconq(node, line.format(topic), "y").returncode == 0


def test_a_script_and_a_harmless_seek_are_not_asked(node, client, topic):
    assert falconq(node, f"consumer seek {topic} c earliest", "n").returncode == 0
    assert falconq(node, f"consumer seek {topic} c latest").returncode == 0
    assert client.consumer(topic, "c").lag_count == 0


def test_the_dead_letter_topic_changes_only_while_it_has_no_dead_job_of_the_topic(client):
    for name in ("mails", "texts"):
        client.put_topic(name, {"deadLetterTopic": "failures"})
    client.publish("mails", 1)
    [job] = client.pull("mails", "c")
    client.settle("mails", "c", reject=[Reject(job.lease.id, "no such address")])
    for target in ("other", ""):
        with pytest.raises(ProblemError, match="would hide the dead jobs in 'failures', which holds 1"):
            client.put_topic("mails", {"deadLetterTopic": target})
    client.put_topic("mails", {"deadLetterTopic": "failures"})
    client.put_topic("texts", {"deadLetterTopic": "other"})
    client.redrive("mails")
    wait_for("the job has returned", lambda: not client.topic("mails").dead_letter_count)
    assert client.put_topic("mails", {"deadLetterTopic": "other"}).settings["deadLetterTopic"] == "other"


@pytest.mark.parametrize(("overflow", "removed"), [("drop-oldest", 301), ("drop-lowest", 1)])
def test_a_dry_run_of_a_size_limit_counts_messages_by_their_own_sizes(client, overflow, removed):
    client.put_topic(overflow, {"partitions": 1, "levels": ["low", "high"]})
    for _ in range(100):
        client.publish_batch(overflow, [NewMessage(1, priority="high")] * 3)
    for _ in range(12):
        client.publish(overflow, "x" * 100_000, priority="low")
    settings = {"retention": {"bytes": 1_150_000}, "overflow": overflow}
    planned = dry_run(client, topics.put_topic(overflow, settings))
    assert planned["wouldRemove"] == {"messages": removed, "unfinished": removed}
    client.put_topic(overflow, settings)
    wait_for("they are removed", lambda: client.topic(overflow).stored_count == 312 - removed)
