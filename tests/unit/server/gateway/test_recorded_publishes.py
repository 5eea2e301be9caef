"""Every form of publish stores and returns what release 0.1.0 did, so a retry that spans an upgrade is recognised.

`recorded_publishes.json` was recorded with the code of 0.1.0. For each case it holds the response, the stored
messages, and the deduplication keys with their digests. Never record it again with later code.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.gateway.declarations import COMPACT, NDJSON
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DedupeRow, DelayedRow
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION, OLDEST_SERVED_VERSION
from tests.publishing import LENIENT
from tests.unit.server.broker.loopback import settled
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.rig import make_gateway

RECORDED = Path(__file__).with_name("recorded_publishes.json")
KEY = {"Idempotency-Key": "k"}
TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
MINIMAL = {"Prefer": "return=minimal"}
EVENT = {"specversion": "1.0", "id": "1", "source": "/till", "type": "sale", "data": {"a": 1}}
ONE = {"message": {"n": 1}, "priority": "high", "partitionKey": "zoë"}
PLAIN = [{"message": 0}, ONE, {"message": "2", "priority": 0, "headers": {"a": "b"}}, {"message": 3}]
OPTIONS = [
    {"message": 0},
    {"message": 1, "ttlMs": 9000},
    {"message": 2, "priority": None, "headers": {}},
    {"message": 3, "delayMs": 9000},
    {"message": 4, "partitionID": 0, "headers": {"traceparent": "own"}},
    {"message": 5, "expiresAt": "2024-01-01T00:00:00Z"},
]
FAULTY = [{"message": 0}, {"message": 1, "priority": "none"}, {"mesage": 2}, {"message": 3, "partitionID": 9}, ONE]
RECORDS = pack_record(b"1") + pack_record(b'"2"', "key", b'{"a":"b"}')
BATCH, ATOMIC, FORWARD = "messages:batch", "messages:batch?atomic=true", "consumers/c/forward"


@dataclass
class Case:
    path: str
    body: Any
    headers: dict[str, str] = field(default_factory=dict)
    partitions: int = 1
    """0 leaves the topic to be created by the publish."""


def typed(content_type: str) -> dict[str, str]:
    return {"Content-Type": content_type}


CASES = {
    "single": Case("messages", ONE, partitions=3),
    "single, basic route": Case("/topic/t/publish", ONE | {"partitionID": 1}, KEY, partitions=3),
    "single, sink": Case("sink", ONE, KEY),
    "single, new topic": Case("messages", ONE, KEY, partitions=0),
    "single, headers": Case("messages", PLAIN[2], KEY | TRACE),
    "single, traced": Case("messages", ONE, TRACE),
    "single, delayed": Case("messages", OPTIONS[3], KEY),
    "single, delayed and traced": Case("messages", OPTIONS[3], KEY | TRACE),
    "single, ttl": Case("messages", OPTIONS[1]),
    "single, producer": Case("messages", ONE | {"producer": {"id": "p", "sequence": 1}}, TRACE),
    "single, expected offset": Case("messages", {"message": 1, "partitionID": 0, "expectedLastOffset": -1}, KEY),
    "single, unknown priority": Case("messages", FAULTY[1]),
    "single, raw text": Case("messages", b"hello", typed("text/plain") | KEY | {"FalconQ-Priority": "1"}),
    "single, raw bytes": Case("messages", b"\xff\x00", typed("image/png") | {"FalconQ-Ttl-Ms": "9000"}),
    "single, structured event": Case("messages", EVENT, typed("application/cloudevents+json") | TRACE),
    "single, binary event": Case("messages", {"a": 1}, {f"ce-{name}": str(EVENT[name]) for name in [*EVENT][:4]}),
    "batch": Case(BATCH, PLAIN, partitions=3),
    "batch, minimal": Case(BATCH, PLAIN, MINIMAL),
    "batch, lines": Case(BATCH, "\n".join(map(json.dumps, PLAIN)).encode(), typed(NDJSON) | KEY),
    "batch, keyed": Case(BATCH, PLAIN, KEY),
    "batch, traced": Case(BATCH, PLAIN, TRACE),
    "batch, keyed and traced": Case(BATCH, OPTIONS, KEY | TRACE),
    "batch, options": Case(BATCH, OPTIONS),
    "batch, keyed options": Case(BATCH, OPTIONS, KEY),
    "batch, producer": Case(BATCH, [{"message": n, "producer": {"id": "p", "sequence": n}} for n in (1, 2, 4)]),
    "batch, faulty": Case(BATCH, FAULTY, KEY),
    "batch, new topic": Case(BATCH, FAULTY, partitions=0),
    "batch, events": Case(BATCH, [EVENT, EVENT | {"id": "2"}, EVENT], typed("application/cloudevents-batch+json")),
    "batch, compact": Case(BATCH + "?priority=high", RECORDS, typed(COMPACT) | KEY),
    "batch, compact binary": Case(BATCH, RECORDS + pack_record(b"\0\xff"), typed(COMPACT) | MINIMAL),
    "batch, compact unknown priority": Case(BATCH + "?priority=none", RECORDS, typed(COMPACT)),
    "atomic": Case(ATOMIC, PLAIN, KEY, partitions=3),
    "atomic, minimal": Case(ATOMIC, PLAIN, MINIMAL),
    "atomic, options": Case(ATOMIC, OPTIONS, KEY | TRACE),
    "atomic, faulty": Case(ATOMIC, FAULTY[:2]),
    "atomic, events": Case(ATOMIC, [EVENT, EVENT | {"id": "2"}], typed("application/cloudevents-batch+json")),
    "atomic, compact": Case(ATOMIC, RECORDS, typed(COMPACT) | KEY),
    "forward": Case(FORWARD, {"topic": "out", "messages": OPTIONS}),
}
IN_FEWER_ENTRIES = {"batch, new topic"}
"""In 0.1.0, each valid message of this batch got its own log entry. They share one, so only ids and indexes differ."""
REORDERED = {"atomic, options", "forward"}
"""In 0.1.0, messages of these batches overtook one with a time to live. So their ids and offsets differ."""


class Node:
    """A gateway over the real broker of a follower."""

    def __init__(self, session: ClientSession, version: int) -> None:
        self.cluster = settled("n1", "n2", leader="n1", version=version)
        self.session = session
        self.url = ""
        self.leases: list[str] = []

    async def move(self) -> None:
        while True:
            self.cluster.turn()
            await asyncio.sleep(0)

    async def post(self, path: str, body: Any, headers: dict[str, str]) -> dict[str, Any]:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        url = self.url + (path if path.startswith("/") else f"/v1/topics/t/{path}")
        async with self.session.post(url, data=data, headers=typed("application/json") | headers) as response:
            names = ("Location", "Idempotency-Replayed", "Preference-Applied", "FalconQ-Index")
            shown = {name: response.headers[name] for name in names if name in response.headers}
            # The wording of errors may change; their codes and details may not.
            parsed = json.loads(await response.read() or "null", object_hook=comparable)
            return {"status": response.status, "headers": shown, "body": parsed}

    async def send(self, case: Case) -> dict[str, Any]:
        if case.path != FORWARD:
            # Like our clients, this sender reads the result of each message, as the first release demanded.
            preferences = ", ".join(each["Prefer"] for each in (LENIENT, case.headers) if "Prefer" in each)
            return await self.post(case.path, case.body, case.headers | {"Prefer": preferences})
        if not self.leases:
            await self.post("messages", ONE, {})
            pulled = await self.post("consumers/c/pull", {}, {})
            self.leases = [each["lease"]["id"] for each in pulled["body"]["deliveries"]]
        return await self.post(FORWARD, case.body | {"ack": self.leases}, case.headers)

    def stored(self) -> dict[str, Any]:
        node = self.cluster["n2"]
        views = node.engine.views()
        messages = [
            [each.id, each.partition, each.offset, each.level, repr(each.message), each.key, repr(each.headers)]
            for topic in views.topics()
            for each in views.peek(topic, partition=None, offset=0, count=100)
        ]

        def rows(prefix: bytes, kind: Any) -> list[tuple[bytes, Any]]:
            return [(key, decode_row(row, kind)) for key, row in node.store.scan(prefix, keys.prefix_end(prefix))]

        # Release 0.1.0 kept no copies of keys beyond their window.
        lasting = node.machine.state.lasting_keys
        copies = tuple(
            keys.dedupe_key(topic.number, each.number, "", is_producer=False)
            for topic in node.machine.state.topics.values()
            for each in lasting.generations(topic.number)
        )
        remembered = [(key, row) for key, row in rows(keys.DEDUPE, DedupeRow) if not key.startswith(copies)]
        return {
            "messages": messages,
            "delayed": [[key.hex(), repr(row.records)] for key, row in rows(keys.DELAYED, DelayedRow)],
            "digests": {repr(key): row.digest.hex() for key, row in remembered},
        }


def comparable(fields: dict[str, Any]) -> dict[str, Any]:
    """Leaves out the wording of errors, and the `level` of a result, which 0.1.0 did not show."""
    left_out = ("detail", "title", "error", "message") if "code" in fields else ("level",)
    return {name: value for name, value in fields.items() if name not in left_out}


def without_log_positions(observation: dict[str, Any]) -> str:
    text = json.dumps(observation, sort_keys=True)
    return re.sub(r'"\d+\.\d+"|"index": \d+|"FalconQ-Index": "\d+"', "", text)


def without_order(observation: dict[str, Any]) -> dict[str, Any]:
    stored = observation["stored"]
    responses = json.dumps([observation["response"], observation["retry"]], sort_keys=True)
    return {
        "responses": re.sub(r'"\d+\.\d+"|"offset": \d+', "", responses),
        "messages": sorted(repr([partition, *rest]) for _, partition, _, *rest in stored["messages"]),
        "delayed": [records for _, records in stored["delayed"]],
        "digests": stored["digests"],
    }


@asynccontextmanager
async def running(case: Case, version: int) -> AsyncIterator[Node]:
    async with ClientSession() as session, asyncio.timeout(60):
        node = Node(session, version)
        for _ in range(7):  # The recorded cluster had this many more entries.
            node.cluster.add_empty_entry()
        if case.partitions:
            given = TopicSettings(partitions=case.partitions)
            node.cluster["n1"].submit(SetTopic(0, "t", 0, is_change=False, given=given))
            node.cluster.settle()
        broker = Broker(node.cluster["n2"].engine, asyncio.get_running_loop())
        gateway = make_gateway(broker, SetStatus(), clock=node.cluster.clock)
        node.url = f"http://{await gateway.start(Address('127.0.0.1', 0))}"
        moving = asyncio.create_task(node.move())
        try:
            yield node
        finally:
            moving.cancel()
            await gateway.drain(0)


async def observed(case: Case, version: int, *, upgrade_to: int = 0) -> dict[str, Any]:
    """Sends the request and then its retry. Both ways write one entry in between, so the log indexes are equal."""
    async with running(case, version) as node:
        first = await node.send(case)
        stored = node.stored()
        node.cluster.raise_version(upgrade_to or version)
        return {"response": first, "stored": stored, "retry": await node.send(case)}


@pytest.fixture(scope="module")
def recorded() -> dict[str, Any]:
    return json.loads(RECORDED.read_text())


@pytest.mark.parametrize("name", CASES)
async def test_a_publish_and_its_retry_have_the_results_of_the_first_release(name: str, recorded: dict[str, Any]):
    case = CASES[name]
    compared: Any = without_log_positions if name in IN_FEWER_ENTRIES else without_order if name in REORDERED else dict
    expected = compared(recorded[name])
    assert compared(await observed(case, OLDEST_SERVED_VERSION, upgrade_to=LATEST_VERSION)) == expected
    assert compared(await observed(case, LATEST_VERSION)) == expected


@pytest.mark.parametrize("name", sorted(REORDERED))
async def test_a_batch_that_the_first_release_reordered_is_stored_in_order(name: str):
    found = await observed(CASES[name], LATEST_VERSION)
    for response in (found["response"], found["retry"]):
        assert [each["offset"] for each in response["body"]["results"]] == [0, 1, 2, None, 3, 4]
