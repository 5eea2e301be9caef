"""The worker, which makes one invoice for each order."""

from models import INVOICES, ORDERS, Invoice, Order

from falconq_cluster.client import Client, Job, RejectMessage, Worker

PRICES_CENTS = {"tea": 450, "cake": 380}


def bill(job: Job[Order]) -> None:
    order = job.message
    if order.item not in PRICES_CENTS:
        raise RejectMessage(f"{order.item} has no price")
    invoice = Invoice(order_id=order.id, total_cents=PRICES_CENTS[order.item] * order.quantity)
    job.forward(INVOICES, [invoice])


def billing_worker(client: Client) -> Worker[Order]:
    worker = client.worker(ORDERS, message_type=Order)
    worker.handler(bill)
    return worker


if __name__ == "__main__":
    billing_worker(Client.from_env()).run()
