"""The route that moves leadership; the move itself is tested where it is made."""

import pytest

from falconq_cluster.server.storage.store import StoreClosedError
from tests.unit.server.gateway.rig import Rig, running_gateway

PATH = "/v1/cluster/leader"


async def test_a_member_that_takes_over_is_answered_with_the_cluster_as_it_is_then() -> None:
    async with running_gateway() as rig, rig.session.post(rig.url + PATH, json={"to": "n3"}) as response:
        assert (response.status, (await response.json())["leader"]) == (200, "n3")
        assert response.headers["FalconQ-Leader"] == "n3"


async def test_a_member_that_does_not_take_over_is_named_with_who_leads_and_can_be_asked_again() -> None:
    async with running_gateway() as rig:
        rig.node.takes_over = False
        async with rig.session.post(rig.url + PATH, json={"to": "n3"}) as response:
            problem = await response.json(content_type=None)
            assert (response.status, problem["code"], problem["retryable"]) == (503, "leader_not_moved", True)
            assert "n3 did not take over" in problem["detail"]
            assert "the leader is n2" in problem["detail"]
            assert response.headers["Retry-After"]


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (b"", "'to'"),
        (b"{}", "'to'"),
        (b'{"to":"n9"}', "no member: use n1, n2, n3"),
        (b'{"to":null}', "'to'"),
        (b'{"to":"n1","force":true}', "'force'"),
        (b"{", "not valid JSON"),
    ],
)
async def test_what_is_wrong_is_refused_with_a_sentence(body: bytes, says: str) -> None:
    async with running_gateway() as rig:
        async with rig.session.post(
            rig.url + PATH, data=body, headers={"Content-Type": "application/json"}
        ) as response:
            assert response.status == 400
            assert says in (await response.json(content_type=None))["detail"]
        assert rig.node.leader == "n2"


async def test_a_store_that_is_replaced_while_it_is_read_is_no_defect(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read() -> None:
        raise StoreClosedError("this store is retired")

    monkeypatch.setattr(rig.service, "topics", read)
    async with rig.session.get(f"{rig.url}/topics") as response:
        assert response.status == 503
        assert (await response.json(content_type=None))["code"] == "not_ready"


async def test_a_change_that_meets_a_replaced_store_may_have_happened(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def purge(*_arguments: object, **_settings: object) -> None:
        raise StoreClosedError("this store is retired")

    monkeypatch.setattr(rig.service, "purge_topic", purge)
    async with rig.session.post(f"{rig.url}/v1/topics/t/purge") as response:
        assert response.status == 504
        assert (await response.json(content_type=None))["code"] == "unknown_outcome"


async def test_events_are_shown_to_those_who_may_see_their_topic() -> None:
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        rig.tokens.give("app-1", "consume:orders")
        for token, names in (("of-admins", ["topic_deleted", "leader_changed"]), ("app-1", ["leader_changed"])):
            headers = {"Authorization": f"Bearer {token}"}
            async with rig.session.get(f"{rig.url}/v1/cluster/events", headers=headers) as response:
                answer = await response.json()
            assert [event["event"] for event in answer["events"]] == names
        async with rig.session.get(f"{rig.url}/v1/cluster/events?max=1", headers=headers) as response:
            assert len((await response.json())["events"]) == 1
