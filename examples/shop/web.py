"""The web application, which accepts orders."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from models import ORDERS, Order

from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.client.errors import KeyReused


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with AsyncClient.from_env(timeout_s=5) as client:
        app.state.queue = client
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(order: Order, request: Request) -> dict[str, bool]:
    queue: AsyncClient = request.app.state.queue
    try:
        published = await queue.publish(ORDERS, order, partition_key=order.customer, idempotency_key=order.id)
    except KeyReused as error:
        raise HTTPException(409, "Another order has this id.") from error
    except ProblemError as error:
        raise HTTPException(503, "The order is not confirmed. Send it again with the same id.") from error
    return {"duplicate": published.duplicate}
