"""A gateway on which each request finds what the examples of the OpenAPI document name."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from msgspec.structs import replace

from falconq_cluster.server.broker.api.message import MessageId
from tests.unit.server.broker.loopback import settled
from tests.unit.server.gateway.rig import Rig, ask, running_gateway

ORDERS = "/v1/topics/orders"
BILLING = f"{ORDERS}/consumers/billing"
NONCE = bytes.fromhex("3f2a9c4e8b7d61500f1e2d3c4b5a6978")


@asynccontextmanager
async def gateway_for_examples(admin_tokens: Sequence[str] = (), **settings: Any) -> AsyncIterator[Rig]:
    """The examples delete what others need, so each request about topics gets a new cluster."""
    headers = {"Authorization": f"Bearer {admin_tokens[0]}"} if admin_tokens else {}
    async with running_gateway(has_lane=False, admin_tokens=admin_tokens, **settings) as rig:

        async def prepare(path: str) -> None:
            if path.startswith((f"{ORDERS}/", "/v1/pull", "/topic")) or path == ORDERS:
                rig.gateway.before_request = None
                await _prepare(rig, path, headers)
                rig.gateway.before_request = prepare

        await ask(rig, "PUT", f"{ORDERS}/sqs-queue", {}, **headers)  # The queues stay in the first cluster.
        rig.gateway.before_request = prepare
        yield rig


async def _prepare(rig: Rig, target: str, headers: dict[str, str]) -> None:
    async def send(method: str, path: str, body: object = None) -> Any:
        status, response, _ = await ask(rig, method, path, body, **headers)
        assert status < 300, response
        return response

    broker, cluster = rig.service, settled("n1", leader="n1")
    broker.use(cluster)
    broker.schedules.charge_runs_to(rig.gateway.access.usages)
    cluster.lead.engine.random_bytes = lambda count: NONCE[:count]
    broker.add_topic("orders", levels=("low", "normal", "high"))
    while broker.next_index < 9:
        cluster.add_empty_entry()
    assert (await send("POST", f"{ORDERS}/messages", {"message": 1, "delayMs": 60_000}))["id"] == "9.0"
    broker.add_topic("urgent")
    await send("PUT", BILLING, {"start": "latest"})
    await send("PUT", f"{ORDERS}/schedules/nightly", {"cron": "@daily", "message": 1})
    if target.endswith("/reopen"):
        await _lease_answered_question(send)
        return
    await send("POST", f"{ORDERS}/messages:batch", [{"message": 1}] * 9)
    if target.endswith("/consume"):
        return  # A consumer with messages in flight can't consume.
    *_, last = (await send("POST", f"{BILLING}/pull", {"max": 8}))["deliveries"]
    await send("POST", f"{BILLING}/ack", {"reject": [{"id": last["lease"]["id"]}]})
    (letter,) = (await send("GET", f"{ORDERS}/dead-letters"))["deadLetters"]
    # The examples give a dead letter and the delayed message the same id.
    dead = MessageId(*map(int, letter["id"].split(".")))
    redrive, delete = broker.selections.redrive, broker.selections.delete
    broker.selections.redrive = lambda selection, **options: redrive(replace(selection, ids=[dead]), **options)
    broker.selections.delete = lambda selection: delete(replace(selection, ids=[dead]))
    if target.endswith("/unique"):
        await send("POST", f"{ORDERS}/messages", {"message": 1, "uniqueKey": "doc-7"})
    if "/steps" in target:
        kept = await send("POST", f"{ORDERS}/messages", {"message": 1, "keepOutcomeMs": 60_000})
        job, steps = MessageId.of(kept["id"]), broker.steps
        steps.look_up, steps.progress, steps.cancel, steps.dead, steps.answer = (
            lambda request, *more, ask=ask: ask(replace(request, job=replace(request.job, id=job)), *more)
            for ask in (steps.look_up, steps.progress, steps.cancel, steps.dead, steps.answer)
        )
    broker.end_waits()  # An event stream then ends after its first messages.


async def _lease_answered_question(send: Callable[..., Awaitable[Any]]) -> None:
    """The question's step gets offset 5, which the example's lease names."""
    first = await send("POST", f"{ORDERS}/messages", {"message": 1, "keepOutcomeMs": 60_000})
    (job,) = (await send("POST", f"{BILLING}/pull", {"max": 1}))["deliveries"]
    await send("POST", f"{ORDERS}/messages:batch", [{"message": 1}] * 4)
    question = {"topic": "orders", "messages": [{"message": 1, "delayMs": 60_000}], "questions": [""]}
    await send("POST", f"{BILLING}/forward", {"ack": [job["lease"]["id"]], **question})
    await send("POST", f"{ORDERS}/messages/{first['id']}/steps/answer", {"topic": "orders", "answer": True})
    await send("POST", f"{BILLING}/pull", {"max": 5})
