"""Generates the OpenAPI 3.1 document from the declarations and structs that validate requests and build responses.

The same routes give the same bytes on every node. tests/clients checks that common generators build working clients
from the document.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from falconq_cluster import __version__
from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import PROBLEM_JSON
from falconq_cluster.server.gateway.declarations import (
    HEADERS_OF_ALL,
    RESPONSE_HEADERS,
    RETRY_STATUSES,
    VARIABLES,
    Body,
    HttpOperation,
    HttpReply,
    Parameter,
    reference,
    schema_of,
    structs_of,
)
from falconq_cluster.server.gateway.http.routing import Route
from falconq_cluster.server.gateway.parsing.publish import ProducerBody
from falconq_cluster.server.gateway.parsing.units import UNITS_TEXT, with_units
from falconq_cluster.server.gateway.rendering.shapes import Problem, PublishAnswer

TEXT = (
    "A replicated message broker with priority levels. Any node serves every route. Bodies and responses are JSON in "
    "UTF-8. Unknown fields and parameters are refused by name, never ignored. "
    "Errors are RFC 9457 problems: programs should check `code` and `retryable`. 503 means not applied; 504 "
    "means that the outcome is unknown."
)
MENTIONED = (Problem, ProducerBody, PublishAnswer)
"""These structs are added to the document explicitly, because hand-written schemas refer to them by name."""
ALSO_HEAD = "x-also-head"
"""Marks a GET whose path also accepts HEAD. A separate operation would add a method to every generated client."""
ROLE = "x-role"
"""Names the role that a token needs for an operation."""
DEFAULT = "x-default"
"""Holds the default of a field, under a name that generators ignore."""
LICENSE = {"name": "Apache License 2.0", "identifier": "Apache-2.0"}
CONTACT = {"name": "The FalconQ Cluster authors"}
TOKENS = "An access token. None is needed while access control is off."
TAGS = {
    "Messages": "Publish messages, and read them by offset, time or id.",
    "Topics": "Create, change, list, purge and delete topics.",
    "Consumers": "Create, change, move, pause and delete consumers.",
    "Schedules": "Publish a message at recurring times.",
    "Queues": "Receive messages under leases, and settle each of them.",
    "Access": "Tokens, and what they allow.",
    "Shards": "Spread topics over several Raft groups, for more capacity than one has.",
    "Operations": "Health, metrics, the cluster, and this API reference.",
}
"""The description of each tag, in the order of the document."""
PROPERTY_COUNTS: Mapping[str, Mapping[str, int]] = {
    "MessageChangeBody": {"minProperties": 1},
    "PlaceBody": {"minProperties": 1, "maxProperties": 1},
}
"""For these request bodies, how many of their optional fields must be given. A struct can't express that."""


def document(routes: Sequence[Route]) -> dict[str, object]:
    """Builds the document that `GET /v1/openapi.json` returns."""
    operations = [operation for _, _, operation in each_operation(routes)]
    shapes = list(dict.fromkeys([*structs_of(operations), *MENTIONED]))
    _, schemas = msgspec.json.schema_components(shapes, ref_template="#/components/schemas/{name}")
    for name, counts in PROPERTY_COUNTS.items():
        schemas[name] |= counts
    paths: dict[str, dict[str, object]] = {}
    for route, method, operation in each_operation(routes):
        if method != "HEAD":
            paths.setdefault(route.pattern, {})[method.lower()] = described = _operation(route, method, operation)
            if UNITS_TEXT in operation.text:
                _allow_units(described, schemas)
    whole = {
        "openapi": "3.1.0",
        "info": {
            "title": "FalconQ Cluster",
            "version": __version__,
            "description": TEXT,
            "license": LICENSE,
            "contact": CONTACT,
        },
        "servers": [{"url": "/", "description": "The node that served this document."}],
        "security": [{"token": []}, {}],
        "tags": [{"name": name, "description": text} for name, text in TAGS.items()],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": TOKENS}},
            "schemas": dict(sorted(schemas.items())),
            "headers": {
                name: {"description": text, "schema": schema} for name, (text, schema) in RESPONSE_HEADERS.items()
            },
        },
    }
    return {name: _for_generators(part) for name, part in whole.items()}


def _allow_units(operation: dict[str, Any], schemas: dict[str, Any]) -> None:
    for content in operation["requestBody"]["content"].values():
        name = content["schema"].get("$ref", "").rpartition("/")[2]
        holder, key = (schemas, name) if name else (content, "schema")
        holder[key] = with_units(holder[key], schemas)


def _for_generators(part: Any) -> Any:
    """Returns a copy of a part of the document, with all its schemas in the form that client generators need.

    Without a format, an integer has 32 bits in Go and Java, which is too few for 25 days in milliseconds.
    """
    if isinstance(part, list):
        return [_for_generators(each) for each in part]
    if not isinstance(part, dict):
        return part
    copy = {key: each if key == "example" else _for_generators(each) for key, each in part.items()}
    if copy.get("type") == "integer":
        copy["format"] = "int64"
    for field in copy.get("properties", {}).values():
        _describe_default(field)
    return copy


def _describe_default(field: dict[str, Any]) -> None:
    """Moves a field's `default` into its description, and to a name that generators ignore.

    Generated clients send each field that has a `default`, so a change of one setting would reset all others.
    """
    default = field.pop("default", None)
    if default not in (None, []):
        field["description"] += f" Default: `{msgspec.json.encode(default).decode()}`."
        field[DEFAULT] = default


def each_operation(routes: Sequence[Route]) -> Iterator[tuple[Route, str, HttpOperation]]:
    """Yields (route, method, operation) for every method of every route."""
    for route in routes:
        for method in route.methods:
            yield route, method, route.operation(method)


def _operation(route: Route, method: str, operation: HttpOperation) -> dict[str, object]:
    is_first = method == route.methods[0] or not isinstance(route.describes, HttpOperation)
    variables = [segment[1:-1] for segment in route.pattern.split("/") if segment.startswith("{")]
    own_variables = {**VARIABLES, **{each.name: each for each in operation.variables}}
    parameters = [
        *(_parameter(own_variables[name], "path") for name in variables),
        *(_parameter(parameter, "query") for parameter in operation.parameters),
        *(_parameter(header, "header") for header in operation.headers),
    ]
    if operation.role == Role.EVERYBODY:
        needed: dict[str, object] = {"security": []}
    else:
        needed = {ROLE: operation.role}
    described: dict[str, object] = needed | {
        "operationId": operation.id if is_first else f"{operation.id}By{method.capitalize()}",
        "summary": operation.summary,
        "description": f"{operation.text or operation.summary + '.'} {operation.retry_text}".strip(),
        "tags": [operation.tag],
        "parameters": parameters,
        "responses": _responses(operation),
    }
    if method == "GET" and "HEAD" in route.methods:
        described[ALSO_HEAD] = True
    if operation.body is not None:
        described["requestBody"] = _body(operation.body)
    return described


def _parameter(parameter: Parameter, location: str) -> dict[str, object]:
    described = {
        "name": parameter.name,
        "in": location,
        "description": parameter.text,
        "required": parameter.is_required,
        "schema": parameter.schema(),
    }
    return described if parameter.example is None else described | {"example": parameter.example}


def _body(body: Body) -> dict[str, object]:
    content = {
        kind: {"schema": schema_of(shape)} | ({"example": body.examples[kind]} if kind in body.examples else {})
        for kind, shape in body.content.items()
    }
    described = {"required": body.is_required, "content": content}
    return described | {"description": body.text} if body.text else described


def _responses(operation: HttpOperation) -> dict[str, object]:
    """Describes each status of an operation, with both its replies and its problems."""
    replies: dict[int, list[HttpReply]] = {}
    for reply in operation.replies:
        replies.setdefault(reply.status, []).append(reply)
    codes: dict[int, list[str]] = {}
    for code in operation.all_problems():
        codes.setdefault(ERROR_CODES[code].status, []).append(code)
    return {
        str(status): _response(replies.get(status, []), codes.get(status, [])) for status in sorted({*replies, *codes})
    }


def _response(replies: Sequence[HttpReply], codes: Sequence[str]) -> dict[str, object]:
    """Describes the responses with one HTTP status: its replies, one for each content type, and its error codes."""
    sentences = [reply.text for reply in replies]
    sentences += [f"`{code}`: {ERROR_CODES[code].title}." for code in codes]
    names = [*HEADERS_OF_ALL, *(name for reply in replies for name in reply.headers)]
    if codes:
        names += ["Cache-Control", *(["Retry-After"] if ERROR_CODES[codes[0]].status in RETRY_STATUSES else [])]
    if "unauthenticated" in codes:
        names.append("WWW-Authenticate")
    described: dict[str, object] = {
        "description": " ".join(sentences),
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in dict.fromkeys(names)},
    }
    content: dict[str, object] = {
        reply.content_type: {"schema": schema_of(reply.body)} for reply in replies if reply.body is not None
    }
    if codes:
        # Client generators need explicit types, and an `enum` with one value instead of `const`.
        only = {
            "type": "object",
            "properties": {
                "code": {"type": "string", "enum": list(codes)},
                "status": {"type": "integer", "enum": [ERROR_CODES[codes[0]].status]},
            },
        }
        content[PROBLEM_JSON] = {"schema": {"allOf": [reference(Problem), only]}}
    if content:
        described["content"] = content
    return described
