"""Processes orders. Runs as many times as the autoscaler says; SIGTERM gives back what it has not begun."""

import os

from falconq_cluster.client import Client, Message

client = Client(os.environ.get("FALCONQ_URL", "http://falconq.falconq:8080"))
worker = client.worker("orders", "billing", concurrency=10, time_limit_s=50, stop_s=55)


@worker.handler
def bill(order: Message) -> None:
    print("billing", order.message, flush=True)
