"""A Dramatiq application; see work.py."""

import os

import dramatiq

from falconq_cluster.tasks.dramatiq import DramatiqBroker
from tests.cluster.support.task_apps.work import work

dramatiq.set_broker(DramatiqBroker(os.environ["NODES"], lease_ms=1000 * int(os.environ.get("LEASE_S", "10"))))


@dramatiq.actor(actor_name="work", queue_name="dramatiq", min_backoff=500)
def dramatiq_work(number):
    work("dramatiq", number)
