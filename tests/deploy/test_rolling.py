"""Clients of a cluster whose pods are restarted, updated and drained one after the other.

Rules: order, waits and budget are the rendered ones.
"""

import asyncio
import copy
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support.clients import Http
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.releases import next_release
from tests.cluster.support.waiting import until
from tests.deploy.pods import Pod, Pods
from tests.deploy.rolling import TOPIC, check_everywhere
from tests.deploy.service import Service, Traffic
from tests.deploy.tools import only

MakePods = Callable[[], Pods]
RETRYING_RATE = int(os.environ.get("ROLLING_RATE", "100"))
"""Publishes a second; `.ci/run rolling-update` has 500."""
PLAIN_RATE = 50


async def roll(pods: Pods, resources: list[dict[str, Any]]) -> None:
    """As the controller updates: the last pod first, each after the one before was ready for long enough.

    Pods below the partition stay as they are, and so do those that have the image already.
    """
    pods.resources = resources
    stateful = only(resources, "StatefulSet")["spec"]
    assert stateful["updateStrategy"]["type"] == "RollingUpdate"
    partition = stateful["updateStrategy"].get("rollingUpdate", {}).get("partition", 0)
    for ordinal in reversed(range(partition, stateful["replicas"])):
        if pods.pods[f"falconq-{ordinal}"].image == pods.image:
            continue
        assert await pods.pods[f"falconq-{ordinal}"].delete() == 0
        await pods.wait_ready([pods.add(ordinal)])
        await asyncio.sleep(stateful["minReadySeconds"])


def may_evict(pods: Pods) -> bool:
    """Whether the disruption budget allows one pod less."""
    budget = int(only(pods.resources, "PodDisruptionBudget")["spec"]["maxUnavailable"])
    return sum(not pod.is_ready for pod in pods.pods.values()) < budget


async def drain(pods: Pods, pod: Pod) -> float:
    """As `kubectl drain` of the pod's machine: evicted when the budget allows it, and started elsewhere; the wait."""
    asked = time.monotonic()

    async def may_evict_now() -> bool:
        return may_evict(pods)

    await until("the budget allows an eviction", may_evict_now)
    waited = time.monotonic() - asked
    assert await pod.delete() == 0
    await pods.wait_ready([pods.add(int(pod.spec.name.rpartition("-")[2]))])
    return waited


async def test_pods_get_the_next_release_go_back_and_get_it_again_under_load_and_nothing_fails_or_is_lost(
    make_pods: MakePods, http: Http, ledger: Ledger, tmp_path: Path
) -> None:
    pods = make_pods()
    await pods.wait_ready(pods.start())
    release = await asyncio.to_thread(next_release, tmp_path)
    old, new = pods.image, pods.install(release.name, release.directory)
    held = copy.deepcopy(pods.resources)
    (container,) = only(held, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    container["env"].append({"name": "FALCONQ_LOG_LEVEL", "value": "debug"})
    updated = copy.deepcopy(held)
    only(held, "StatefulSet")["spec"]["updateStrategy"]["rollingUpdate"] = {"partition": 2}

    async def expect(version: int, awaited: list[str]) -> None:
        async def probe() -> bool:
            body = (await http.call("GET", f"{pods.pods['falconq-2'].url}/v1/cluster")).body
            return (body["clusterVersion"], body["awaitedUpgrades"]) == (version, awaited)

        await until(f"version {version}, waiting for {awaited}", probe)

    async with Service(pods) as service:
        retrying = Traffic(http, service, ledger, topic=TOPIC, rate=RETRYING_RATE, workers=50, does_retry=True)
        plain = Traffic(http, service, ledger, topic=TOPIC, rate=PLAIN_RATE, workers=10, does_retry=False)
        async with retrying, plain:
            await roll(pods, held)
            await expect(LATEST_VERSION, ["falconq-0", "falconq-1"])
            pods.image = old
            await roll(pods, held)
            await expect(LATEST_VERSION, [])
            pods.image = new
            await roll(pods, updated)
            await expect(LATEST_VERSION + 1, [])
    print(f"with retries: {retrying}\nwithout: {plain}")
    assert all(pod.spec.environment["FALCONQ_LOG_LEVEL"] == "debug" for pod in pods.pods.values())
    assert not retrying.failed
    assert retrying.took
    assert plain.took
    await check_everywhere(http, pods, ledger)
    assert [pod.restart_count for pod in pods.pods.values()] == [0, 0, 0]


async def test_two_machines_that_are_drained_at_once_give_up_one_pod_after_the_other(
    make_pods: MakePods, http: Http, ledger: Ledger
) -> None:
    pods = make_pods()
    first, second, _ = members = pods.start()
    await pods.wait_ready(members)
    async with Service(pods) as service:
        traffic = Traffic(http, service, ledger, topic=TOPIC, rate=100, workers=10, does_retry=True)
        async with traffic:
            one = asyncio.create_task(drain(pods, first))
            await asyncio.sleep(0)
            waits = await asyncio.gather(one, drain(pods, second))
    print(f"{traffic}; the second drain waited {waits[1]:.1f} s")
    assert waits[1] > first.spec.serve_on_seconds
    assert not traffic.failed
    await check_everywhere(http, pods, ledger)
