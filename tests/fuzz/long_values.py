"""Puts very long texts into every field, path variable, query parameter and header of the OpenAPI document.

A node parses requests on its event loop, so one that costs much CPU time stops it for all clients. The measure is the
node's own CPU time for a valid batch of the same size. Other load on the machine changes both costs alike.
"""

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from falconq_cluster.client import Client
from tests.cluster.support.single import single_node
from tests.fuzz.examples import JSON, Example, examples

TOKEN = "the-admin-token-of-the-fuzzer"
BODY_CHARS = 100_000
HEAD_CHARS = 8000
"""A node refuses a longer line of a request's head unread."""
FACTOR_MAX = 5
"""A request is reported if it costs this many times as much as the valid one."""
TURNS = 3
SHAPES = (
    ("", "1", "!"),
    ("", "1" * 30 + "_", "!"),
    ("", "1s", "!"),
    ("1/", " ", "!"),
    ("", "a", "!"),
    ("", "1,", "1 * * * *"),
)
"""The start, the repeated part and the end of each text. Each is nearly a number, duration, rate, name or schedule."""


def texts(count):
    return [start + repeated * (count // len(repeated)) + end for start, repeated, end in SHAPES]


def costly_requests() -> tuple[list[str], int]:
    """Describes each request that costs too much, and returns the number of requests that were tried."""
    with (
        tempfile.TemporaryDirectory() as directory,
        single_node(Path(directory), token=TOKEN, admin_token=TOKEN, long_poll_ms_max=1) as node,
        Client(node.url, token=TOKEN) as client,
    ):
        statistics = Path(f"/proc/{node.process.pid}/schedstat")

        def cost_ms(example):
            before = int(statistics.read_text().split()[0])
            example.send(node.url, TOKEN)
            return (int(statistics.read_text().split()[0]) - before) / 1e6

        document, operations = examples(node.url)
        [batch] = (each for each in operations if each.id == "createMessages")
        valid = replace(batch, body=[{"message": number, "delayMs": "1h"} for number in range(BODY_CHARS // 35)])
        most_ms = FACTOR_MAX * min(cost_ms(valid) for _ in range(TURNS))
        found, count = [], 0
        for example in operations:
            client.put_topic("orders")
            client.purge_topic("orders", delayed=True)
            client.put_consumer("orders", "billing")
            job = client.publish("orders", 1, delay_ms="1h").id
            for place, variant in variants(example.with_value("path", "id", job), document):
                count += 1
                if cost_ms(variant) > most_ms and (ms := min(cost_ms(variant) for _ in range(TURNS))) > most_ms:
                    found.append(f"{example.id}, {place}: {ms:.0f} ms of CPU time, and {most_ms:.0f} ms are allowed")
        return found, count


def variants(example: Example, document) -> Iterator[tuple[str, Example]]:
    """Yields the example with each text in each place, and a description of both."""
    for parameter in example.operation["parameters"]:
        for text in texts(HEAD_CHARS):
            place = parameter["in"], parameter["name"]
            yield f"{' '.join(place)} = {text[:9]}…", example.with_value(*place, text)
    if schema := example.operation.get("requestBody", {}).get("content", {}).get(JSON, {}).get("schema"):
        for path in dict.fromkeys(_paths(schema, document["components"]["schemas"])):
            for text in texts(BODY_CHARS):
                yield f"field {path} = {text[:9]}…", replace(example, body=_with(example.body, path, text))


def _paths(schema, named, path=()):
    """Yields the path of each value in a body. In a path, 0 is the first item of a list, and None an unknown name."""
    if "$ref" in schema:
        schema = named[schema["$ref"].rpartition("/")[2]]
    yield path
    for choice in (*schema.get("anyOf", ()), *schema.get("oneOf", ())):
        yield from _paths(choice, named, path)
    if "items" in schema:
        yield from _paths(schema["items"], named, (*path, 0))
    for name, field in schema.get("properties", {}).items():
        yield from _paths(field, named, (*path, name))
    if schema.get("type") == "object":
        yield (*path, None)
        if isinstance(others := schema.get("additionalProperties"), dict):
            yield from _paths(others, named, (*path, "high"))


def _with(value, path, text):
    if not path:
        return text
    first, *rest = path
    if first == 0:
        return [_with(value[0] if value and isinstance(value, list) else None, rest, text)]
    fields = value if isinstance(value, dict) else {}
    return fields | ({text: "1"} if first is None else {first: _with(fields.get(first), rest, text)})
