"""The stage `shippers`: real log shippers store everything or get an error, and recorded webhooks arrive unchanged."""

import hmac
import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import urllib3

from falconq_cluster.client import Client
from tests.clients.tools import MODULES, modules_with
from tests.cluster.support.processes import Node
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import leave_out, need

ADMIN = "an-admin-token-that-is-long-enough-for-a-node"
EVENT_COUNT = 200
EVENTS = [{"message": f"line {number} " + "x" * 9000, "host": "web-1"} for number in range(EVENT_COUNT)]
"""A topic of 1 MiB has room for about half of them."""
WEBHOOK_SECRET = b"the secret that the sender and the reader share"

BENTHOS = """
input:
  batched:
    child:
      file: {{paths: [events.jsonl]}}
    policy: {{count: 50, period: 1s}}
pipeline:
  processors: [{processors}]
output:
  retry:
    output:
      http_client:
        url: {url}
        headers: {{Content-Type: application/json, Content-Encoding: {encoding}, Authorization: Bearer {token}}}
        retries: 0
"""
"""Without `retry`, Benthos logs a refusal, but gives its batch up once the file has ended."""
ARRAY = "archive: {format: json_array}"
SYSLOG_NG = """
@version: current
options {{ time-reopen(1); }};
log {{
  source {{ file("events.jsonl" flags(no-parse)); }};
  destination {{
    http(url("{url}") user("syslog-ng") password("{token}") headers("Content-Type: application/x-ndjson")
         body("$MESSAGE") batch-lines(50) batch-timeout(1000) response-action(429 => disconnect));
  }};
  flags(flow-control);
}};
"""

Shipper = Callable[[Path, str, str], list[str]]
"""Writes a shipper's configuration into a directory, for a URL and a token, and returns its command."""


def benthos(
    directory: Path, url: str, token: str, processors: str = ARRAY + ", compress: {algorithm: gzip}"
) -> list[str]:
    program = MODULES.parent / "bin" / "benthos"
    if not program.exists():
        leave_out("Benthos is not installed: .ci/install tools benthos")
    encoding = "gzip" if "gzip" in processors else "identity"
    config = BENTHOS.format(url=url, token=token, encoding=encoding, processors=processors)
    (directory / "benthos.yaml").write_text(config)
    return [str(program), "run", "--set", "http.enabled=false", "benthos.yaml"]


def syslog_ng(directory: Path, url: str, token: str) -> list[str]:
    need("syslog-ng")
    (directory / "syslog-ng.conf").write_text(SYSLOG_NG.format(url=url, token=token))
    files = {"cfgfile": "syslog-ng.conf", "persist-file": "persist", "pidfile": "pid", "control": "control"}
    options = [f"--{option}={directory / name}" for option, name in files.items()]
    return ["syslog-ng", "--foreground", "--stderr", "--no-caps", *options]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as started:
        yield started


class Topic:
    """A topic with a token that may only publish to it."""

    def __init__(self, node: Node) -> None:
        self.name = uuid4().hex
        self.url = f"{node.url}/v1/topics/{self.name}"
        with Client(node.url, token=ADMIN) as client:
            self.token = client.create_token(self.name, roles=[f"publish:{self.name}"]).token
        self.ask("PUT", json={})

    def ask(self, method: str, path: str = "", accept: str = "application/json", **arguments: Any) -> Any:
        headers = {"Authorization": f"Bearer {ADMIN}", "Accept": accept}
        response = urllib3.request(method, self.url + path, headers=headers, timeout=DEADLINE_SECONDS, **arguments)
        assert response.status < 300, response.data
        return response

    def count(self) -> int:
        return self.ask("GET").json()["stored"]["messages"]

    def messages(self) -> list[object]:
        return [each["message"] for each in self.ask("GET", "/messages?max=1000").json()["messages"]]


@pytest.fixture
def topic(node: Node) -> Topic:
    return Topic(node)


@contextmanager
def shipping(directory: Path, command: list[str]) -> Iterator[Path]:
    """Runs the shipper on a file of all events, and yields its log."""
    (directory / "events.jsonl").write_text("".join(json.dumps(each) + "\n" for each in EVENTS))
    log = directory / "log"
    with log.open("w") as output, subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as process:
        try:
            yield log
        finally:
            process.kill()
            print(log.read_text()[:3000])


@pytest.mark.parametrize("shipper", [benthos, syslog_ng])
def test_a_shipper_is_told_that_its_topic_is_full_and_then_stores_each_event_once(
    topic: Topic, tmp_path: Path, shipper: Shipper
):
    topic.ask("PATCH", json={"retention": {"bytes": 1 << 20}})
    with shipping(tmp_path, shipper(tmp_path, f"{topic.url}/stream", topic.token)) as log:
        wait_for("the shipper reports a 429", lambda: any(each in log.read_text() for each in ("(429)", "'429'")))
        assert 0 < topic.count() < EVENT_COUNT
        topic.ask("PATCH", json={"retention": {"bytes": 1 << 24}})
        wait_for("all events are stored", lambda: topic.count() >= EVENT_COUNT)
    assert sorted(topic.messages(), key=EVENTS.index) == EVENTS


def test_benthos_gets_an_error_for_events_that_are_no_envelopes(topic: Topic, tmp_path: Path):
    with shipping(tmp_path, benthos(tmp_path, f"{topic.url}/messages:batch", topic.token, ARRAY)) as log:
        wait_for("Benthos reports a 400", lambda: "(400)" in log.read_text())
    assert topic.count() == 0


def test_benthos_gets_an_error_for_envelopes_that_do_not_fit_and_then_stores_each_once(topic: Topic, tmp_path: Path):
    topic.ask("PATCH", json={"retention": {"bytes": 1 << 20}})
    processors = f"mapping: 'root.message = this', {ARRAY}"
    with shipping(tmp_path, benthos(tmp_path, f"{topic.url}/messages:batch", topic.token, processors)) as log:
        wait_for("Benthos reports a 429", lambda: "(429)" in log.read_text())
        topic.ask("PATCH", json={"retention": {"bytes": 1 << 24}})
        wait_for("all events are stored", lambda: topic.count() >= EVENT_COUNT)
    assert sorted(topic.messages(), key=EVENTS.index) == EVENTS


def signature_of(body: bytes) -> str:
    return "sha256=" + hmac.new(WEBHOOK_SECRET, body, "sha256").hexdigest()


@pytest.mark.parametrize(
    "encode",
    [
        lambda payload: json.dumps(payload, separators=(",", ":"), ensure_ascii=False),
        lambda payload: json.dumps(payload, indent=2) + "\n",
    ],
    ids=["as GitHub sends it", "indented, with a final line break"],
)
def test_recorded_webhooks_are_read_back_byte_for_byte_and_their_signatures_verify(topic: Topic, encode):
    package = "@octokit/webhooks-examples"
    kinds = json.loads((modules_with(package) / package / "api.github.com/index.json").read_text())
    sent = [(kind["name"], encode(payload).encode()) for kind in kinds for payload in kind["examples"]]
    assert len(sent) >= 274
    for event, body in sent:
        headers = {
            "Content-Type": "application/json",
            "X-GitHub-Event": event,
            "X-Hub-Signature-256": signature_of(body),
        }
        headers |= urllib3.make_headers(basic_auth=f"github:{topic.token}")
        assert urllib3.request("POST", f"{topic.url}/stream", body=body, headers=headers).status == 204
    for event, body in sent:
        read = topic.ask("POST", "/consumers/c/pull", "application/octet-stream", json={"max": 1, "autoCommit": True})
        assert (read.headers["FalconQ-Header-x-github-event"], read.data) == (event, body)
        assert read.headers["FalconQ-Header-x-hub-signature-256"] == signature_of(read.data)
    print(f"{len(sent)} webhooks")
