"""The messages that the web application and the workers share."""

from uuid import UUID

from pydantic import BaseModel, Field

ORDERS, ITEMS, INVOICES = "shop.orders", "shop.items", "shop.invoices"


class Order(BaseModel):
    id: UUID
    items: list[str] = Field(max_length=100)


class Invoice(BaseModel):
    order_id: UUID
    total_cents: int
