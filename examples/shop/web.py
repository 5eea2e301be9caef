"""The web application, which accepts orders and tells how their billing went."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request, Response
from models import ORDERS, Order

from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.client.errors import BadRequest, KeyReused, MessageNotFound, TopicNotFound


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with AsyncClient.from_env(timeout_s=5) as client:
        app.state.queue = client
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(order: Order, request: Request, response: Response) -> dict[str, bool]:
    queue: AsyncClient = request.app.state.queue
    try:
        published = await queue.publish(
            ORDERS, order, partition_key=order.customer, idempotency_key=order.id, keep_outcome_ms="1d"
        )
    except KeyReused as error:
        raise HTTPException(409, "Another order has this id.") from error
    except ProblemError as error:
        raise HTTPException(503, "The order is not confirmed. Send it again with the same id.") from error
    response.headers["Location"] = f"/jobs/{published.id}"
    return {"duplicate": published.duplicate}


@app.get("/jobs/{job_id}")
async def billing_state(job_id: str, request: Request) -> dict[str, str | None]:
    queue: AsyncClient = request.app.state.queue
    try:
        job = await queue.job(ORDERS, job_id)
    except (BadRequest, MessageNotFound, TopicNotFound) as error:
        raise HTTPException(404, "This job is not known, or has ended more than a day ago.") from error
    except ProblemError as error:
        raise HTTPException(503, "The job's state is not available. Ask again.") from error
    return {"status": job.status, "reason": job.reason}
