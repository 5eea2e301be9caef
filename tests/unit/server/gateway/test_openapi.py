"""Every route, parameter, field and status is described, and an answer that is not described is found."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.server.gateway.declarations import VARIABLES, HttpOperation
from falconq_cluster.server.gateway.routes.openapi import ALSO_HEAD, each_operation
from tests.unit.server.gateway.described import OF_EVERY_PATH, Described
from tests.unit.server.gateway.examples import gateway_for_examples
from tests.unit.server.gateway.rig import Rig

NOT_GIVEN_YET: set[str] = set()
"""Codes that no route answers yet, as docs/reference/errors.md says."""
OF_ITEMS = {"lease_lost"}
"""Codes that only parts of an answer have."""
PROBLEM = {
    "type": "urn:falconq:problem:no_leader",
    "title": "t",
    "status": 503,
    "detail": "d",
    "code": "no_leader",
    "retryable": True,
    "message": "d",
    "details": {},
}
DELETED = {
    "status": "topic deleted",
    "topic": "t",
    "deleted": {"messages": 0, "consumers": 0, "schedules": 0, "deadLetters": 0},
    "kept": {"deadLetters": 0, "deadLetterTopic": "t.dead"},
}


@pytest.fixture
def operations(rig: Rig) -> list[HttpOperation]:
    return [operation for _, _, operation in each_operation(rig.gateway.router.routes)]


@pytest.mark.slow
def test_the_document_is_valid_openapi(told: dict[str, Any]) -> None:
    OpenAPIV31SpecValidator(told).validate()


def test_every_route_is_in_the_document_with_each_of_its_methods(rig: Rig, told: dict[str, Any]) -> None:
    """HEAD is marked at its GET: as an operation of its own, it would be one more method in each client."""
    wanted = {route.pattern: set(route.methods) for route in rig.gateway.router.routes}
    found = {path: {method.upper() for method in methods} for path, methods in told["paths"].items()}
    for path, methods in told["paths"].items():
        found[path] |= {"HEAD"} if methods.get("get", {}).get(ALSO_HEAD) else set()
    assert found == wanted
    assert not any("head" in methods for methods in told["paths"].values())


def objects_in(part: object) -> Iterator[dict[str, Any]]:
    if isinstance(part, dict):
        yield part
    for each in part.values() if isinstance(part, dict) else part if isinstance(part, list) else ():
        yield from objects_in(each)


def test_every_integer_has_64_bits_in_generated_clients(told: dict[str, Any]) -> None:
    assert {each.get("format") for each in objects_in(told) if each.get("type") == "integer"} == {"int64"}


def test_no_field_has_a_default_that_generated_clients_would_send(told: dict[str, Any]) -> None:
    fields = [field for each in objects_in(told) for field in each.get("properties", {}).items()]
    assert not [name for name, field in fields if "default" in field]
    schemas = told["components"]["schemas"]
    assert schemas["PullBody"]["properties"]["max"]["description"].endswith("Default: `1`.")


def test_the_document_says_which_requests_are_refused_for_their_form(told: dict[str, Any]) -> None:
    """Five hints of schemathesis: such requests were refused, and the document allowed them.

    OpenAPI has no words for parameters that exclude each other: their descriptions say it.
    """
    schemas = told["components"]["schemas"]
    assert schemas["MessageChangeBody"]["minProperties"] == 1
    assert (schemas["PlaceBody"]["minProperties"], schemas["PlaceBody"]["maxProperties"]) == (1, 1)
    pattern = re.compile(parameter(told, "patch", "/v1/topics/{topic}", "If-Match")["schema"]["pattern"])
    assert [bool(pattern.search(tag)) for tag in ("*", '"5.1"', "5.1", '"5.1", "5.2"')] == [True, True, False, False]
    after = parameter(told, "get", "/v1/topics/{topic}/messages/{id}", "after")
    assert "not allowed with `consumer`" in after["description"]
    priority = parameter(told, "post", "/v1/topics/{topic}/messages", "FalconQ-Priority")
    assert "of a raw body" in priority["description"]


def parameter(told: dict[str, Any], method: str, path: str, name: str) -> dict[str, Any]:
    (found,) = [each for each in told["paths"][path][method]["parameters"] if each["name"] == name]
    return found  # type: ignore[no-any-return]


def test_every_operation_has_an_id_of_its_own(told: dict[str, Any]) -> None:
    ids = [operation["operationId"] for methods in told["paths"].values() for operation in methods.values()]
    assert len(ids) == len(set(ids))


def test_every_variable_of_a_path_is_described(rig: Rig) -> None:
    for route in rig.gateway.router.routes:
        for segment in route.pattern.split("/"):
            if segment.startswith("{"):
                assert segment[1:-1] in VARIABLES, (
                    f"{route.pattern}: add {segment} to VARIABLES of gateway/declarations.py"
                )


def test_every_code_is_given_by_some_route_and_is_known(operations: list[HttpOperation]) -> None:
    given = {code for operation in operations for code in operation.all_problems()}
    assert given <= ERROR_CODES.keys()
    missing = ERROR_CODES.keys() - given - NOT_GIVEN_YET - OF_ITEMS - set(OF_EVERY_PATH.values())
    assert not missing, f"{missing}: add it to `problems` of the HttpOperation of each route that answers it"
    assert not given & NOT_GIVEN_YET, (
        "take it out of NOT_GIVEN_YET, and out of the sentence in docs/reference/errors.md"
    )


def test_every_parameter_field_and_answer_says_what_it_is(told: dict[str, Any]) -> None:
    silent = [
        *(f"parameter {name}: give its declaration a `text`" for name in silent_parameters(told)),
        *(
            f"{place}: write `Annotated[…, describe('what it is')]` of gateway/declarations.py"
            for place in silent_fields(told, "")
        ),
    ]
    assert not silent, "\n".join(silent)


def silent_parameters(told: dict[str, Any]) -> Iterator[str]:
    for path, methods in told["paths"].items():
        for method, operation in methods.items():
            for parameter in operation["parameters"]:
                if len(parameter["description"].split()) < 2:
                    yield f"{method} {path} {parameter['name']}"


def silent_fields(schema: Any, place: str) -> Iterator[str]:
    """Named properties without a description, at any depth."""
    if isinstance(schema, list):
        for number, part in enumerate(schema):
            yield from silent_fields(part, f"{place}/{number}")
    elif isinstance(schema, dict):
        for name, part in schema.items():
            yield from silent_fields(part, f"{place}/{name}")
        is_of_problems = "allOf" in place  # Of the code and the status, which `Problem` tells of.
        for name, part in schema.get("properties", {}).items() if not is_of_problems else ():
            if "$ref" not in part and len(part.get("description", "").split()) < 2:
                yield f"{place}/{name}"


def test_a_field_without_a_sentence_is_found() -> None:
    schema = {"A": {"properties": {"told": {"description": "What it is."}, "silent": {"type": "string"}}}}
    assert list(silent_fields(schema, "")) == ["/A/silent"]


@pytest.mark.parametrize(
    ("method", "target", "status", "headers", "body", "says"),
    [
        ("DELETE", "/v1/topics/t", 200, {}, DELETED, None),
        ("DELETE", "/v1/topics/t", 503, {"Retry-After": "1"}, PROBLEM, None),
        ("DELETE", "/v1/topics/t", 418, {}, PROBLEM, "the route declares 200, 400"),
        ("DELETE", "/v1/topics/t", 429, {}, PROBLEM, '"no_leader" is not one of "overloaded"'),
        ("DELETE", "/v1/topics/t", 200, {}, DELETED | {"more": 1}, "'more' was unexpected"),
        ("DELETE", "/v1/topics/t", 200, {}, {"topic": "t"}, '"status" is a required property'),
        ("DELETE", "/v1/topics/t", 200, {}, DELETED | {"topic": 1}, '$.topic: 1 is not of type "string"'),
        ("DELETE", "/v1/topics/t", 200, {"Link": "<>"}, DELETED, "header Link is not declared"),
        ("DELETE", "/v1/topics/t", 200, {"Content-Type": "text/html"}, DELETED, "text/html is not declared"),
        ("POST", "/v1/topics/t", 200, {}, DELETED, "no such operation"),
        ("GET", "/v1/nowhere", 200, {}, {}, "no such operation"),
    ],
)
def test_what_an_answer_has_and_the_document_has_not_is_found(
    told: dict[str, Any],
    method: str,
    target: str,
    status: int,
    headers: dict[str, str],
    body: dict[str, Any],
    says: str | None,
) -> None:
    kind = "application/json" if status < 400 else "application/problem+json"
    found = Described(told).mistakes(
        method=method,
        target=target,
        status=status,
        headers={"Content-Type": kind} | headers,
        body=json.dumps(body).encode(),
    )
    assert (not found) if says is None else any(says in mistake for mistake in found), found


async def test_a_parameter_that_is_not_declared_is_refused_with_those_that_are(rig: Rig) -> None:
    for route, method, operation in each_operation(rig.gateway.router.routes):
        path = "/".join("orders" if part.startswith("{") else part for part in route.pattern.split("/"))
        if operation.is_probe or method == "HEAD":
            continue  # Probes answer whatever they are asked with.
        async with rig.session.request(method, f"{rig.url}{path}?nothing=1") as response:
            assert response.status == 400, route.pattern
            detail = (await response.json(content_type=None))["detail"]
        known = ", ".join(parameter.name for parameter in operation.parameters)
        assert detail.endswith(f"the parameters are {known}" if known else "this route has no parameters"), detail


async def test_the_document_is_served_and_is_not_sent_again_while_it_is_the_same(
    rig: Rig, told: dict[str, Any]
) -> None:
    url = f"{rig.url}/v1/openapi.json"
    async with rig.session.get(url) as response:
        assert (response.status, response.headers["Content-Type"]) == (200, "application/json")
        tag = response.headers["ETag"]
        assert await response.json() == told
    for known in (tag, tag.removeprefix("W/"), f'"other", {tag}', "*"):
        async with rig.session.get(url, headers={"If-None-Match": known}) as response:
            assert (response.status, response.headers["ETag"], await response.read()) == (304, tag, b"")
            assert "Content-Length" not in response.headers
    async with rig.session.get(url, headers={"If-None-Match": '"other"'}) as response:
        assert response.status == 200
    async with rig.session.head(url) as response:
        assert (response.status, response.headers["ETag"]) == (200, tag)


async def test_a_request_of_all_examples_together_works(told: dict[str, Any]) -> None:
    """As the page at /v1/docs puts it into a curl command."""
    async with gateway_for_examples(admin_tokens=["secret"], key_secret="other") as rig:
        rig.session.headers["Authorization"] = "Bearer secret"
        await _ask_all(rig, told)


async def _ask_all(rig: Rig, told: dict[str, Any]) -> None:
    for path, methods in told["paths"].items():
        for method, operation in methods.items():
            given = {
                place: {
                    parameter["name"]: str(parameter["example"])
                    for parameter in operation["parameters"]
                    if parameter["in"] == place and "example" in parameter
                }
                for place in ("path", "query", "header")
            }
            contents = operation.get("requestBody", {}).get("content", {}).items()
            kind, body = next(((kind, each["example"]) for kind, each in contents if "example" in each), ("", ""))
            async with rig.session.request(
                method,
                rig.url + path.format(**given["path"]),
                params=given["query"],
                headers=given["header"] | ({"Content-Type": kind} if kind else {}),
                data=body if isinstance(body, str) else json.dumps(body),
            ) as response:
                lacks_shard = operation["tags"] == ["Shards"] and response.status in (404, 412)  # The rig has one.
                assert response.status < 300 or lacks_shard, (
                    f"{method} {path}: {await response.text()}; an `example` of its HttpOperation does not work"
                )
