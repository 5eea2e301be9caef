"""Sends each request to one node after the other until one responds. Requests must be safe to retry."""

import http.client
import json
import os
import time
from contextlib import closing
from urllib.parse import urlsplit

NODES = os.environ.get("FALCONQ_URL", "http://localhost:8081,http://localhost:8082,http://localhost:8083").split(",")
TOKEN = os.environ.get("FALCONQ_TOKEN")
PATIENCE_S = 60


class Refused(Exception):
    """A retry does not help. The arguments are the error's code and its explanation."""


def request(method, url, data, headers):
    """Returns the response and its body. Unlike `urlopen`, this follows no redirect, such as one to a sign-in page."""
    parts = urlsplit(url)
    kind = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
    with closing(kind(parts.netloc, timeout=30)) as connection:
        connection.request(method, parts._replace(scheme="", netloc="").geturl() or "/", data, headers)
        response = connection.getresponse()
        return response, response.read()


def send(method, path, body=None, key=None, accept="application/json"):
    """Returns the JSON of a node's success, or None if it is empty. After `TimeoutError`, the outcome is unknown."""
    headers = {"Content-Type": "application/json", "Accept": accept}
    if key:
        headers["Idempotency-Key"] = key
    if TOKEN:
        headers["Authorization"] = f"Bearer {TOKEN}"
    data = None if body is None else json.dumps(body).encode()
    deadline = time.monotonic() + PATIENCE_S
    while True:
        node, wait_s = NODES[0], 0.1
        try:
            response, text = request(method, node + path, data, headers)
            if response.status not in (408, 429, 502, 503, 504):
                return result(response, text)
            trouble, asked = f"status {response.status}", response.getheader("Retry-After", "")
            wait_s += int(asked) if asked.isdecimal() else 0
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            trouble = repr(error)  # The node is not there, or its response was cut.
        if time.monotonic() + wait_s > deadline:
            raise TimeoutError(f"{method} {path} did not succeed in time; the last try ended with {trouble}")
        time.sleep(wait_s)
        if NODES[0] == node:  # Otherwise another thread has moved on already.
            NODES[:] = [*NODES[1:], node]


def result(response, text):
    if not response.getheader("FalconQ-Node"):
        raise Refused("proxy_error", f"something other than a node responded, with status {response.status}")
    document = None if response.status == 204 else json.loads(text)
    if response.status >= 300:
        raise Refused(document["code"], document["detail"])
    return document


def settle(consumer, outcomes):
    """Settles leases. A lost one was settled by an earlier try, or its message will be redelivered."""
    try:
        failed = send("POST", f"{consumer}/ack", outcomes)["failed"]
    except Refused as refused:
        failed = [dict(zip(("code", "detail"), refused.args, strict=True))]
    for each in failed:
        if each["code"] != "lease_lost":
            raise Refused(each["code"], each["detail"])
