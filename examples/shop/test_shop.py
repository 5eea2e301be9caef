"""A handler is tested alone, and the whole application with a real node and the roles that it has in production."""

from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest
from billing import bill, handlers
from fastapi.testclient import TestClient
from models import ORDERS, Order
from web import app

from falconq_cluster.client import Client
from falconq_cluster.testing import drain_flow, make_job

pytestmark = pytest.mark.falconq_roles("publish:shop.orders", "track:shop.*")
TEA = Order(id=uuid4(), items=["tea", "cake"])


@pytest.fixture
def web(request: pytest.FixtureRequest) -> Iterator[TestClient]:
    request.getfixturevalue("falconq_url")  # The node must run before the application starts.
    with TestClient(app, headers={"Customer": "acme"}) as started:
        yield started


@pytest.fixture
def billing(falconq_client_with: Callable[..., Client]) -> Client:
    return falconq_client_with("consume:shop.*", "publish:shop.items", "publish:shop.invoices")


def place(web: TestClient, order: Order) -> str:
    """Returns the id of the order's job."""
    return web.post("/orders", json=order.model_dump(mode="json")).headers["Location"].removeprefix("/jobs/")


def test_the_total_is_the_sum_of_the_prices() -> None:
    assert bill(make_job(TEA.id, step_results=[450, 380])).total_cents == 830


def test_an_order_that_is_sent_twice_gets_one_invoice(web: TestClient, billing: Client) -> None:
    job = place(web, TEA)
    assert place(web, TEA) == job
    assert drain_flow(billing, ORDERS, job, handlers).succeeded == 4
    assert web.get(f"/jobs/{job}").json()["invoice"]["total_cents"] == 830


def test_another_order_with_the_same_id_is_refused(web: TestClient) -> None:
    place(web, TEA)
    assert web.post("/orders", json={"id": str(TEA.id), "items": ["tea"]}).status_code == 409


def test_only_its_customer_sees_and_cancels_an_order(web: TestClient, billing: Client) -> None:
    job, (orders, items, invoices) = place(web, TEA), handlers.workers(billing)
    orders.drain()
    for method in ("GET", "DELETE"):
        assert web.request(method, f"/jobs/{job}", headers={"Customer": "globex"}).status_code == 404
    assert web.get(f"/jobs/{job}").json() == {"status": "running", "done": 1, "total": 4}
    assert web.delete(f"/jobs/{job}").json() == {"status": "cancelled"}
    assert items.drain() + invoices.drain() == 0


def test_the_invoice_names_the_items_that_have_failed(web: TestClient, billing: Client) -> None:
    job = place(web, Order(id=uuid4(), items=["tea", "soup", "cake"]))
    assert drain_flow(billing, ORDERS, job, handlers).dead == 1
    invoice = web.get(f"/jobs/{job}").json()["invoice"]
    assert (invoice["total_cents"], invoice["failures"]) == (830, {"2": "soup has no price"})
