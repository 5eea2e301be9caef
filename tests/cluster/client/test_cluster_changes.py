"""Clients that keep running while an operator deletes, restores, restarts or replaces what they use."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.errors import TopicNotFound
from tests.cluster.support.processes import Node
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

ADMIN = "the-admin-token-of-this-test"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """All tests share one node, and each has its own topic."""
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as running:
        yield running


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as made:
        yield made


def restart(node: Node) -> None:
    """Ends every connection."""
    assert node.terminate() == 0
    node.start()
    with Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as waiting:
        waiting.topics(fresh=True)


@pytest.mark.parametrize(("shared", "deleted"), [(False, "consumer"), (True, "consumer"), (False, "topic")])
def test_a_stream_ends_if_its_topic_or_consumer_was_deleted_between_two_connections(
    node: Node, client: Client, deleted: str, *, shared: bool
) -> None:
    topic = f"gone-{deleted}-{shared}"
    client.publish(topic, "a")
    with closing(client.events(topic, "c", shared=shared)) as events:
        assert next(events).message == "a"
        restart(node)
        if deleted == "topic":
            client.delete_topic(topic)
        else:
            client.delete_consumer(topic, "c")
        assert list(events) == []
    if deleted == "topic":
        with pytest.raises(TopicNotFound):
            next(client.events(topic, "c"))
    else:
        assert list(client.consumers(topic)) == []


@pytest.mark.parametrize("shared", [False, True])
def test_a_stream_continues_after_an_older_backup_was_restored(
    node: Node, client: Client, tmp_path: Path, *, shared: bool
) -> None:
    topic, backup = f"restored-{shared}", tmp_path / "backup"
    client.publish(topic, "kept")
    with closing(client.events(topic, "c", shared=shared)) as events:
        assert next(events).message == "kept"
        backup.write_bytes(b"".join(client.backup()))
        client.publish(topic, "lost")
        assert next(events).message == "lost"
        assert node.terminate() == 0
        shutil.rmtree(node.data)
        done = CliRunner().invoke(app, ["node", "restore", str(backup), "--data-dir", str(node.data)])
        assert done.exit_code == 0, done.output
        node.start()
        client.publish(topic, "new")
        assert [next(events).message for _ in range(2)] == ["kept", "new"]


def test_a_call_that_is_not_retried_uses_no_connection_that_the_node_has_closed(node: Node, client: Client) -> None:
    client.publish("purged", "a")
    restart(node)
    client.purge_topic("purged")


def test_a_purge_removes_and_counts_delayed_messages_when_asked_to(client: Client) -> None:
    client.publish("scheduled", "now")
    client.publish("scheduled", "later", delay_ms=3_600_000)
    assert [client.purge_topic("scheduled", delayed=delayed) for delayed in (False, False, True, True)] == [1, 0, 1, 0]


def test_a_token_file_may_be_empty_or_missing_while_it_is_replaced(node: Node, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{ADMIN} the-one-before\n")
    with Client(node.url, token=file) as client:
        client.publish("renewed", "a")
        file.write_text("")
        client.publish("renewed", "b")
        file.unlink()
        assert client.publish("renewed", "c").offset == 2
