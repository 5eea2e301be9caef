"""The workers, which price each item of an order, and then make its invoice."""

from typing import Any
from uuid import UUID

from models import INVOICES, ITEMS, ORDERS, Invoice, Order

from falconq_cluster.client import Client, Job, RejectMessage, Worker

PRICES_CENTS = {"tea": 450, "cake": 380}
FAILURES_MAX = 250  # A result has at most 64 KiB.


def split(job: Job[Order]) -> None:
    job.forward(ITEMS, job.message.items, keep_key=True)
    job.set_final_job(INVOICES, job.message.id, keep_key=True)


def price(job: Job[str]) -> int:
    if job.message not in PRICES_CENTS:
        raise RejectMessage(f"{job.message} has no price")
    return PRICES_CENTS[job.message]


def bill(job: Job[UUID]) -> Invoice:
    invoice = Invoice(order_id=job.message)
    for step in job.steps(int):
        if step.failure is None:
            invoice.total_cents += step.result
            continue
        invoice.failed_count += 1
        if invoice.failed_count <= FAILURES_MAX:
            invoice.failures[step.item_index + 1] = step.failure[:50]
    return invoice


def workers(client: Client | None = None) -> list[Worker[Any]]:
    client = client or Client.from_env()
    orders = client.worker(ORDERS, message_type=Order)
    orders.handler(split)
    items = client.worker(ITEMS, message_type=str)
    items.handler(price)
    invoices = client.worker(INVOICES, message_type=UUID)
    invoices.handler(bill)
    return [orders, items, invoices]
