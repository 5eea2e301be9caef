"""The labels follow each shard's leader, even while pods are missing or silent."""

import socket

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chaos.labeller import PERIOD_SECONDS, STATUS_SECONDS, Labeller, Pods

PODS = ("falconq-0", "falconq-1", "falconq-2")


class World:
    """Serves each node's status under /POD, and the Kubernetes API for the pods that exist."""

    def __init__(self):
        self.views = dict.fromkeys(PODS, (1, "falconq-0"))
        self.started_at = {}
        self.labels = dict.fromkeys(PODS, "")
        self.broken = set()
        self.patch_count = 0
        self.logged = []

    async def status(self, request):
        pod = request.match_info["pod"]
        term, leader = self.views[pod]
        return web.json_response({"term": term, "leader": leader, "startedAt": self.started_at.get(pod, "first")})

    async def patch(self, request):
        pod = request.match_info["pod"]
        assert request.headers["Authorization"] == "Bearer token"
        assert request.content_type == "application/merge-patch+json"
        self.patch_count += 1
        if pod in self.broken or pod not in self.labels:
            return web.Response(status=500 if pod in self.broken else 404)
        self.labels[pod] = (await request.json())["metadata"]["labels"]["falconq.io/role"]
        return web.json_response({})


@pytest.fixture
def world():
    return World()


@pytest.fixture
async def labeller(world, monkeypatch):
    monkeypatch.setattr("chaos.labeller.STATUS_SECONDS", 2.0)
    app = web.Application()
    app.add_routes([web.get("/{pod}/v1/cluster", world.status), web.patch("/pods/{pod}", world.patch)])
    async with TestServer(app) as server, aiohttp.ClientSession() as session:
        url = f"http://127.0.0.1:{server.port}"
        made = Labeller(session, Pods(session, url, lambda: "token"), world.logged.append)
        made.shards = {"shard-0": {pod: f"{url}/{pod}" for pod in PODS}}
        yield made


def roles(leader):
    return {pod: "leader" if pod == leader else "follower" for pod in PODS}


async def test_one_update_labels_a_new_leader(world, labeller):
    await labeller.update()
    assert world.labels == roles("falconq-0")
    # The old leader is cut off, and does not know yet.
    world.views |= {"falconq-1": (2, "falconq-2"), "falconq-2": (2, "falconq-2")}
    await labeller.update()
    assert world.labels == roles("falconq-2")
    assert PERIOD_SECONDS + STATUS_SECONDS < 1


async def test_it_is_ready_only_once_the_leader_is_labelled(labeller):
    assert not labeller.has_labelled_leaders
    await labeller.update()
    assert labeller.has_labelled_leaders


async def test_each_shard_has_its_own_leader(world, labeller):
    labeller.shards["shard-1"] = {"falconq-2": labeller.shards["shard-0"].pop("falconq-2")}
    world.views["falconq-2"] = (7, "falconq-2")
    await labeller.update()
    assert world.labels == {"falconq-0": "leader", "falconq-1": "follower", "falconq-2": "leader"}


async def test_a_missing_pod_delays_no_other_and_is_labelled_when_it_returns(world, labeller):
    del world.labels["falconq-0"]
    world.views = dict.fromkeys(PODS, (2, "falconq-1"))
    await labeller.update()
    assert world.labels == {"falconq-1": "leader", "falconq-2": "follower"}
    world.labels["falconq-0"] = ""
    await labeller.update()
    assert world.labels == roles("falconq-1")
    assert world.logged == []


async def test_only_a_replaced_pod_is_patched_again(world, labeller):
    await labeller.update()
    world.labels["falconq-1"], world.started_at["falconq-1"] = "", "later"
    await labeller.update()
    assert world.labels == roles("falconq-0")
    assert world.patch_count == len(PODS) + 1


async def test_a_failing_patch_is_logged_once_and_the_other_pods_are_labelled(world, labeller):
    world.broken = {"falconq-0"}
    await labeller.update()
    await labeller.update()
    assert world.labels == {**roles("falconq-0"), "falconq-0": ""}
    (line,) = world.logged
    assert "falconq-0 was not labelled" in line


async def test_a_silent_node_does_not_block_the_update(world, labeller):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        labeller.shards["shard-0"]["falconq-0"] = f"http://127.0.0.1:{silent.getsockname()[1]}"
        world.views = dict.fromkeys(PODS, (3, "falconq-2"))
        await labeller.update()
    assert world.labels == roles("falconq-2")


async def test_labels_stay_while_no_leader_is_known(world, labeller):
    await labeller.update()
    world.views = dict.fromkeys(PODS, (5, None))
    await labeller.update()
    assert world.labels == roles("falconq-0")


async def test_the_known_members_stay_while_discovery_fails(world, labeller):
    known = labeller.shards
    await labeller.discover(known["shard-0"]["falconq-0"])
    assert labeller.shards == known
    assert "404" in world.logged[0]
