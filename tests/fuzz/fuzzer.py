"""Requests made from the OpenAPI document, and what is wrong with their answers.

Schemathesis generates requests for every operation of the OpenAPI document.
Rules: requests go to the nodes in turn. No 5xx but 503 and 504 with `retryable`; no answer outside its schema, which is
closed here; what breaks the schema is refused; two nodes answer a read alike when both show the same log index. The
same seed makes the same requests as long as the answers are the same. Values come from small pools and from answers, so
that requests meet what others made.
"""

import json
import random
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import cycle
from typing import Any

import requests
import schemathesis
from hypothesis import HealthCheck, Phase, Verbosity, given, settings
from hypothesis import seed as seeded
from hypothesis import strategies as st
from hypothesis.errors import Unsatisfiable
from schemathesis import Case, GenerationMode
from schemathesis.core.failures import FailureGroup
from schemathesis.core.result import Ok as Made
from schemathesis.specs.openapi.checks import negative_data_rejection

from tests.fuzz.pools import ANSWERED, CONSUMERS, KEEPING, MADE_TOPICS, OF_KEPT_JOBS, QUEUE, REJECTING, Pools
from tests.unit.server.gateway.described import Described

REQUEST_SECONDS = 15.0
STREAM_SECONDS = 0.5
"""How long an answer without an end is read."""
TROUBLE = (503, 504)
SHOWN_CHARS_MAX = 500
NODES_OWN = frozenset(
    ("getCluster", "listClusterEvents", "getLiveness", "getReadiness", "getQuorumCritical", "getMetrics", "listShards")
)
"""What a node says about itself: another node says another thing, and a 503 is not about the request."""
OF_THE_MOMENT = frozenset(
    (
        "getOverview",
        "listLeases",
        "listKeys",
        "listJobs",
        "listWorkers",
        "listAllSchedules",
        "getActivity",
        "listTopicActivity",
        "listConsumerActivity",
    )
)
"""They change with the time of asking, at the same index."""
ALWAYS_REFUSED = frozenset(
    (
        "abortMove",
        "acceptShard",
        "addShard",
        "adoptShards",
        "changeTokenRoles",
        "listFamilies",
        "listMoves",
        "moveFamilies",
        "patchShard",
        "placeFamily",
        "removeShard",
        "getTokenKeys",
    )
)
"""They need a second shard or a token, which this cluster lacks, so only their refusals are checked."""
LOCK_OUT = frozenset(("createToken", "revokeToken", "addMember", "removeMember"))
"""Sent only as the document forbids: with a token in the cluster, every other request would be refused; and without its
nodes there would be nobody to answer."""
JUDGED_ONE_BY_ONE = frozenset(("createMessages",))
"""A part that breaks the schema is refused by itself, and the request is not."""
EFFECTS_BY_GET = frozenset(("consume",))
Request = Case[Any]
MESSAGES: list[dict[str, Any]] = [
    {"message": number, "priority": priority} for number in range(3) for priority in ("low", "high")
]
DELAYED: list[dict[str, Any]] = [{"message": number, "delayMs": 600_000} for number in range(5)]
KEPT: list[dict[str, Any]] = [
    {"message": number, "uniqueKey": f"key-{number}", "keepOutcomeMs": 3_600_000} for number in range(3)
]
ASKING = "asking"
"""The topic of the flows that ask. No generated request names it."""
TIMING = {"cron": "0 0 29 2 *"}
AGES = frozenset(("oldestAgeMs",))
"""They are of the moment of asking, not of an index."""
AGES_OF_MESSAGES = frozenset(("state", "ahead", "waitsFor", "pause", "dueAt", "leaseExpiresAt")) | frozenset(
    ("status", "nextTryAt", "leaseExpired", "startedAt", "runningMs", "worker")
)
"""The same of one message and its job, whose lease may end at any moment."""
OF_A_JOB = frozenset(("ahead", "steps", "parent"))
"""An object with one of these fields describes a message, a job with its steps, or one step."""
RELEASED = ("returned", "visible")
"""What a consumer and an SQS queue add a message to when its lease ends. That needs no entry, so only the sum with
`inFlight` is of an index."""
CLOCKS_APART = timedelta(seconds=1)
"""A node's estimate of the cluster's time may be this far ahead of the fuzzer's clock."""
WHOLE_MAX = 2**53
OK = 200
MIN_INDEX = "FalconQ-Min-Index"
OF_DELIVERIES = frozenset(("lease", "deliveryCount"))
"""What changes from one delivery of a message to the next."""
BACKUP, FRAME_BYTES = b"falconq backup 1\n", 8
"""How a backup begins, and what stands before each of its frames."""
SAME_VIEW = ("falconq-index", "falconq-leader")


@dataclass(slots=True)
class Findings:
    """What a pass saw."""

    statuses: Counter[tuple[str, int]] = field(default_factory=Counter)
    """(operation id, status) -> answers."""
    compared_count: int = 0
    """Reads that were held against another node's answer at one index."""
    unanswered_count: int = 0
    """Requests to a node that was down."""
    mistakes: dict[str, str] = field(default_factory=dict)
    """What is wrong -> one request that showed it."""

    def note(self, what: str, request: str) -> None:
        self.mistakes.setdefault(what[: 2 * SHOWN_CHARS_MAX], request)

    def never_succeeded(self) -> list[str]:
        """Operations of which no request did what it asked for."""
        done = {operation for operation, status in self.statuses if status < 400}
        return sorted({operation for operation, _ in self.statuses} - done - LOCK_OUT - ALWAYS_REFUSED)

    @property
    def request_count(self) -> int:
        return sum(self.statuses.values())


class Fuzzer:
    """Sends what the document allows, and what it forbids, to nodes in turn."""

    def __init__(self, document: dict[str, Any], urls: Sequence[str], *, seed: int) -> None:
        self.findings = Findings()
        self.down: set[str] = set()
        """Nodes that need not answer."""
        self._document = document
        self._urls = list(urls)
        self._turn = cycle(range(len(urls)))
        self._seed = seed
        self._round = 0
        self._pools = Pools()
        self._described = Described(document)
        self._session = requests.Session()

    def close(self) -> None:
        self._session.close()

    def run(self, *, valid: int, invalid: int, only: Collection[str] | None = None) -> None:
        """Sends one round: for each operation, so many requests that fit the document, and so many that do not.

        `only` limits the round to the operations with these ids.
        """
        self._round += 1
        for mode, count, document in (
            (GenerationMode.POSITIVE, valid, self._pools.put_into(self._document)),
            (GenerationMode.NEGATIVE, invalid, self._document),
        ):
            if count == 0:
                continue
            operations: list[Any] = []
            for result in schemathesis.openapi.from_dict(document).get_all_operations():
                assert isinstance(result, Made), result
                operations.append(result.ok())
            # In another order each time: a kill meets other routes, and each finds what others left.
            random.Random(f"{self._seed} {self._round} {mode}").shuffle(operations)
            for operation in operations:
                name = operation.definition.raw["operationId"]
                if (only is not None and name not in only) or (mode == GenerationMode.POSITIVE and name in LOCK_OUT):
                    continue
                if mode == GenerationMode.POSITIVE and "{topic}" in operation.path:
                    self._prepare()
                strategy = operation.as_strategy(generation_mode=mode)
                if mode == GenerationMode.POSITIVE:
                    strategy = strategy.map(_with_whole_numbers)
                    if "/dead-letters/{id}" in operation.path:
                        known = st.sampled_from([*self._dead_letters(), None])
                        strategy = st.tuples(strategy, known).map(_of_known_message)
                    elif "{schedule}" in operation.path:
                        self._do(f"/v1/topics/{MADE_TOPICS[0]}/schedules/nightly", {"message": 1} | TIMING, "PUT")
                        strategy = st.tuples(strategy, st.sampled_from([True, True, False])).map(_of_known_schedule)
                    elif operation.path.endswith(OF_KEPT_JOBS):
                        strategy = st.tuples(strategy, st.sampled_from([*self._kept_jobs(), None])).map(_of_kept_job)
                    elif "{id}" in operation.path:
                        known = st.sampled_from([None, *self._pools.messages])
                        strategy = st.tuples(strategy, known).map(_of_known_message)
                    elif name == "getSqsQueue":
                        self._do(f"/v1/topics/{QUEUE}/sqs-queue", {}, "PUT")
                        strategy = st.tuples(strategy, st.sampled_from([True, True, False])).map(_of_known_queue)
                    elif operation.path.endswith("/cluster/leader"):
                        strategy = st.tuples(strategy, st.sampled_from(["n1", "n2", "n3", None])).map(_to_member)
                    elif operation.path.endswith("/forward"):
                        strategy = st.tuples(strategy, st.sampled_from([None, *self._pools.held])).map(_of_held_message)
                    elif name == "reopenQuestion":
                        strategy = st.tuples(strategy, st.sampled_from([*self._answered(), None])).map(_of_answered)
                self._run(strategy, count)

    def _prepare(self) -> None:
        """Topics with messages, and consumers with leases: earlier requests may have deleted them."""
        for topic in MADE_TOPICS:
            self._pools.learn(self._do(f"/v1/topics/{topic}/messages:batch", MESSAGES + DELAYED), {})
            for consumer in CONSUMERS:
                body = self._do(f"/v1/topics/{topic}/consumers/{consumer}/pull", {"max": 2})
                self._pools.learn(body, {})
                leases = [delivery["lease"]["id"] for delivery in (body or {}).get("deliveries", ())]
                self._pools.held.extend((topic, consumer, lease) for lease in leases)

    def _dead_letters(self) -> list[tuple[str, str]]:
        """Rejects a few messages, and returns the topic and id of each dead letter."""
        topic = f"/v1/topics/{REJECTING}"
        self._do(f"{topic}/messages:batch", MESSAGES)
        pulled = self._do(f"{topic}/consumers/c/pull", {"max": 5}).get("deliveries", [])
        self._do(f"{topic}/consumers/c/ack", {"reject": [{"id": each["lease"]["id"]} for each in pulled]})
        page = self._do(f"{topic}/dead-letters?consistency=linearizable", None, "GET")
        return [(REJECTING, each["id"]) for each in page.get("deadLetters", [])]

    def _kept_jobs(self) -> list[tuple[str, str]]:
        """Publishes a few unique jobs with kept outcomes, and returns the key and id of each."""
        results = self._do(f"/v1/topics/{KEEPING}/messages:batch", KEPT).get("results", [])
        return [(job["uniqueKey"], each["id"]) for job, each in zip(KEPT, results, strict=False) if "id" in each]

    def _answered(self) -> list[str]:
        """Asks and answers a question in a few flows, and returns the leases of their steps."""
        topic = f"/v1/topics/{ASKING}"
        leases: list[str] = []
        self._do(f"{topic}/messages:batch", [{"message": number, "keepOutcomeMs": 3_600_000} for number in range(3)])
        for job in self._do(f"{topic}/consumers/c/pull", {"max": 3}).get("deliveries", []):
            question = {"topic": ANSWERED, "messages": DELAYED[:1], "questions": [""]}
            self._do(f"{topic}/consumers/c/forward", {"ack": [job["lease"]["id"]], **question})
            self._do(f"{topic}/messages/{job['id']}/steps/answer", {"topic": ANSWERED, "answer": True})
            pulled = self._do(f"/v1/topics/{ANSWERED}/consumers/{CONSUMERS[0]}/pull", {})
            leases += [each["lease"]["id"] for each in (pulled or {}).get("deliveries", [])]
        return leases

    def _do(self, path: str, body: object, method: str = "POST") -> Any:
        """The answer of the first node that has one."""
        for url in self._urls:
            with suppress(requests.RequestException):
                response = self._session.request(method, url + path, json=body, timeout=REQUEST_SECONDS)
                if response.ok:
                    return _json(response)
        return {}

    def _run(self, strategy: Any, count: int) -> None:
        @seeded(self._seed * 10_000 + self._round)
        @settings(
            max_examples=count,
            database=None,
            deadline=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
            verbosity=Verbosity.quiet,
        )
        @given(case=strategy)
        def ask(case: Request) -> None:
            self._ask(case)

        with suppress(Unsatisfiable):  # Nothing breaks the schema of an operation that takes nothing.
            ask()

    def _ask(self, case: Request) -> None:
        place = next(self._turn)
        operation = str(case.operation.definition.raw["operationId"])
        response = self._send(case, self._urls[place])
        if response is None:
            return
        self.findings.statuses[operation, response.status_code] += 1
        self._judge(case, operation, response)
        if _is_stream(case) and response.status_code == OK:
            self._compare_streams(case, response, place)
        if case.method != "GET" or operation in EFFECTS_BY_GET or _is_stream(case):
            return
        if case.meta is None or case.meta.generation.mode != GenerationMode.POSITIVE:
            return
        head = self._send(case, self._urls[place], method="HEAD")
        if head is not None and head.content:
            self.findings.note(f"HEAD {case.path}: it has a body", case.as_curl_command())
        if operation not in NODES_OWN | OF_THE_MOMENT and response.status_code not in TROUBLE:
            is_waiting = any(each["name"] == MIN_INDEX for each in case.operation.definition.raw["parameters"])
            least = {MIN_INDEX: response.headers["falconq-index"][0]} if is_waiting else None
            for step in range(1, len(self._urls)):
                other = self._send(case, self._urls[(place + step) % len(self._urls)], headers=least)
                if other is not None:
                    self._compare(case, response, other)

    def _send(
        self, case: Request, url: str, *, headers: dict[str, str] | None = None, method: str | None = None
    ) -> Any:
        """The answer, or None of a node that is down."""
        try:
            if method is None and _is_stream(case):
                return self._read_stream(case, url, headers)
            if method is None:
                return case.call(base_url=url, session=self._session, timeout=REQUEST_SECONDS, headers=headers)
            sent = case.as_transport_kwargs(base_url=url) | {"method": method}
            return self._session.request(**sent, timeout=REQUEST_SECONDS)
        except requests.RequestException as error:
            self.findings.unanswered_count += 1
            if url not in self.down:
                self.findings.note(f"{case.method} {case.path}: no answer: {error!r}", case.as_curl_command())
            return None

    def _read_stream(self, case: Request, url: str, headers: dict[str, str] | None) -> Any:
        """One timeout bounds head and body. A head that waits for an election gets the time of any other answer."""
        call = partial(case.call, base_url=url, session=self._session, headers=headers)
        try:
            return call(timeout=STREAM_SECONDS)
        except requests.ReadTimeout:
            return call(timeout=REQUEST_SECONDS)

    def _judge(self, case: Request, operation: str, response: Any) -> None:
        status = response.status_code
        where = f"{case.method} {case.path} {status}"
        headers = {name.title(): values[0] for name, values in response.headers.items()}
        found = self._described.mistakes(
            method=case.method,
            target=response.request.path_url,
            status=status,
            headers=headers,
            body=response.content,
        )
        body = _json(response)
        is_trouble = status in TROUBLE and (isinstance(body.get("retryable"), bool) or operation in NODES_OWN)
        if status >= 500 and not is_trouble:
            found.append(f"{where}: neither 503 nor 504 with `retryable`")
        if status < 400:
            self._pools.learn(body, response.headers)
            if operation not in JUDGED_ONE_BY_ONE:
                found += [f"{where}: {error}" for error in _accepted_wrongly(case, response)]
        for each in found:
            self.findings.note(
                each, f"{case.as_curl_command()[:SHOWN_CHARS_MAX]} -> {response.content[:SHOWN_CHARS_MAX]!r}"
            )

    def _compare(self, case: Request, one: Any, other: Any) -> None:
        if other.status_code in TROUBLE or any(one.headers.get(name) != other.headers.get(name) for name in SAME_VIEW):
            return
        self.findings.compared_count += 1
        now = datetime.now(UTC)
        answers = ({"status": each.status_code, "body": _lasting(each, now)} for each in (one, other))
        if shown := list(differences(*answers)):
            self.findings.note(
                f"{case.method} {case.path}: two nodes differ at one index",
                f"{case.as_curl_command()[:SHOWN_CHARS_MAX]} -> {'; '.join(shown)[:SHOWN_CHARS_MAX]}",
            )

    def _compare_streams(self, case: Request, one: Any, place: int) -> None:
        """What one node's stream gave comes again through the next one, as it was."""
        other = self._send(case, self._urls[(place + 1) % len(self._urls)])
        if other is None or other.status_code != OK:
            return
        before, after = messages_of(one.content), messages_of(other.content)
        both = before.keys() & after.keys()
        self.findings.compared_count += len(both)
        for message in sorted(both):
            if before[message] != after[message]:
                shown = f"{case.as_curl_command()[:SHOWN_CHARS_MAX]} -> {before[message]} / {after[message]}"
                self.findings.note(f"{case.method} {case.path}: two nodes' streams differ in a message", shown)


def messages_of(stream: bytes) -> dict[str, dict[str, Any]]:
    """Id of each message that an event stream gave -> the message, without what is of the delivery."""
    found = {}
    for event in stream.decode(errors="replace").split("\n\n")[:-1]:  # The last one may be cut.
        lines = event.split("\n")  # `splitlines` would also split at U+0085 and U+2028 in a message.
        if "event: message" in lines:
            delivery = json.loads("\n".join(line.removeprefix("data: ") for line in lines if line.startswith("data: ")))
            found[delivery["id"]] = {name: part for name, part in delivery.items() if name not in OF_DELIVERIES}
    return found


def _accepted_wrongly(case: Request, response: Any) -> Iterator[Exception]:
    """What breaks the schema in a request that was not refused."""
    try:
        case.validate_response(response, checks=[negative_data_rejection])
    except FailureGroup as group:
        yield from group.exceptions


def _is_stream(case: Request) -> bool:
    """Whether the answer goes on until somebody leaves."""
    answers = case.operation.definition.raw["responses"].values()
    return any("text/event-stream" in answer.get("content", {}) for answer in answers)


def _with_whole_numbers(case: Request) -> Request:
    """5.0 is an integer to a JSON schema, and to no field of ours."""

    def whole(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: whole(part) for name, part in value.items()}
        if isinstance(value, list):
            return [whole(part) for part in value]
        return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < WHOLE_MAX else value

    if isinstance(case.body, dict | list):
        case.body = whole(case.body)
    return case


def _of_held_message(drawn: tuple[Request, tuple[str, str, str] | None]) -> Request:
    """Gives the request a valid lease, because a generated one would have expired or be another consumer's."""
    case, held = drawn
    if held is not None:
        topic, consumer, lease = held
        case.path_parameters = {"topic": topic, "consumer": consumer}
        case.body = {"ack": [lease], "topic": MADE_TOPICS[0], "messages": [{"message": lease}]}
    return case


def _of_answered(drawn: tuple[Request, str | None]) -> Request:
    """Gives the request the lease of a question's step that has its answer."""
    case, lease = drawn
    if lease is not None:
        case.path_parameters = {"topic": ANSWERED, "consumer": CONSUMERS[0]}
        case.body = {"lease": lease, "error": "it is mistyped"}
    return case


def _to_member(drawn: tuple[Request, str | None]) -> Request:
    """Names a member of this shard, which a drawn request rarely does."""
    case, member = drawn
    if member is not None:
        case.query, case.body = {}, {"to": member}
    return case


def _of_known_schedule(drawn: tuple[Request, bool]) -> Request:
    """Addresses the schedule that exists, and gives a PUT a timing that is valid."""
    case, is_known = drawn
    if is_known:
        case.path_parameters |= {"topic": MADE_TOPICS[0], "schedule": "nightly"}
        if isinstance(case.body, dict):
            case.body = {
                name: value for name, value in case.body.items() if name not in ("everyMs", "timeZone")
            } | TIMING
    return case


def _of_known_queue(drawn: tuple[Request, bool]) -> Request:
    """Addresses the topic that is an SQS queue. The others are queues only between a PUT and their deletion."""
    case, is_known = drawn
    if is_known:
        case.path_parameters |= {"topic": QUEUE}
    return case


def _of_known_message(drawn: tuple[Request, tuple[str, str] | None]) -> Request:
    """A topic and an id that belong together are no matter of chance."""
    case, known = drawn
    if known is not None:
        case.path_parameters = {**(case.path_parameters or {}), "topic": known[0], "id": known[1]}
    return case


def _of_kept_job(drawn: tuple[Request, tuple[str, str] | None]) -> Request:
    """Addresses a waiting job by its id or its unique key. Its topic has no consumer that the request could name."""
    case, known = drawn
    if known is not None:
        key, job_id = known
        case.path_parameters |= {"topic": KEEPING}
        case.query = {
            name: value for name, value in (case.query or {}).items() if name not in ("consumer", "uniqueKey")
        }
        if "id" in case.path_parameters:
            case.path_parameters["id"] = job_id
        else:
            case.query["key"] = key
    return case


def differences(one: Any, other: Any, path: str = "") -> Iterator[str]:
    """Names each place at which two answers differ, with both values."""
    if isinstance(one, dict) and isinstance(other, dict) and one.keys() == other.keys():
        for name in one:
            yield from differences(one[name], other[name], f"{path}/{name}")
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        for place, pair in enumerate(zip(one, other, strict=True)):
            yield from differences(*pair, f"{path}/{place}")
    elif one != other:
        yield f"{path}: {one!r} or {other!r}"


def lasting(value: Any, now: datetime) -> Any:
    """Returns a JSON value without what may have changed until `now`, although nothing was written."""
    if isinstance(value, list):
        return [lasting(part, now) for part in value]
    if not isinstance(value, dict):
        return value
    ages = AGES | AGES_OF_MESSAGES if value.keys() & OF_A_JOB else AGES
    kept = {name: lasting(part, now) for name, part in value.items() if name not in ages}
    match kept:
        case {"pause": {"until": str(until)}} if datetime.fromisoformat(until) <= now + CLOCKS_APART:
            kept["pause"] = None
    for name in RELEASED:
        if isinstance(kept.get(name), int) and isinstance(kept.get("inFlight"), int):
            kept[f"inFlight+{name}"] = kept.pop("inFlight") + kept.pop(name)
    return kept


def _lasting(response: Any, now: datetime) -> Any:
    if response.content.startswith(BACKUP):
        return held_by(response.content)
    try:
        return lasting(json.loads(response.content), now)
    except ValueError:
        return response.content


def held_by(backup: bytes) -> list[bytes]:
    """Its frames, each with its length in front, but for the first one, which names the node, and the last, a sum."""
    frames, place = [], len(BACKUP)
    while place < len(backup):
        end = place + FRAME_BYTES + int.from_bytes(backup[place : place + 4], "little")
        frames.append(backup[place:end])
        place = end
    return frames[1:-1]


def _json(response: Any) -> dict[str, Any]:
    try:
        body = json.loads(response.content)
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}
