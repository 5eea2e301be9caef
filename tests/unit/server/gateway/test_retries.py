"""A request that is sent again with its key or attempt changes nothing and is answered the same."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.server.gateway.parsing.cloudevents import CLOUDEVENT_BATCH_JSON, CLOUDEVENT_JSON
from tests.publishing import LENIENT
from tests.unit.server.gateway.real_broker import PULL, Http, Sent, without_marks

MESSAGES = st.fixed_dictionaries(
    {"message": st.integers(0, 9)}, optional={"priority": st.sampled_from(["low", "high"]), "ttlMs": st.just(60_000)}
)
KEYS = st.sampled_from(["a", "b", '"a"', "a.0"]).map(lambda key: {"Idempotency-Key": key})
PUBLISHES = st.builds(
    lambda path, body, headers: Sent("POST", path, body, headers),
    st.sampled_from(["/topic/t/publish", "/v1/topics/t/messages"]),
    MESSAGES,
    KEYS,
)
SEQUENCES = MESSAGES.map(
    lambda body: Sent("POST", "/v1/topics/t/messages", body | {"producer": {"id": "p", "sequence": 1}})
)
BATCHES = st.builds(
    lambda query, bodies, headers: Sent("POST", f"/v1/topics/t/messages:batch{query}", bodies, headers),
    st.sampled_from(["", "?atomic=true"]),
    st.lists(MESSAGES, min_size=1, max_size=3),
    KEYS,
)
ATTEMPTS = st.sampled_from([{"attempt": "x"}, {"attempt": "7", "worker": "w"}])
CONSUMES = st.builds(
    lambda attempt, count: Sent(
        "POST", f"/topic/t/consume?consumerID=c&max={count}" + "".join(f"&{name}={to}" for name, to in attempt.items())
    ),
    ATTEMPTS,
    st.integers(1, 3),
)
PULLS = st.builds(
    lambda attempt, count: Sent("POST", PULL, {"autoCommit": True, "max": count} | attempt), ATTEMPTS, st.integers(1, 3)
)
OTHERS = st.sampled_from(
    [
        Sent("POST", "/v1/topics/t/messages", {"message": "other"}),
        Sent("POST", "/topic/t/consume?consumerID=other&max=2"),
        Sent("POST", PULL, {"autoCommit": True}),
        Sent("POST", "/v1/topics/t/messages", {"message": "keyed"}, {"Idempotency-Key": "other"}),
    ]
)


@pytest.mark.slow
@given(
    first=PUBLISHES | SEQUENCES | BATCHES | CONSUMES | PULLS,
    others=st.lists(OTHERS, max_size=3),
    nodes=st.tuples(st.integers(0, 1), st.integers(0, 1)),
)
def test_a_repeat_with_its_key_or_attempt_changes_nothing_and_gets_the_same_answer(
    first: Sent, others: list[Sent], nodes: tuple[int, int]
) -> None:
    async def check() -> None:
        http = Http()
        for number in range(5):
            await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": number, "priority": number % 2}))
        answer = await http.ask(first, nodes[0])
        assert isinstance(answer, dict), answer
        for other in others:
            await http.ask(other)
        before = await http.state()
        assert without_marks(await http.ask(first, nodes[1])) == without_marks(answer)
        assert await http.state() == before

    asyncio.run(check())


def test_keys_of_batches_and_of_single_messages_are_apart() -> None:
    async def check() -> None:
        http = Http()
        one, two = {"message": 1}, [{"message": 2}]
        batch = "/v1/topics/t/messages:batch"
        for key in ("a", "a.0", "a0"):
            headers = {"Idempotency-Key": key}
            answers = [
                await http.ask(Sent("POST", "/v1/topics/t/messages", one, headers)),
                (await http.ask(Sent("POST", batch, two, headers)))["results"][0],
                (await http.ask(Sent("POST", f"{batch}?atomic=true", two, headers)))["results"][0],
            ]
            assert [answer["duplicate"] for answer in answers] == [False] * 3

    asyncio.run(check())


def test_an_event_whose_source_and_id_were_used_is_told_so_and_not_of_a_key_that_it_never_sent() -> None:
    async def check() -> None:
        http = Http()
        event = {"specversion": "1.0", "id": "1", "source": "/till", "type": "t"}
        one, many = {"Content-Type": CLOUDEVENT_JSON}, {"Content-Type": CLOUDEVENT_BATCH_JSON}
        messages = "/v1/topics/t/messages"
        assert (await http.ask(Sent("POST", messages, event | {"data": 1}, one)))["duplicate"] is False
        refused = await http.refusal(Sent("POST", messages, event | {"data": 2}, one))
        strict = await http.refusal(Sent("POST", f"{messages}:batch", [event | {"data": 2}], many))
        lenient = await http.ask(Sent("POST", f"{messages}:batch", [event | {"data": 2}], many | LENIENT))
        for text in (refused.message, strict.message, lenient["results"][0]["detail"]):
            assert text.startswith("source and id of the event were used for another message"), text

    asyncio.run(check())


def test_consume_is_refused_while_messages_are_leased() -> None:
    async def check() -> None:
        http = Http()
        for number in range(2):
            await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": number}))
        leased = await http.ask(Sent("POST", PULL))
        consume = Sent("POST", "/topic/t/consume?consumerID=c")
        assert await http.ask(consume) == "messages_in_flight"
        ack = Sent("POST", "/v1/topics/t/consumers/c/ack", {"ack": [leased["deliveries"][0]["lease"]["id"]]})
        assert await http.ask(ack) == {"ok": 1, "failed": []}
        assert [message["message"] for message in (await http.ask(consume))["messages"]] == [1]

    asyncio.run(check())


def test_a_released_message_comes_again_and_counts_as_no_failure() -> None:
    async def check() -> None:
        http = Http()
        await http.ask(Sent("POST", "/v1/topics/t/messages", {"message": 1}))
        for _ in range(3):
            (delivery,) = (await http.ask(Sent("POST", PULL)))["deliveries"]
            assert delivery["deliveryCount"] == 1
            release = Sent("POST", "/v1/topics/t/consumers/c/ack", {"release": [delivery["lease"]["id"]]})
            assert (await http.ask(release))["ok"] == 1

    asyncio.run(check())
