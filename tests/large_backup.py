"""A backup of 2 GB goes to a real S3 server and back, in bounded memory and without room on the member's disk."""

import base64
import json
import os
import subprocess
import sys
import time

import psutil

from falconq_cluster.client import Client
from tests.cluster.support.harness import Cluster
from tests.cluster.support.object_storage import object_storage
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node

BYTES = 2_000_000_000
MESSAGE_BYTES = 800_000
MEMORY_BYTES_MAX = 400_000_000
"""The chart limits the backup job to 512 MiB."""
SLACK_BYTES = 100_000_000
"""The store may still be compacting what was published."""


def size_of(directory):
    listed = subprocess.run(["du", "-sb", directory], capture_output=True, text=True, check=False).stdout
    return int(listed.split()[0])


def measured(*words, watch=lambda: None):
    """Runs a command, checks its peak memory, and returns its output."""
    start, command = time.monotonic(), [sys.executable, "-m", "falconq_cluster", *map(str, words)]
    peak = 0
    with psutil.Popen(command, stdout=subprocess.PIPE, text=True, env=node_environment({})) as process:
        while process.poll() is None:
            assert time.monotonic() < start + 900
            # Mapped files don't count, because the kernel takes their pages back when memory is short.
            memory = process.memory_info()
            peak = max(peak, memory.rss - memory.shared)
            watch()
            time.sleep(0.1)
        output = process.stdout.read()
    print(f"{' '.join(words[:2])}: {time.monotonic() - start:.0f} s, at most {peak / 1e6:.0f} MB of memory")
    assert (process.returncode, 0 < peak < MEMORY_BYTES_MAX) == (0, True)
    return output


def test_a_large_backup_takes_bounded_memory_and_no_room_on_the_members_disk(tmp_path_factory, monkeypatch):
    first, second, count = tmp_path_factory.mktemp("first"), tmp_path_factory.mktemp("second"), BYTES // MESSAGE_BYTES
    with object_storage(tmp_path_factory.mktemp("storage")) as storage:
        storage.use(monkeypatch)
        with single_node(first) as node, Client(node.url, timeout_s=120) as client:
            assert Cluster.cli("topic", "set", "large", "retention=4GB", "--url", node.url).returncode == 0
            for _ in range(count):
                client.publish("large", base64.b64encode(os.urandom(MESSAGE_BYTES * 3 // 4)).decode())
            process = psutil.Process(node.process.pid)

            def use():
                memory = process.memory_info()
                return size_of(node.data), memory.rss - memory.shared

            uses = [use()]
            words = ("cluster", "backup", f"s3://{storage.new_bucket()}/", "--json", "--url", node.url)
            written = json.loads(measured(*words, watch=lambda: uses.append(use())))
        disk, memory = (max(each) - each[0] for each in zip(*uses, strict=True))
        print(f"{written['bytes']} bytes; the disk grew by {disk / 1e6:.0f} MB, its memory by {memory / 1e6:.0f} MB")
        assert (written["bytes"] > BYTES, disk < SLACK_BYTES, memory < SLACK_BYTES) == (True, True, True)
        measured("node", "restore", written["file"], "--data-dir", second / node.data.relative_to(first))
    with single_node(second) as restored, Client(restored.url) as client:
        assert [topic.stored_count for topic in client.topics() if topic.name == "large"] == [count]
