"""Values that make requests meet.

Rules: a pool stands beside the schema, not in its place. What answers named (ids, versions) is asked for again.
"""

import copy
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

MADE_TOPICS = ("orders", "jobs")
REJECTING = "rejected"
"""The topic whose dead letters are redriven singly."""
QUEUE = "queued"
"""The topic that is an SQS queue."""
KEEPING = "kept"
"""The topic of unique jobs with kept outcomes."""
OF_KEPT_JOBS = ("/unique", "/steps", "/steps/progress", "/steps/cancel", "/steps/retry", "/steps/answer")
"""Only the paths that end like this have that topic in their pool, so no request consumes or deletes it."""
ANSWERED = "answered"
"""The topic of questions that have their answers. Only the route that reopens one has it in its pool."""
CONSUMERS = ("billing", "audit")
LEARNED_MAX = 12
"""The latest ones: older ones are of topics that are gone."""
MIN_INDEX_MAX = 20
"""So low that the wait for it ends at once."""
FIXED: Mapping[str, Sequence[object]] = {
    "topic": (*MADE_TOPICS, REJECTING, QUEUE, "orders.dead", "missing"),
    "consumer": CONSUMERS,
    "consumerID": CONSUMERS,
    "priority": ("low", "high", 0, 1, None),
    "partitionID": (0, 1, None),
    "partitionKey": ("a", "b", None),
    "batchSize": (1, 4),
    "batch": (1, 100),
    "waitMs": (0, 20),
    "offset": (0, 3),
    "to": ("n1", "n2", "n3", "earliest", "latest"),
}
LEARNED = ("id", "version", "If-Match")
WHOLLY = ("topic", "consumer", "waitMs")
"""A name that nobody made finds nothing, and one is in the pool; a long wait takes long."""
LEASE_LISTS = ("ack",)
"""Fields that hold ids of leases and nothing else."""


class Pools:
    """Values by the name of the parameter or field that takes them."""

    def __init__(self) -> None:
        self._learned: dict[str, deque[object]] = {name: deque(maxlen=LEARNED_MAX) for name in LEARNED}
        self._leases: deque[object] = deque(maxlen=LEARNED_MAX)
        self._messages: deque[tuple[str, str]] = deque(maxlen=LEARNED_MAX)
        self.held: deque[tuple[str, str, str]] = deque(maxlen=LEARNED_MAX)
        """(topic, consumer, id of the lease) of messages that the fuzzer holds."""

    @property
    def messages(self) -> list[tuple[str, str]]:
        """(topic, id) of messages: both together, or nothing is found."""
        return list(self._messages)

    def learn(self, body: Any, headers: Mapping[str, Sequence[str]]) -> None:
        """Takes note of what an answer names."""
        for tag in headers.get("etag", ()):
            self._learned["If-Match"].append(tag)
        self._walk(body)

    def _walk(self, value: Any) -> None:
        if isinstance(value, dict):
            lease = value.get("lease")
            if isinstance(lease, dict) and isinstance(lease.get("id"), str):
                self._leases.append(lease["id"])
            topic = value.get("topic")
            if isinstance(topic, str) and topic != KEEPING and isinstance(value.get("id"), str):
                self._messages.append((topic, value["id"]))
            for name, part in value.items():
                if name in self._learned and isinstance(part, str):
                    self._learned[name].append(part)
                else:
                    self._walk(part)
        elif isinstance(value, list):
            for part in value:
                self._walk(part)

    def put_into(self, document: dict[str, Any]) -> dict[str, Any]:
        """The document, with the pools beside its schemas of requests."""
        pooled = copy.deepcopy(document)
        for path, methods in pooled["paths"].items():
            for operation in methods.values():
                for parameter in operation["parameters"]:
                    name = parameter["name"]
                    parameter["schema"] = self._beside(name, parameter["schema"])
                    if name == "topic" and path.endswith(OF_KEPT_JOBS):
                        parameter["schema"]["enum"].append(KEEPING)
                    if name == "topic" and path.endswith("/reopen"):
                        parameter["schema"]["enum"].append(ANSWERED)
                    if name == "FalconQ-Min-Index":
                        parameter["schema"]["maximum"] = MIN_INDEX_MAX
        for schema in pooled["components"]["schemas"].values():
            self._put_into_fields(schema)
        return pooled

    def _put_into_fields(self, schema: Any) -> None:
        if isinstance(schema, dict):
            for part in schema.values():
                self._put_into_fields(part)
            if schema.get("additionalProperties") is False:  # Of a request: answers may grow.
                fields = schema.get("properties", {})
                schema["properties"] = {name: self._beside(name, part) for name, part in fields.items()}
        elif isinstance(schema, list):
            for part in schema:
                self._put_into_fields(part)

    def _beside(self, name: str, schema: dict[str, Any]) -> dict[str, Any]:
        listed = list(self._leases) if name in LEASE_LISTS else list(MADE_TOPICS) if name == "topics" else []
        if listed:
            known = {"type": "array", "items": {"enum": listed}, "minItems": 1, "maxItems": 3}
            return {"anyOf": [known, schema]}
        values = list(dict.fromkeys([*FIXED.get(name, ()), *self._learned.get(name, ())]))
        if not values:
            return schema
        if name in WHOLLY:
            return {"enum": values}
        return {"anyOf": [{"enum": values}, schema]}
