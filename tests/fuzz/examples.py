"""The example request of each operation of the OpenAPI document, as a starting point for variations."""

import json
from dataclasses import dataclass, replace
from urllib.parse import quote, urlencode

import urllib3

from tests.cluster.support.waiting import DEADLINE_SECONDS

JSON = "application/json"


@dataclass(frozen=True)
class Example:
    """A request. `values` has its path variables, query parameters and headers, by their place and name."""

    operation: dict
    method: str
    pattern: str
    values: dict[tuple[str, str], object]
    body: object

    @property
    def id(self):
        return self.operation["operationId"]

    def with_value(self, place, name, value):
        return replace(self, values=self.values | {(place, name): value})

    def send(self, url, token):
        """Returns the status and the body of the response. Of an event stream, it returns only the first part."""
        path, query, headers = (
            {name: str(value) for (own, name), value in self.values.items() if own == place}
            for place in ("path", "query", "header")
        )
        target = self.pattern.format_map({name: quote(value) for name, value in path.items()})
        response = urllib3.request(
            self.method,
            f"{url}{target}?{urlencode(query)}",
            body=None if self.body is None else json.dumps(self.body),
            headers={"Authorization": f"Bearer {token}", "Content-Type": JSON} | headers,
            preload_content=False,
            redirect=False,
            retries=False,
            timeout=DEADLINE_SECONDS,
        )
        if not response.headers.get("Content-Type", "").startswith("text/event-stream"):
            return response.status, response.read().decode(errors="replace")
        with response:
            return response.status, response.read1().decode()


def examples(url):
    """Returns the node's OpenAPI document, and the example of each of its operations."""
    document = urllib3.request("GET", f"{url}/v1/openapi.json").json()
    return document, [
        Example(
            operation,
            method.upper(),
            pattern,
            {(each["in"], each["name"]): _value(each) for each in operation["parameters"] if each.get("required")},
            operation.get("requestBody", {}).get("content", {}).get(JSON, {}).get("example"),
        )
        for pattern, methods in document["paths"].items()
        for method, operation in methods.items()
    ]


def _value(parameter):
    return parameter["example"] if "example" in parameter else parameter["schema"]["enum"][0]
