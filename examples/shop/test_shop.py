"""The handler is tested alone, and the whole application with a real node."""

from uuid import uuid4

import pytest
from billing import bill, billing_worker
from fastapi.testclient import TestClient
from models import INVOICES, ORDERS, Invoice, Order
from web import app

from falconq_cluster.client import Client
from falconq_cluster.testing import make_job

TEA = Order(id=uuid4(), customer="acme", item="tea", quantity=2)


def post(order: Order) -> int:
    with TestClient(app) as web:
        return web.post("/orders", json=order.model_dump(mode="json")).status_code


def test_the_total_is_the_price_times_the_quantity() -> None:
    job = make_job(TEA)
    bill(job)
    assert job.forwarded == (INVOICES, [Invoice(order_id=TEA.id, total_cents=900)])


def test_an_order_that_is_sent_twice_gets_one_invoice(falconq_client: Client) -> None:
    assert [post(TEA), post(TEA)] == [202, 202]
    assert billing_worker(falconq_client).drain() == 1
    [invoice] = falconq_client.replay(INVOICES).messages
    assert invoice.message == {"order_id": str(TEA.id), "total_cents": 900}


@pytest.mark.usefixtures("falconq_url")
def test_another_order_with_the_same_id_is_refused() -> None:
    assert [post(TEA), post(TEA.model_copy(update={"quantity": 3}))] == [202, 409]


def test_an_item_without_a_price_becomes_a_dead_letter(falconq_client: Client) -> None:
    post(TEA.model_copy(update={"item": "soup"}))
    assert billing_worker(falconq_client).drain() == 0
    [letter] = falconq_client.dead_letters(ORDERS).dead_letters
    assert letter.reason == "soup has no price"
