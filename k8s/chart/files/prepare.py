"""Runs in the chart's jobs: waits for the cluster, adds its shards, declares topics, and sends a test message.

Every step is safe to repeat. The cluster's address and credentials come from the variables of the `falconq` command.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from falconq_cluster.client import Client, ProblemError

TEST_TOPIC = "falconq-helm-test"
ADVICE = """\
'kubectl describe pods' says why a pod is not ready.
- On a cluster with fewer machines than members, set placement.oneMachine=true.
- A claim stays Pending without a default storage class; set volume.storageClass.
After correcting a first install, delete the pods that are not ready."""


def wait_until(step: Callable[[], str | None], deadline: float) -> None:
    """Repeats a step until it returns None. Otherwise it returns what is missing, which is printed once."""
    last = None
    while True:
        try:
            missing = step()
        except ProblemError as error:
            missing = str(error)
        if missing is None:
            return
        if missing != last:
            print(f"Waiting: {missing}")
        last = missing
        if time.monotonic() > deadline:
            sys.exit(f"The cluster did not become ready in time.\n{ADVICE}")
        time.sleep(1)


def check_shards(client: Client, options: argparse.Namespace) -> str | None:
    """Returns which shard is missing. With --add it adds them, but leaves one alone that a split is creating."""
    listing = client.shards()
    for name in (f"shard-{number}" for number in range(1, options.shards)):
        if listing.named(name) is None:
            if not options.add:
                return f"{name} has not been added."
            # Only the first added shard may set the dots.
            dots = options.family_dots if len(listing.shards) == 1 else None
            client.add_shard(name, is_open=options.open, family_dots=dots)
            print(f"Added {name}.")
            listing = client.shards()
    for shard in listing.shards:
        if shard.state == "active" and (shard.status is None or shard.status.leader is None):
            return f"{shard.name} has no leader."
    return None


def send_test_message(client: Client) -> str | None:
    """Publishes a message and reads it back, in a topic that is deleted afterwards."""
    message = f"test-{uuid.uuid4()}"
    client.put_topic(TEST_TOPIC)
    try:
        client.publish(TEST_TOPIC, message)
        pulled = client.pull(TEST_TOPIC, "test", count=100, wait_ms=5000)
    finally:
        client.delete_topic(TEST_TOPIC)
    if message not in [each.message for each in pulled]:
        return "The test message was not delivered."
    print("Published and read a test message.")
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, required=True, help="how long to wait for the cluster")
    parser.add_argument("--shards", type=int, required=True, help="the number of shards")
    parser.add_argument("--add", action="store_true", help="add the missing shards")
    parser.add_argument("--open", action="store_true", help="open the added shards")
    parser.add_argument("--family-dots", type=int, default=0)
    parser.add_argument("--topics", help="a file for 'falconq apply'")
    parser.add_argument("--test", action="store_true", help="publish and read a message")
    options = parser.parse_args()

    deadline = time.monotonic() + options.seconds
    token_file = os.environ.get("FALCONQ_TOKEN_FILE")
    # During a rotation the file has two tokens, and the nodes accept both.
    token = Path(token_file).read_text().split()[0] if token_file else None
    url, ca_file = os.environ["FALCONQ_URL"], os.environ.get("FALCONQ_CA_FILE")
    with Client(url, token=token, ca_file=ca_file, timeout_s=min(10, options.seconds), direct=False) as client:
        wait_until(lambda: check_shards(client, options), deadline)
        if options.topics:
            patience = f"{max(10, deadline - time.monotonic()):.0f}s"
            command = ["apply", "--file", options.topics, "--yes", "--timeout", patience]
            if subprocess.call([sys.executable, "-m", "falconq_cluster", *command]):  # noqa: S603
                sys.exit("The topics were not declared. Correct the chart's values, and upgrade again.")
        if options.test:
            wait_until(lambda: send_test_message(client), deadline)


if __name__ == "__main__":
    main()
