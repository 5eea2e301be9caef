"""The messages that the web application and the worker share."""

from uuid import UUID

from pydantic import BaseModel, PositiveInt

ORDERS, INVOICES = "shop-orders", "shop-invoices"


class Order(BaseModel):
    id: UUID
    customer: str
    item: str
    quantity: PositiveInt


class Invoice(BaseModel):
    order_id: UUID
    total_cents: int
