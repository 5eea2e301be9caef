"""Runs a node's command, and pauses the process in the middle of a request whose topic is named for that step.

The first argument is a folder. The node pauses only if a file there has the topic's name, and deletes that file.
"""

import runpy
import signal
import sys
from pathlib import Path

from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals import proposer
from falconq_cluster.server.gateway.relay.sending import Sending


def pause_before(owner, name, step, topics_of):
    original = getattr(owner, name)

    def pausing(*arguments, **options):
        for topic in topics_of(*arguments):
            if topic.endswith(step) and (path := Path(folder, topic)).exists():
                path.unlink()
                signal.raise_signal(signal.SIGSTOP)
        return original(*arguments, **options)

    setattr(owner, name, pausing)


if __name__ == "__main__":
    _, folder, _, _, *sys.argv = sys.argv
    pause_before(BrokerEngine, "submit", "proposing", lambda _, operation: [operation.topic])
    pause_before(
        proposer, "batch_operations", "batching", lambda waiters, _: [each.operation.topic for each in waiters]
    )
    pause_before(Sending, "send", "relaying", lambda _, _shard, request: [request.topic])
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
