"""The handler is tested alone, and the whole application with a real node."""

from collections.abc import Iterator
from uuid import uuid4

import pytest
from billing import bill, billing_worker
from fastapi.testclient import TestClient
from httpx2 import Response
from models import INVOICES, ORDERS, Invoice, Order
from web import app

from falconq_cluster.client import Client
from falconq_cluster.testing import make_job

TEA = Order(id=uuid4(), customer="acme", item="tea", quantity=2)


@pytest.fixture
def web(request: pytest.FixtureRequest) -> Iterator[TestClient]:
    request.getfixturevalue("falconq_url")  # The node must run before the application starts.
    with TestClient(app) as started:
        yield started


def post(web: TestClient, order: Order) -> Response:
    return web.post("/orders", json=order.model_dump(mode="json"))


def test_the_total_is_the_price_times_the_quantity() -> None:
    job = make_job(TEA)
    bill(job)
    assert job.forwarded == (INVOICES, [Invoice(order_id=TEA.id, total_cents=900)])


def test_an_order_that_is_sent_twice_gets_one_invoice(web: TestClient, falconq_client: Client) -> None:
    assert [post(web, TEA).status_code, post(web, TEA).status_code] == [202, 202]
    assert billing_worker(falconq_client).drain() == 1
    [invoice] = falconq_client.replay(INVOICES).messages
    assert invoice.message == {"order_id": str(TEA.id), "total_cents": 900}


def test_another_order_with_the_same_id_is_refused(web: TestClient) -> None:
    assert post(web, TEA).status_code == 202
    assert post(web, TEA.model_copy(update={"quantity": 3})).status_code == 409


def test_the_web_client_learns_how_billing_went(web: TestClient, falconq_client: Client) -> None:
    soup = Order(id=uuid4(), customer="acme", item="soup", quantity=1)
    tea_job, soup_job = (post(web, order).headers["Location"] for order in (TEA, soup))
    assert web.get(tea_job).json() == {"status": "waiting", "reason": None}
    assert billing_worker(falconq_client).drain() == 1
    assert web.get(tea_job).json() == {"status": "acked", "reason": None}
    assert web.get(soup_job).json() == {"status": "dead", "reason": "soup has no price"}
    assert web.get("/jobs/1.0").status_code == 404


def test_retrying_another_consumer_bills_nobody_twice(web: TestClient, falconq_client: Client) -> None:
    post(web, TEA)
    assert billing_worker(falconq_client).drain() == 1
    [order] = falconq_client.pull(ORDERS, "analytics")
    order.reject("the warehouse is down")
    assert falconq_client.retry_jobs(ORDERS, "analytics", [order.id]).count == 1
    assert len(falconq_client.pull(ORDERS, "analytics", wait_ms=10_000)) == 1
    assert billing_worker(falconq_client).drain() == 0
    assert len(falconq_client.replay(INVOICES).messages) == 1
