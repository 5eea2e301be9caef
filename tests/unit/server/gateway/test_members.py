"""Members are added, replaced and removed through any node."""

import pytest

from tests.unit.server.gateway.rig import running_gateway

PATH = "/v1/cluster/members"


async def test_a_new_member_is_asked_for_with_its_address_and_whom_it_replaces() -> None:
    async with running_gateway() as rig:
        for body in ({"id": "n4", "address": "h:7000"}, {"id": "n5", "address": "[::1]:7000", "replaces": "n2"}):
            async with rig.session.post(rig.url + PATH, json=body) as response:
                assert (response.status, (await response.json())["node"]) == (200, "n1")
        assert rig.node.asked_for == [("n4", "h:7000", None), ("n5", "[::1]:7000", "n2")]


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"id": "-", "address": "h:7000"}, "id"),
        ({"id": "n4", "address": "h"}, "address"),
        ({"id": "n4", "address": "h:0"}, "address"),
        ({"id": "n4", "address": "0.0.0.0:7000"}, "address"),
        ({"id": "n4", "address": "h:1", "replaces": "n4"}, "replaces"),
    ],
)
async def test_what_no_member_can_be_is_refused(body: dict[str, str], field: str) -> None:
    async with running_gateway() as rig, rig.session.post(rig.url + PATH, json=body) as response:
        problem = await response.json(content_type=None)
        assert (response.status, problem["details"]["field"]) == (400, field)
        assert not rig.node.asked_for


async def test_a_member_is_removed_and_a_stranger_is_not() -> None:
    async with running_gateway() as rig:
        async with rig.session.delete(f"{rig.url}{PATH}/n3") as response:
            assert response.status == 200
        async with rig.session.delete(f"{rig.url}{PATH}/n9") as response:
            assert (response.status, (await response.json(content_type=None))["code"]) == (404, "member_not_found")
        assert rig.node.asked_for == [("n3",)]
