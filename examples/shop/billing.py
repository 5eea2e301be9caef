"""The handlers, which price each item of an order, and then make its invoice."""

from uuid import UUID

from models import INVOICES, ITEMS, ORDERS, Invoice, Order

from falconq_cluster.client import Handlers, Job, RejectMessage

PRICES_CENTS = {"tea": 450, "cake": 380}
FAILURES_MAX = 250  # A result has at most 64 KiB.

handlers = Handlers(time_limit_s=60)


@handlers.on(ORDERS)
def split(job: Job[Order]) -> None:
    ITEMS.forward(job, job.message.items)
    INVOICES.set_final_job(job, job.message.id, despite_failures=True)


@handlers.on(ITEMS)
def price(job: Job[str]) -> int:
    if job.message not in PRICES_CENTS:
        raise RejectMessage(f"{job.message} has no price")
    return PRICES_CENTS[job.message]


@handlers.on(INVOICES)
def bill(job: Job[UUID]) -> Invoice:
    invoice = Invoice(order_id=job.message)
    for step in job.steps(ITEMS.result_type):
        if step.failure is None:
            invoice.total_cents += step.result
            continue
        invoice.failed_count += 1
        if invoice.failed_count <= FAILURES_MAX:
            invoice.failures[step.item_index + 1] = step.failure[:50]
    return invoice
