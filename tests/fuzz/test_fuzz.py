"""Three nodes bear whatever the OpenAPI document allows and forbids, also while the leader dies."""

import json
from datetime import UTC, datetime

from falconq_cluster.server.raft.snapshots.backup import MAGIC, End, Head, Pairs, _framed
from tests.fuzz.fuzzer import differences, held_by, lasting, messages_of
from tests.fuzz.long_values import costly_requests
from tests.fuzz.passes import run_pass

NOW = datetime(2027, 1, 2, 12, tzinfo=UTC)
SEED = 4
VALID, INVALID = 4, 2
"""Requests of each operation and round; `.ci/run fuzz` makes more."""


async def test_requests_made_from_the_document_are_answered_as_it_says_and_alike_on_all_nodes() -> None:
    findings, kill_count = await run_pass(seed=SEED, valid=VALID, invalid=INVALID)
    print(
        f"\n{findings.request_count} requests, {findings.compared_count} reads compared, "
        f"{findings.unanswered_count} to a node that was down"
    )
    assert not findings.mistakes, "\n".join(f"{what}\n    {request}" for what, request in findings.mistakes.items())
    assert kill_count > 0
    assert findings.compared_count > 50
    silent = findings.never_succeeded()
    assert not silent, f"no request succeeded of {silent}: tests/fuzz/pools.py has no values for them"


def test_no_long_value_costs_far_more_cpu_time_than_a_valid_request_of_its_size():
    costly, count = costly_requests()
    assert not costly, "\n".join(costly)
    assert count > 3000


def test_a_lease_that_ends_between_two_reads_is_no_difference_but_a_missing_message_is():
    def page(leased: int, returned: int) -> dict:
        return lasting({"consumers": [{"consumer": "audit", "inFlight": leased, "returned": returned}]}, NOW)

    assert not list(differences(page(5, 1), page(2, 4)))
    assert list(differences(page(5, 1), page(2, 3))) == ["/consumers/0/inFlight+returned: 6 or 5"]
    assert lasting({"inFlight": 1, "visible": 0}, NOW) == lasting({"inFlight": 0, "visible": 1}, NOW)


def test_a_pause_that_ends_between_two_reads_is_no_difference_but_a_missing_pause_is():
    def consumer(until: str | None) -> dict:
        return lasting({"paused": False, "pause": until and {"until": until}}, NOW)

    assert consumer("2027-01-02T11:59:59.990Z") == consumer(None)
    assert consumer("2027-01-02T12:00:05.000Z") != consumer(None)


def test_messages_of_a_stream_are_known_by_their_id_whoever_holds_their_lease():
    def event(lease: str) -> str:
        data = {"id": "5.0", "message": 1, "lease": {"id": lease}, "deliveryCount": len(lease)}
        return f"id: 1\nevent: message\ndata: {json.dumps(data)}\n\n"

    streams = [f"retry: 1000\n\n{event(lease)}: heartbeat\n\nid: 2\neve".encode() for lease in ("a", "bc")]
    assert [messages_of(stream) for stream in streams] == [{"5.0": {"id": "5.0", "message": 1}}] * 2


def test_what_unicode_alone_calls_a_line_break_ends_no_line_of_a_stream():
    """Seed 1 of the long pass ended in the middle of a string."""
    data = {"id": "5.0", "message": "a\x85b\u2028c\u2029d"}
    stream = f"id: 1\nevent: message\ndata: {json.dumps(data, ensure_ascii=False)}\n\n".encode()
    assert messages_of(stream) == {"5.0": data}


def test_backups_of_two_nodes_are_alike_but_for_who_wrote_them():
    def backup(node: str, value: bytes) -> bytes:
        frames: list[Head | Pairs | End] = [Head("c", node, 7, 1, 9), Pairs([(b"k", value)]), End(1, node.encode())]
        return MAGIC + b"".join(_framed(frame) for frame in frames)

    assert held_by(backup("n1", b"1")) == held_by(backup("another", b"1"))
    assert held_by(backup("n1", b"1")) != held_by(backup("n1", b"2"))
