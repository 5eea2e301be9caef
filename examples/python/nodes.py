"""Sends each request to one node after the other until one responds. Requests must be safe to retry."""

import http.client
import json
import time
import urllib.error
import urllib.request

NODES = ["http://localhost:8081", "http://localhost:8082", "http://localhost:8083"]


class Refused(Exception):
    """A retry does not help."""


def send(method, path, body=None, key=None):
    """The JSON of the response; None if it is empty."""
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    data = None if body is None else json.dumps(body).encode()
    while True:
        request = urllib.request.Request(NODES[0] + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            problem = json.load(error)
            if not problem["retryable"] and problem["code"] != "unknown_outcome":
                raise Refused(problem["code"], problem["detail"]) from None
            time.sleep(int(error.headers.get("Retry-After", 1)))
        except (OSError, http.client.HTTPException):  # the node died, or is not there
            time.sleep(0.1)
        NODES.append(NODES.pop(0))
