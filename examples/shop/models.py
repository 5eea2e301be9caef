"""The messages and the queues, which the web application and the workers share."""

from uuid import UUID

from pydantic import BaseModel, Field

from falconq_cluster.client import Queue


class Order(BaseModel):
    id: UUID
    items: list[str] = Field(max_length=10_000)


class Invoice(BaseModel):
    order_id: UUID
    total_cents: int = 0
    failed_count: int = 0
    failures: dict[int, str] = {}  # The reasons for the first failed items, by their line numbers.


ORDERS = Queue("shop.orders", Order, keep_outcome_ms="1d")
ITEMS = Queue("shop.items", str, int)  # An item's name, and its price in cents.
INVOICES = Queue("shop.invoices", UUID, Invoice)  # An order's id, and its invoice.
