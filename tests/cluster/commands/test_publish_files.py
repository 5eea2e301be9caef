"""`falconq publish` stores nothing of a faulty file, and says where the fault is."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from tests.cluster.support.single import single_node

DEPTH_MAX = 80
BATCH_BYTES_MAX = 2_000_000


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with single_node(folder, json_depth_max=DEPTH_MAX, batch_bytes_max=BATCH_BYTES_MAX) as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url) as made:
        yield made


@pytest.fixture
def topic(request):
    return f"t{abs(hash(request.node.name))}"


@pytest.fixture
def publish(url, topic, tmp_path, monkeypatch):
    """Writes the lines to `jobs.jsonl`, and publishes that file."""
    monkeypatch.chdir(tmp_path)

    def run(lines, options="--batch", *, code=0):
        Path("jobs.jsonl").write_text("".join(f"{line}\n" for line in lines))
        words = ["publish", topic, "-f", "jobs.jsonl", "--url", url, *shlex.split(options)]
        done = CliRunner().invoke(app, words, catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done

    return run


def entry(message=2, **fields):
    return json.dumps({"message": message, **fields})


def nested(depth):
    return "[" * depth + "]" * depth


def stored_count(client, topic):
    return sum(each.stored_count + each.delayed_count for each in client.topics() if each.name == topic)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("partitionKey", [42]),
        ("partitionKey", ""),
        ("delayMs", "5 moons"),
        ("keepOutcomeMs", "500"),
        ("ttlMs", 0),
        ("priority", "urgent"),
        ("priority", 2),
        ("partitionID", 1),
        ("headers", {"attempt": 1}),
        ("dueAt", "tomorrow"),
        ("dueAt", "9999-01-01T00:00:00Z"),
        ("expiresAt", "2020-01-01T00:00:00Z"),
        ("expectedLastOffset", 0),
    ],
)
def test_a_faulty_value_publishes_nothing_and_is_named_with_its_line(publish, client, topic, field, value):
    error = publish([entry(1), entry(**{field: value}), entry(3)], code=65).stderr
    assert "jobs.jsonl:2" in error
    assert field in error
    assert "--" not in error
    assert stored_count(client, topic) == 0


def test_a_file_is_checked_against_the_settings_of_its_topic(publish, client, topic):
    client.put_topic(topic, {"levels": ["bulk", "urgent"], "partitions": 2})
    assert "jobs.jsonl:1, entry 2" in publish([f"[{entry(1)}, {entry(priority='high')}]"], code=65).stderr
    publish([entry(1), entry(priority="URGENT", partitionID=1)])
    assert stored_count(client, topic) == 2


def test_a_fault_after_several_batches_or_in_a_flag_publishes_nothing(publish, client, topic):
    assert "jobs.jsonl:2501" in publish([entry(1)] * 2500 + [entry(delayMs=10**15)], code=65).stderr
    assert "--key" in publish([entry(1, partitionKey="a"), entry(2)], "--batch --key ''", code=65).stderr
    assert stored_count(client, topic) == 0


@pytest.mark.parametrize("limit", ["depth", "size", "entry"])
def test_a_message_is_checked_against_the_limits_of_the_nodes(publish, client, topic, limit):
    refused, accepted = {
        "depth": (nested(DEPTH_MAX), nested(DEPTH_MAX - 1)),
        "size": (f'"{"x" * BATCH_BYTES_MAX}"', f'"{"x" * (BATCH_BYTES_MAX - 100)}"'),
        "entry": (f'"{"x" * 4_190_000}"', "2"),
    }[limit]
    assert "jobs.jsonl:3" in publish([1, accepted, refused], "", code=65).stderr
    assert stored_count(client, topic) == 0
    publish([1, accepted], "")
    assert stored_count(client, topic) == 2


def test_a_faulty_value_in_a_pipe_is_named_with_its_line_and_the_others_are_published(url, client, topic):
    command = [sys.executable, "-m", "falconq_cluster", "publish", topic, "--batch", "--url", url]
    lines = "\n".join([entry(1), entry(partitionKey=[42]), entry(3)])
    done = subprocess.run(command, input=lines, text=True, capture_output=True, check=False, timeout=60)
    assert (done.returncode, stored_count(client, topic)) == (65, 2)
    assert "stdin:2: field 'partitionKey'" in done.stderr
    keyed = subprocess.run(
        [*command, "--idempotency-key", "k"], input=lines, text=True, capture_output=True, check=False
    )
    assert (keyed.returncode, stored_count(client, topic)) == (2, 2)


def test_with_an_idempotency_key_a_second_run_stores_only_what_the_first_could_not(publish, client, topic):
    client.put_topic(topic, {"retention": {"messages": 1200}, "overflow": "reject"})
    publish(range(1500), "--idempotency-key import", code=69)
    assert stored_count(client, topic) == 1200
    client.put_topic(topic, {"retention": {}})
    publish(range(1500), "--idempotency-key import")
    pages = [client.peek(topic, offset=offset, count=1000).messages for offset in (0, 1000)]
    assert [each.message for page in pages for each in page] == list(range(1500))
