"""Processes orders. Runs as many times as the autoscaler says; SIGTERM gives back what it has not begun."""

from falconq_cluster.client import Client, Message

client = Client.from_env()
worker = client.worker("orders", concurrency=10, time_limit_s=50, stop_s=55)


@worker.handler
def bill(order: Message) -> None:
    print("billing", order.message, flush=True)
