"""An actor with two tries. Run as a program, this sends the tasks that its arguments name."""

import os
import sys

import dramatiq
from dramatiq.middleware import AsyncIO, CurrentMessage
from dramatiq.results import Results
from dramatiq.results.backends import StubBackend

from falconq_cluster.tasks.dramatiq import DramatiqBroker
from tests.clients.endings.ways import end, end_async

broker = DramatiqBroker(os.environ["FALCONQ_URL"])
for each in (AsyncIO(), CurrentMessage(), Results(backend=StubBackend(), store_results=True)):
    broker.add_middleware(each)
dramatiq.set_broker(broker)
OPTIONS = {"queue_name": os.environ["TOPIC"], "max_retries": 1, "min_backoff": 1, "max_backoff": 1}


@dramatiq.actor(notify_shutdown=True, **OPTIONS)
def plain(name):
    return end(name, CurrentMessage.get_current_message().options.get("retries", 0) + 1)


@dramatiq.actor(**OPTIONS)
async def awaiting(name):
    return await end_async(name, CurrentMessage.get_current_message().options.get("retries", 0) + 1)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        (awaiting if name in {"cancels", "recovers", "exits_async"} else plain).send(name)
