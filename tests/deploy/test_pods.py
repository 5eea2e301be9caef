"""Pods that run exactly as rendered are a cluster, and the probes mean what they say.

The rendered StatefulSet runs with processes in place of containers, and network namespaces in place of pods.
Rules: nothing is set that was not rendered; a probe's times are the rendered ones.
"""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.certificates import Authority
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.waiting import until
from tests.deploy.chart import template
from tests.deploy.pods import Pod, Pods
from tests.deploy.podspec import ConfigError, pod_spec
from tests.deploy.tools import only, shipped, tool

MakePods = Callable[..., Pods]


async def publish(http: Http, pod: Pod, *texts: str) -> int:
    """Publishes each; the largest log index."""
    url = f"{pod.url}/topic/t/publish"
    answers = await asyncio.gather(*(http.call("POST", url, json={"message": text}) for text in texts))
    assert {answer.status for answer in answers} == {200}, answers
    return max(int(answer.body["index"]) for answer in answers)


async def cluster_view(http: Http, pod: Pod) -> Answer:
    return await http.call("GET", f"{pod.url}/v1/cluster")


async def count_of(http: Http, pod: Pod, *, index: int = 0) -> int:
    """Messages in the topic, as the pod shows them once it has applied this index."""
    answer = await http.call("GET", f"{pod.url}/topics/t/partitions", headers={"FalconQ-Min-Index": str(index)})
    return int(answer.body["partitions"][0]["nextOffset"])


async def test_pods_as_rendered_form_a_cluster_and_one_that_moves_to_another_address_is_found(
    make_pods: MakePods, http: Http
) -> None:
    pods = make_pods()
    first, second, third = members = pods.start()
    print(f"ready after {await pods.wait_ready(members):.1f} s")
    await publish(http, first, "before")
    view = (await cluster_view(http, second)).body
    advertised = {f"{pod.name}.falconq-peers.falconq.svc:8080" for pod in members}
    assert {node["httpAddress"] for node in view["nodes"]} == advertised
    old, started = third.address, time.monotonic()
    assert await third.delete() == 0
    stopped = time.monotonic() - started
    assert stopped < third.spec.serve_on_seconds + 10
    third = pods.add(2)
    assert third.address != old
    ready = await pods.wait_ready([third])
    print(f"a deleted pod ended after {stopped:.1f} s, and was ready elsewhere after {ready:.1f} s")
    index = await publish(http, third, "after")
    seen = await http.call("GET", f"{first.url}/topic/t/peek?batch=10", headers={"FalconQ-Min-Index": str(index)})
    assert [message["message"] for message in seen.body["messages"]] == ["before", "after"]
    assert [pod.restart_count for pod in pods.pods.values()] == [0, 0, 0]


async def test_a_stopped_process_becomes_not_ready_is_restarted_and_comes_back(make_pods: MakePods, http: Http) -> None:
    pods = make_pods()
    members = pods.start()
    await pods.wait_ready(members)
    await publish(http, members[0], "kept")
    hung = members[0]
    hung.process.send_signal(signal.SIGSTOP)
    stopped = time.monotonic()

    async def is_unready() -> bool:
        return not hung.is_ready

    async def is_restarted() -> bool:
        return hung.restart_count == 1

    await until("the pod is not ready", is_unready)
    unready = time.monotonic() - stopped
    assert hung.restart_count == 0, "out of the endpoints first"
    await until("the pod is restarted", is_restarted)
    print(f"a stopped process was not ready after {unready:.1f} s, restarted after {time.monotonic() - stopped:.1f} s")
    assert hung.exit_codes == [-signal.SIGKILL]
    await pods.wait_ready(members)
    assert await count_of(http, hung) == 1
    assert [pod.restart_count for pod in members] == [1, 0, 0]


async def test_a_node_without_a_quorum_stays_alive_and_not_ready(make_pods: MakePods, http: Http) -> None:
    pods = make_pods()
    left, *others = members = pods.start()
    await pods.wait_ready(members)
    for pod in others:
        await pod.kill()

    async def is_unready() -> bool:
        return not left.is_ready

    await until("the pod is not ready", is_unready)
    liveness = left.spec.probes["liveness"]
    enough = (liveness.failure_threshold + 1) * (liveness.period_seconds + liveness.timeout_seconds)
    until_then = time.monotonic() + enough

    async def is_over() -> bool:
        assert not left.is_ready
        assert left.restart_count == 0
        return time.monotonic() > until_then

    await until("liveness was asked often enough to restart", is_over, timeout=enough + 60)
    assert (await http.call("GET", f"{left.url}/livez")).status == 200
    answer = await http.call("GET", f"{left.url}/readyz")
    assert answer.status == 503
    code, said = await left.execute("falconq", "ready")
    assert (code, said.splitlines()) == (1, answer.body["reasons"]), "the command says why, in the container"
    pods.add(1)
    await pods.wait_ready([left])
    assert left.restart_count == 0
    assert await left.execute("falconq", "ready") == (0, "ready\n")


async def test_a_node_that_lags_is_not_ready_until_it_has_caught_up(make_pods: MakePods, http: Http) -> None:
    tool("iptables")
    pods = make_pods()
    first, _, third = members = pods.start()
    await pods.wait_ready(members)
    await third.kill()
    for number in range(20):
        await publish(http, first, *(f"{number}-{place}-" + "x" * 2000 for place in range(200)))
    before = (await cluster_view(http, first)).body["commitIndex"]

    async def says_that_it_lags() -> bool:
        try:
            answer = await http.call("GET", f"{third.url}/readyz")
        except OSError:
            return False
        assert answer.status == 503, "ready before it had caught up"
        return bool(answer.body["reasons"] == ["the node is catching up with the leader's log"])

    async def is_ready() -> bool:
        return (await http.call("GET", f"{third.url}/readyz")).status == 200

    # Left alone, it may catch up before it is asked for the first time.
    with pods.network.dropping_large_packets(third.name):
        third = pods.add(2)
        await until("the pod says that it lags", says_that_it_lags)
    await until("the pod is ready", is_ready)
    assert (await cluster_view(http, third)).body["appliedIndex"] >= before, "ready before it had caught up"
    assert await count_of(http, third) == 4000


async def test_a_pod_whose_volume_was_deleted_is_ready_again_once_it_has_everything(
    make_pods: MakePods, http: Http
) -> None:
    pods = make_pods()
    first, second, third = members = pods.start()
    await pods.wait_ready(members)
    await publish(http, first, *(f"kept-{number}" for number in range(200)))
    assert await second.delete() == 0
    shutil.rmtree(second.volume)
    second = pods.add(1)

    async def is_ready() -> bool:
        if second.is_ready:
            assert await count_of(http, second) == 200, "ready before it had everything"
        return second.is_ready

    await until("the pod is ready", is_ready)
    # Its disk counts: with it and one other there is a majority.
    await third.kill()
    index = await publish(http, second, "after")
    assert await count_of(http, first, index=index) == 201


async def test_a_pod_that_is_told_to_end_serves_on_until_the_others_are_enough_without_it(
    make_pods: MakePods, http: Http
) -> None:
    """A rollout begins with the last pod, also while the first one is down."""
    pods = make_pods()
    first, second, third = members = pods.start()
    await pods.wait_ready(members)
    await publish(http, second, "before")
    await first.kill()

    async def has_noticed() -> bool:
        answer = await http.call("GET", f"{third.url}/v1/health/quorum-critical")
        return answer.status == 503

    await until("the third pod knows that it is needed", has_noticed)
    ending = asyncio.create_task(third.delete())
    enough = time.monotonic() + third.spec.serve_on_seconds + 2

    async def is_over() -> bool:
        assert third.process.poll() is None
        return time.monotonic() > enough

    await until("it would have ended without the first", is_over)
    await publish(http, third, "while two of three are left")
    assert third.pre_stopped is None
    first = pods.add(0)
    await pods.wait_ready([first])
    assert await ending == 0
    assert third.pre_stopped == (0, "it may be stopped\n")
    await publish(http, first, "without the third")


async def test_a_pod_that_kubectl_scale_adds_is_no_member_and_says_so(make_pods: MakePods) -> None:
    pods = make_pods()
    stranger = pods.add(3)

    async def has_ended() -> bool:
        return bool(stranger.exit_codes)

    await until("the pod ended", has_ended)
    assert stranger.exit_codes[0] == 78
    assert "node_id is 'falconq-3', but peers has only falconq-0, falconq-1, falconq-2" in stranger.log.read_text()


def test_a_pod_waits_for_the_secret_and_names_it() -> None:
    with pytest.raises(ConfigError, match='secret "falconq-cluster-secret" not found'):
        pod_spec(shipped(), "falconq-0", secrets={}, address="")


async def test_secured_pods_form_a_cluster_that_wants_a_token(make_pods: MakePods, tmp_path: Path) -> None:
    resources = template({"tls": {"enabled": True, "certManager": {"enabled": True}}})
    names = only(resources, "Certificate")["spec"]["dnsNames"]
    files = Authority().write(tmp_path / "tls", *names)
    pods = make_pods(resources, falconq_tls={file.name: file.read_text() for file in files.cert_file.parent.iterdir()})
    members = pods.start()
    await pods.wait_ready(members)
    shared = "FALCONQ_URL=https://falconq-2.falconq-peers:8080 FALCONQ_CA_FILE=/run/secrets/falconq-tls/ca.crt"
    code, said = await members[0].execute("sh", "-c", f"{shared} falconq publish orders hello")
    assert (code, "requires a token" in said) == (os.EX_DATAERR, True), said
    token = "FALCONQ_TOKEN_FILE=/run/secrets/falconq-admin/token"
    code, said = await members[0].execute("sh", "-c", f"{shared} {token} falconq publish orders hello")
    assert code == 0, said
    code, said = await members[0].execute("falconq", "token", "list")
    assert code == 0, f"inside a pod, a command needs no flags: {said}"
    assert await members[1].delete() == 0
    assert members[1].pre_stopped == (0, "it may be stopped\n")
