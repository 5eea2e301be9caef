"""A consume that was given up may take messages later: the client asks under its id until it has some."""

from contextlib import suppress
from inspect import isawaitable
from typing import Any

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import NoLeader
from tests.unit.client.script import delivery, reply


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_an_id_is_used_until_an_answer_has_messages(kind: Any) -> None:
    answers: list[list[Any] | None] = [None, [], [delivery(0)], []]
    ids: list[str] = []

    def ask(call: Call[Any]) -> Any:
        ids.append(call.target.partition("attempt=")[2])
        if (messages := answers.pop(0)) is None:
            raise NoLeader("none")
        return call.read(reply({"messages": messages}))

    async def ask_later(call: Call[Any]) -> Any:
        return ask(call)

    client = kind()
    client.ask = ask if kind is Client else ask_later
    while answers:
        with suppress(NoLeader):
            if isawaitable(consumed := client.consume("t", "c")):
                await consumed
    assert ids[0] == ids[1] == ids[2] != ids[3]
