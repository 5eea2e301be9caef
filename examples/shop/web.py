"""The web application, which accepts orders, tells how far they are, and cancels them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Header, Request, Response
from fastapi.responses import JSONResponse
from models import INVOICES, ORDERS, Order

from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.client.errors import BadRequest, KeyReused, MessageNotFound


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    async with AsyncClient.from_env(timeout_s=5) as client:
        yield {"client": client}


def client_of(request: Request) -> AsyncClient:
    client: AsyncClient = request.state.client
    return client


app = FastAPI(lifespan=lifespan)
SharedClient = Annotated[AsyncClient, Depends(client_of)]
Customer = Annotated[str, Header(min_length=1)]  # A real shop takes the customer from its session.


@app.post("/orders", status_code=202)
async def place_order(order: Order, customer: Customer, client: SharedClient, response: Response) -> dict[str, bool]:
    published = await ORDERS.publish(client, order, partition_key=customer, idempotency_key=order.id)
    response.headers["Location"] = f"/jobs/{published.id}"
    return {"duplicate": published.duplicate}


@app.get("/jobs/{job_id}")
async def show_order(job_id: str, customer: Customer, client: SharedClient) -> dict[str, object]:
    flow = await ORDERS.flow_progress(client, job_id, final_queue=INVOICES, partition_key=customer)
    if flow.flow_status == "succeeded":
        return {"status": flow.flow_status, "invoice": flow.result}
    return {"status": flow.flow_status, "done": flow.succeeded + flow.failed, "total": flow.total}


@app.delete("/jobs/{job_id}")
async def cancel_order(job_id: str, customer: Customer, client: SharedClient) -> dict[str, str]:
    return {"status": (await ORDERS.cancel_flow(client, job_id, partition_key=customer)).flow_status}


@app.exception_handler(ProblemError)
async def explain(_request: Request, error: ProblemError) -> Response:
    if isinstance(error, KeyReused):
        return JSONResponse({"detail": "Another order has this id."}, 409)
    if isinstance(error, BadRequest | MessageNotFound):
        return JSONResponse({"detail": "This order is not known, or is older than a day."}, 404)
    return JSONResponse({"detail": "The request is not confirmed. Send it again unchanged."}, 503)
