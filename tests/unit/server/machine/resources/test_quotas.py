"""Quotas of topics: what they hold is bounded on every node alike, and bytes stay those of version 1 without them."""

from falconq_cluster.server.machine.commands.access import CreateLimitedToken, CreateToken
from falconq_cluster.server.machine.commands.append import Appended, DedupeId, Duplicate
from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.codec import Command, Result, decode_command, encode_command
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import Purge, SetLimitedTopic, SetTopic, TopicSet
from falconq_cluster.server.machine.format.cluster_rows import TokenRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.stored_settings import (
    DROP_OLDEST,
    NO_QUOTAS,
    RETENTION_DEFAULT_MS,
    Quotas,
    TopicConfig,
    TopicSettings,
)
from tests.unit.server.machine.helpers import Node, append

NONCE = bytes(16)


def limited(node: Node, quotas: Quotas, given: TopicSettings | None = None) -> TopicSet:
    change = SetTopic(0, "t", 0, is_change=False, given=given or TopicSettings())
    result = node.result(SetLimitedTopic.of(change, quotas))
    assert isinstance(result, TopicSet)
    assert result.later.quotas == quotas
    return result


def lease(node: Node, consumer: str, count: int = 10) -> Result:
    return node.result(LeasePull(0, "t", consumer, count, 1 << 20, 30_000, 0, NONCE, 0))


def refused(result: Result) -> tuple[str, str, dict[str, int]]:
    assert isinstance(result, Refused)
    return result.code, result.detail, result.details


def test_a_topic_holds_no_more_bytes_than_its_quota():
    node = Node()
    node.result(SetTopic(0, "t", 0, is_change=False, given=TopicSettings(overflow=DROP_OLDEST)))
    limited(node, Quotas(stored_bytes=100))
    node.publish("x" * 60)
    code, text, details = refused(node.result(append("x" * 60)))
    assert (code, details["storedBytes"]) == ("quota_exceeded", 100)
    assert details["retryAfterMs"] == RETENTION_DEFAULT_MS, "until the oldest message is removed by its age"
    assert text.startswith("topic 't' has used up its quota storedBytes, which is 100: ")
    node.publish("x")
    node.result(Purge(0, "t"))
    node.publish("x" * 60)


def test_a_topic_remembers_no_more_keys_than_its_quota_and_repeats_are_known():
    node = Node()
    limited(node, Quotas(remembered_keys=2), TopicSettings(dedupe_window_ms=5_000))
    for key in ("a", "b"):
        assert isinstance(node.result(append(key, dedupe_id=DedupeId(key))), Appended)
    code, _, details = refused(node.result(append("c", dedupe_id=DedupeId("c"))))
    assert (code, details["rememberedKeys"]) == ("quota_exceeded", 2)
    assert isinstance(node.result(append("a", dedupe_id=DedupeId("a"))), Duplicate)
    node.publish("without a key")
    node.now_ms += details["retryAfterMs"]
    assert isinstance(node.result(append("c", dedupe_id=DedupeId("c"))), Appended)


def test_all_consumers_of_a_topic_together_have_no_more_in_flight_than_its_quota():
    node = Node()
    limited(node, Quotas(in_flight=3))
    node.publish("0", "1", "2", "3")
    first, second = lease(node, "a", 2), lease(node, "b")
    assert isinstance(first, Leased)
    assert isinstance(second, Leased)
    assert [sum(found.messages.count for found in each.ranges) for each in (first, second)] == [2, 1]
    code, _, details = refused(lease(node, "a"))
    assert (code, details) == ("quota_exceeded", {"inFlight": 3})
    node.result(Settle(0, "t", "b", [SettleItem(SettleKind.ACK, 0, 0, NONCE, 0)]))
    third = lease(node, "a")
    assert isinstance(third, Leased)
    assert sum(found.messages.count for found in third.ranges) == 1


def test_quotas_stay_until_they_are_changed_and_outlive_a_restart():
    node = Node()
    quotas = Quotas(publishes_per_second=5, stored_bytes=100)
    made = limited(node, quotas)
    assert limited(node, quotas).version == made.version
    other = node.result(SetTopic(0, "t", 0, is_change=True, given=TopicSettings(partitions=2)))
    assert isinstance(other, TopicSet)
    assert other.later.quotas == quotas
    node.reload()
    assert node.machine.state.topics["t"].quotas == quotas
    assert limited(node, NO_QUOTAS).version > other.version


def test_without_quotas_the_stored_bytes_are_those_of_version_1():
    with_quotas, plain = Node(), Node()
    with_quotas.result(SetLimitedTopic(0, "t", 0, is_change=False, given=TopicSettings(), quotas=NO_QUOTAS))
    plain.result(SetTopic(0, "t", 0, is_change=False, given=TopicSettings()))
    assert with_quotas.machine.digest == plain.machine.digest


def test_a_token_keeps_its_quotas():
    node = Node()
    token, quotas = CreateToken(0, "ci", bytes(32), ("publish",), 0), Quotas(requests=5)
    assert node.result(CreateLimitedToken.of(token, quotas)) == Done()
    node.reload()
    assert node.machine.state.tokens["ci"].quotas == quotas


QUOTAS = Quotas(1, 2, 3, 4, 5, 6)
LIMITED = Command(
    "n1",
    5,
    6,
    [
        SetLimitedTopic(1000, "t", 7, is_change=False, given=TopicSettings(), quotas=QUOTAS),
        CreateLimitedToken(1000, "ci", b"\xaa", ("publish:t",), 2000, quotas=QUOTAS),
    ],
)
LIMITED_COMMAND = (
    "010200050000000000000006000000000000006e3192970dcd03e8a17407c29dc0c0c0c0c0c0c0c0c0c0c0c0c096010203040506"
    "973ecd03e8a26369c401aa91a97075626c6973683a74cd07d096010203040506"
)
LIMITED_TOKEN = "0195c401aa91a97075626c6973683a74cd03e8cd07d096010203040506"
LIMITED_TOPIC = (
    "0199cd0102cd03e89d0192a36c6f77a46869676893a67374726963749090cd7530cd03e814a093cd03e8ce000493e0cd07d0940000"
    "00c2ab64726f702d6f6c64657374ce000493e0c3a86561726c6965737400c200a0940000000096010203040506"
)


def test_quotas_have_their_golden_bytes_and_are_read_back():
    assert encode_command(LIMITED).hex() == LIMITED_COMMAND
    assert decode_command(bytes.fromhex(LIMITED_COMMAND)) == LIMITED
    token, topic = (
        TokenRow(b"\xaa", ("publish:t",), 1000, 2000, QUOTAS),
        TopicRow(258, 1000, TopicConfig(), quotas=QUOTAS),
    )
    for row, golden in ((token, LIMITED_TOKEN), (topic, LIMITED_TOPIC)):
        assert encode_row(row).hex() == golden
        assert decode_row(bytes.fromhex(golden), type(row)) == row
