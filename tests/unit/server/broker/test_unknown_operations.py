"""Operations of a later version: the leader appends none, their client is told, and nothing behind them waits."""

from typing import get_args

import msgspec
import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.proposals import proposer
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.base import Refused, Unsupported
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, Header, appendable, encode_command
from falconq_cluster.server.machine.commands.deliver import SettleCrashes
from falconq_cluster.server.machine.commands.topics import Purge, Purged
from falconq_cluster.server.machine.stored_settings import Retry
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION as OLD
from falconq_cluster.server.raft.frames import Forward
from tests.unit.server.broker.loopback import Ask, Loopback, append, commands_of, settled, stored

LATER_TAG = 99


def later_of(command: Command, *, topic: str) -> bytes:
    """The command as a later version has it: what is appended to this topic is an operation of its own there."""
    whole = encode_command(Command(command.origin, command.epoch, command.sequence, []))
    operations = []
    for operation in command.operations:
        encoded = bytearray(msgspec.msgpack.encode(operation))
        if isinstance(operation, Append) and operation.topic == topic:
            encoded[1] = LATER_TAG
        operations.append(msgspec.Raw(bytes(encoded)))
    return whole[:-1] + msgspec.msgpack.encode(operations)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Loopback:
    """Of two members, of which n2 has operations that n1 does not know."""
    monkeypatch.setattr(proposer, "encode_command", lambda command: later_of(command, topic="later"))
    return settled("n1", "n2", leader="n1")


def code_of(ask: Ask) -> str:
    result = ask.outcome.result
    assert isinstance(result, Refused)
    return result.code


def test_an_operation_that_the_leader_does_not_know_is_refused_and_those_beside_and_behind_it_are_applied(
    cluster: Loopback,
) -> None:
    origin = cluster["n2"]
    asks = [origin.submit(append(f'"{n}"', topic=topic)) for n, topic in enumerate(["t", "later", "t"])]
    cluster.settle()
    assert code_of(asks[1]) == "operation_unknown"
    behind = origin.submit(append('"3"'))
    cluster.settle()
    assert not isinstance(behind.outcome.result, Refused)
    for node in (cluster["n1"], origin):
        assert stored(node) == ['"0"', '"2"', '"3"']
        assert node.machine.digest == cluster["n1"].machine.digest
        assert "later" not in node.machine.state.topics


def test_an_operation_of_a_later_version_waits_until_the_cluster_has_that_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = settled("n1", "n2", leader="n1", version=OLD)
    monkeypatch.setattr(Purge, "since", OLD + 1)
    with pytest.raises(
        FalconQError, match=f"at version {OLD}, but this request needs version {OLD + 1}; it is waiting for n1"
    ) as caught:
        cluster["n2"].submit(Purge(0, "t"))
    assert caught.value.code.code == "operation_unknown"
    cluster.raise_version(OLD + 2)  # It rises by one at a time.
    with pytest.raises(FalconQError):
        cluster["n2"].submit(Purge(0, "t"))
    cluster.raise_version(OLD + 1)
    cluster["n2"].submit(append('"0"'))
    purge = cluster["n2"].submit(Purge(0, "t"))
    cluster.settle()
    assert isinstance(purge.outcome.result, Purged)


@pytest.mark.parametrize("later", [{"acks_lost_results": True}, {"pause_backoff": Retry()}])
def test_a_later_field_keeps_its_default_until_the_cluster_has_its_version(later: dict[str, object]) -> None:
    cluster = settled("n1", "n2", leader="n1", version=15)
    cluster["n2"].submit(SettleCrashes(0, "t", "c", [], [], {}))
    with pytest.raises(FalconQError, match="needs version 16"):
        cluster["n2"].submit(SettleCrashes(0, "t", "c", [], [], {}, **later))
    cluster.raise_version(16)
    cluster.settle()
    cluster["n2"].submit(SettleCrashes(0, "t", "c", [], [], {}, **later))


def test_later_fields_come_last_and_their_defaults_are_empty() -> None:
    for kind in get_args(AnyOperation):
        later = msgspec.structs.fields(kind)[len(kind.__struct_fields__) - len(kind.later_fields) :]
        assert [each.name for each in later] == list(kind.later_fields), kind
        assert not any(each.required or each.default for each in later), kind


def test_all_that_is_in_the_log_is_readable_for_the_leader(cluster: Loopback) -> None:
    for name in ("n1", "n2"):
        cluster[name].submit(append('"a"', topic="later"))
    cluster.settle()
    own, other = (cluster[name].engine.proposer.outstanding_count for name in ("n1", "n2"))
    assert (own, other) == (0, 0)
    commands = commands_of(cluster, "n1") + commands_of(cluster, "n2")
    found = [operation for command in commands for operation in command.operations]
    assert found.count(Unsupported()) == 2


@pytest.mark.parametrize("damage", ["header", "operations"])
def test_a_command_that_can_not_be_read_at_all_is_refused_as_a_whole(
    monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    cluster = settled("n1", "n2", leader="n1")
    with monkeypatch.context() as patched:
        patched.setattr(proposer, "encode_command", lambda command: _damaged(encode_command(command), damage))
        asks = [cluster["n2"].submit(append('"a"', topic=topic)) for topic in "tu"]
        cluster.settle()
    assert [code_of(ask) for ask in asks] == ["operation_unknown"] * 2
    behind = cluster["n2"].submit(append('"b"'))
    cluster.settle()
    assert not isinstance(behind.outcome.result, Refused)


def _damaged(command: bytes, where: str) -> bytes:
    return b"\x07" + command[1:] if where == "header" else command[:21] + b"\xc1" + command[22:]


def test_what_is_known_is_appended_as_it_came() -> None:
    command = encode_command(Command("n2", 5, 6, [Tick(), append('"a"')]))
    assert appendable(command, Header("n2", 5, 6)) is command


def test_a_command_of_another_origin_is_not_taken_for_one_that_is_not_known() -> None:
    cluster = settled("n1", "n2", leader="n1")
    epoch = cluster["n2"].engine.proposer.epoch
    before = len(cluster.committed)
    foreign = encode_command(Command("n1", epoch, 1, [Tick()]))
    cluster["n1"].engine.broker_frame("n2", Forward(epoch, 1, foreign))
    cluster.settle()
    assert len(cluster.committed) == before
