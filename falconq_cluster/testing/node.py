"""One real node for a test session.

The system chooses its ports, so that sessions and xdist workers never collide. A watchdog process removes the node and
its data when the session ends. It waits for the end of a pipe, so it also does that after pytest was killed.
"""

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from falconq_cluster.client import Client
from falconq_cluster.common.installation import HOW_TO_GET_THE_WHOLE, is_client_alone, whole_command
from falconq_cluster.common.local_node import POLL_SECONDS, READY_SECONDS, LocalNode, is_ready
from falconq_cluster.common.node_requirements import is_unix, why_no_node

_WATCHDOG = 'read _; kill -KILL "$1"; rm -rf "$2" || { sleep 1; rm -rf "$2"; }'
"""A node that is still dying may create a file while the first `rm` runs."""


class NodeAddresses(NamedTuple):
    """The URLs of a node's HTTP API and of its SQS endpoint."""

    url: str
    sqs_url: str


class NoNode(Exception):
    """The node could not be started. The text says why."""


@contextmanager
def running_node(settings: Mapping[str, str] | None = None) -> Iterator[NodeAddresses]:
    """Yields the addresses of a node that is ready. `settings` are its environment variables. Raises: NoNode."""
    command = _command()
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="falconq-test-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        node = LocalNode("n1", 0, 0, folder / "data", settings=settings or {})
        node.command = [*command, "serve", "--node-id", node.name]
        node.command += ["--data-dir", str(node.directory), "--http-address", "127.0.0.1:0"]
        node.command += ["--sqs-address", "127.0.0.1:0"]
        node.start()
        assert node.process is not None
        stack.callback(_kill, node.process)
        watchdog = ["/bin/sh", "-c", _WATCHDOG, "falconq-watchdog", str(node.pid), str(folder)]
        quiet = subprocess.DEVNULL
        stack.callback(
            _kill,
            subprocess.Popen(  # noqa: S603 (our own script)  # nosec B603
                watchdog, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True
            ),
        )
        yield _wait_for_addresses(node)


def empty(url: str, admin_token: str | None = None) -> None:
    """Deletes every token and topic, and with that its messages, consumers, SQS queue and idempotency keys."""
    with Client(url, token=admin_token) as client:
        for token in client.tokens() if admin_token else ():
            client.revoke_token(token.name)
        while topics := client.topics(fresh=True):
            for topic in topics:
                client.delete_topic(topic.name)


def _command() -> list[str]:
    """Returns the `falconq` command of this environment, or of a separate one if this has only the client."""
    if (reason := why_no_node()) is None:
        return [sys.executable, "-m", "falconq_cluster"]
    if not is_unix():
        raise NoNode(
            "a node runs only on Linux and macOS; run these tests in Docker or WSL, or override the fixture "
            "falconq_node"
        )
    if not is_client_alone():
        raise NoNode(reason)
    if (command := whole_command()) is None:
        raise NoNode(f"only the client is installed; {HOW_TO_GET_THE_WHOLE}")
    return [command]


def _wait_for_addresses(node: LocalNode) -> NodeAddresses:
    deadline = time.monotonic() + READY_SECONDS
    while (started := node.started_event()) is None or not _is_ready(str(started["http"])):
        if node.exit_code is not None:
            raise NoNode(f"the node exited: {node.why_ended()}")
        if time.monotonic() > deadline:
            raise NoNode(f"the node did not start within {READY_SECONDS:g} s")
        time.sleep(POLL_SECONDS)
    return NodeAddresses(str(started["http"]), f"http://{started['sqs']}")


def _is_ready(url: str) -> bool:
    return is_ready(int(url.rpartition(":")[2]))


def _kill(process: subprocess.Popen[bytes]) -> None:
    with process:
        process.kill()
