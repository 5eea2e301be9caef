"""The messages that the web application and the workers share."""

from uuid import UUID

from pydantic import BaseModel, Field

ORDERS, ITEMS, INVOICES = "shop.orders", "shop.items", "shop.invoices"


class Order(BaseModel):
    id: UUID
    items: list[str] = Field(max_length=10_000)


class Invoice(BaseModel):
    order_id: UUID
    total_cents: int = 0
    failed_count: int = 0
    failures: dict[int, str] = {}  # The reasons for the first failed items, by their line numbers.
