"""The guides' procedures, one after the other: first on what `make deploy` installs, and then on three shards."""

import json
import re
from functools import partial

import pytest
import yaml

from tests.kube import faults
from tests.kube.chaos_mesh import chaos_mesh
from tests.kube.guides import block
from tests.kube.kubectl import image, kubectl, until

WALKTHROUGH = "operate/kubernetes-walkthrough.md"
GUIDE = "operate/helm.md"
UPGRADE = "helm upgrade falconq k8s/chart -n falconq --reuse-values"
COUNT_RELAYED = """\
import os, re, ssl, sys, time, urllib.request
from falconq_cluster.client import Client

url, metrics_token = sys.argv[1:]
ca_file = os.environ["FALCONQ_CA_FILE"]

def relayed():
    request = urllib.request.Request(f"{url}/metrics", headers={"Authorization": f"Bearer {metrics_token}"})
    text = urllib.request.urlopen(request, context=ssl.create_default_context(cafile=ca_file)).read().decode()
    return sum(map(float, re.findall(r"^falconq_relayed_requests_total\\S* (\\S+)", text, re.M)))

with Client(url, token=os.environ["FALCONQ_TOKEN"], ca_file=ca_file) as client:
    # The client goes direct after a probe. If that times out on a busy machine, it tries again a minute later.
    for _ in range(300):
        before = relayed()
        for number in range(5):
            client.publish("f1.direct", number)
        print(count := int(relayed() - before))
        if count == 0:
            break
        time.sleep(1)
"""


def deploy_command(installation):
    return (
        block("operate/shards.md", "shards.count=3") if installation.has_shards else block(GUIDE, "make deploy IMAGE=")
    )


@pytest.fixture(scope="module")
def cluster(installation):
    installation.write_values("values.yaml", volume={"size": "2Gi"})
    output = installation.run(deploy_command(installation), VOLUME_SIZE="2Gi")
    assert "Published and read a test message" in output
    for number, family in enumerate(installation.families[1:], start=1):
        installation.falconq("shard", "place", family, f"shard-{number}")
    installation.connect_client()
    return installation


@pytest.fixture(scope="module")
def secured(cluster):
    """The running cluster moves to Helm, and gets backups, SQS and TLS."""
    cluster.falconq("publish", "f0.early", "before-tls")
    if not cluster.has_shards:
        with cluster.under_load("move", is_seamless=True):
            cluster.run(block(GUIDE, "--take-ownership"))
    assert "installed there in another way" in cluster.run(f"make deploy IMAGE={image()}", fails=True)
    tls = {"enabled": True, "existingSecret": "falconq-tls"}
    cluster.write_values("secured.yaml", **yaml.safe_load(block(GUIDE, "17 */6")), tls=tls, sqs={"enabled": True})
    cluster.run(block(GUIDE, "certificates.sh"))
    refusal = cluster.run(f"{UPGRADE} -f secured.yaml", fails=True)
    cluster.run(re.search(r"kubectl .* --cascade=foreground", refusal)[0])
    cluster.run(f"{UPGRADE} -f secured.yaml")
    kubectl(*cluster.in_client("sh", "-c", "cat > /tmp/ca.crt"), stdin=cluster.secret("falconq-tls", "ca.crt"))
    url = f"https://falconq.{cluster.namespace}:8080"
    cluster.client_environment |= {"FALCONQ_URL": url, "FALCONQ_CA_FILE": "/tmp/ca.crt"}
    return cluster


@pytest.mark.short
def test_killing_the_leaders_container_and_pod_under_load_loses_nothing(cluster):
    count = len(cluster.pods())
    kills = {"container": partial(faults.kill_container, killer_namespace=cluster.clients), "pod": faults.kill_pod}
    for kind, kill in kills.items():
        leader = until("there is a leader", lambda: cluster.status()["leader"])
        pod = cluster.pods()[leader]
        before = pod["status"]["containerStatuses"][0]["containerID"]

        def is_replaced(leader=leader, before=before):
            ready = cluster.containers()
            return len(ready) == count and ready[leader] != before

        with cluster.under_load(kind):
            kill(pod)
            until(f"{leader} runs again", is_replaced)
        after = cluster.pods()[leader]
        if kind == "container":
            assert after["status"]["containerStatuses"][0]["lastState"]["terminated"]["exitCode"] == 137
        else:
            assert after["metadata"]["uid"] != pod["metadata"]["uid"]


def test_evictions_as_fast_as_the_budget_allows_with_the_leader_last_fail_no_publish(cluster):
    leader = until("there is a leader", lambda: cluster.status()["leader"])
    count = len(cluster.pods())
    with cluster.under_load("evictions", is_seamless=True):
        before = until("all pods are ready", lambda: len(found := cluster.containers()) == count and found)
        members = [f"falconq-{number}" for number in range(3)]
        for name in sorted(members, key=lambda name: name == leader):
            until(f"{name} is evicted", partial(faults.evict, cluster.pods()[name]), pause_s=0.1)
        until(
            "all are back", lambda: all(cluster.containers().get(name) not in (None, before[name]) for name in members)
        )


@pytest.mark.short
def test_the_images_commands_read_standard_input(cluster):
    script = """
        echo '{"topics": {"f0.piped": {}}}' | falconq apply --file - --yes
        echo '"piped"' | falconq publish f0.piped --file -
        falconq cluster backup - --shard shard-0 | falconq backup check -"""
    output = cluster.k("exec", "falconq-0", "--", "sh", "-ec", script)
    assert re.search(r"the backup is intact: .* digest [0-9a-f]+\. It holds shard-0", output), output
    assert cluster.messages("f0.piped") == ["piped"]


def test_an_install_turns_tokens_on_and_changes_nothing_when_it_is_repeated(cluster):
    def state():
        own = "--field-selector=type!=helm.sh/release.v1"
        return cluster.containers(), cluster.k("get", "secrets", own, "-o", "jsonpath={.items[*].data}")

    before = state()
    cluster.run(deploy_command(cluster))
    if not cluster.has_shards:
        cluster.run("make deploy")
        assert "Forbidden" in cluster.run("make deploy VOLUME_SIZE=5Gi", fails=True)
    assert state() == before
    assert set(cluster.k("get", "pvc", "-o", "jsonpath={.items[*].spec.resources.requests.storage}").split()) == {"2Gi"}
    assert "requires a token" in kubectl(
        *cluster.in_client("sh", "-c", "FALCONQ_TOKEN= falconq topic list 2>&1 || true")
    )
    assert "leader" in cluster.run(block(GUIDE, "falconq cluster status"))
    machines = {node["report"]["hostName"] for node in cluster.status()["nodes"]}
    assert machines <= {pod["spec"]["nodeName"] for pod in cluster.pods().values()}


def test_the_job_judges_both_kinds_of_kill_and_the_guide_removes_it(cluster):
    def objects():
        return set(cluster.k("get", "all,networkpolicy,role,rolebinding,sa,cm,pvc", "-o", "name").split())

    before, file = objects(), cluster.directory / "chaos/mesh/judge/kustomization.yaml"
    name, _, tag = image().rpartition(":")
    written = yaml.safe_load(cluster.adapted(file.read_text()))
    written["images"][0] |= {"newName": name, "newTag": tag}
    file.write_text(yaml.safe_dump(written))
    with chaos_mesh(cluster) as controller:
        shard = f"shard-{int(cluster.has_shards)}"
        output = cluster.run(block(WALKTHROUGH, "job/falconq-judge", "in-turn.sh"), HOLD="5", SHARD=shard)
    assert controller.injected == ["falconq-chaos-probe", "container-kill-leader", "pod-kill-leader"]
    assert re.search(r"^valid: ", output, re.MULTILINE)
    cluster.run(block(WALKTHROUGH, "report.sh"))
    assert "pod-kill-leader" in next(cluster.directory.glob("build/chaos/**/report.html")).read_text()
    until("the labeller's pod is gone", lambda: objects() <= before)


def test_a_cluster_with_tls_keeps_its_data_and_is_reached_through_a_forwarded_port(secured):
    assert secured.messages("f0.early") == ["before-tls"]
    token, forward = block(GUIDE, "port-forward").splitlines()
    with secured.shell(forward.replace(" 8080", " :8080")) as forwarding:
        port = re.search(r"127\.0\.0\.1:(\d+)", forwarding.stdout.readline())[1]
        assert "f0.early" in secured.run(f"{token}\n{block(GUIDE, 'FALCONQ_CA_FILE').replace('8080', port)}")


def test_prometheus_gets_a_token_and_clients_of_another_namespace_go_straight_to_a_shard(secured):
    secured.run(block(GUIDE, "falconq-metrics-token"))
    url = f"https://falconq-0.falconq-peers.{secured.namespace}.svc:8080"
    token = secured.secret("falconq-metrics-token", "token")
    relayed = list(map(int, kubectl(*secured.in_client("python", "-c", COUNT_RELAYED, url, token)).split()))
    assert (relayed[0] > 0, relayed[-1]) == (secured.has_shards, 0)


def test_an_interrupted_rotation_continues_and_keeps_every_shard_and_the_sqs_keys(secured):
    old, keys = secured.secret("falconq-cluster-secret", "secret"), secured.falconq("token", "keys", "shop")
    with secured.under_load("rotation"):
        assert "run this again" in secured.run(block(GUIDE, "rotate-secret.sh"), TIMEOUT="1", fails=True)
        both = secured.secret("falconq-cluster-secret", "secret")
        secured.run(block(GUIDE, "rotate-secret.sh"))
    assert both == f"{old} {secured.secret('falconq-cluster-secret', 'secret')}"
    assert secured.falconq("token", "keys", "shop") == keys


def test_each_shard_is_restored_from_its_own_backup_and_refuses_another(secured):
    topics = [f"{family}.saved" for family in secured.families]
    for topic in topics:
        secured.falconq("publish", topic, "before")
    drill = secured.run(block(GUIDE, "backups.sh drill"))
    assert re.findall(r"restores shard-(\d)", drill) == [family[1] for family in secured.families]
    for topic in topics:
        secured.falconq("publish", topic, "after")

    output = secured.run(block(GUIDE, "backups.sh fetch"), typed="restore\n" * len(topics))
    confirmations = re.findall(r"^kubectl .* falconq shard .*$", output, re.MULTILINE)
    assert len(confirmations) == (3 if secured.has_shards else 0)
    for command in confirmations:
        secured.run(command)
    before = until("all pods are ready", lambda: len(found := secured.containers()) == 3 * len(topics) and found)
    assert [secured.messages(topic) for topic in topics] == [["before"]] * len(topics)

    wrong = "~/falconq-backups/shard-2.backup" if secured.has_shards else "Makefile"
    refusal = secured.run(f"k8s/scripts/restore.sh {wrong}", typed="restore\n", fails=True)
    assert ("a backup of shard-2, not of shard-0" if secured.has_shards else "this is no backup") in refusal
    assert secured.containers() == before


def test_members_grow_to_five_and_shrink_to_three_under_load(secured):
    shard_count = len(secured.families)
    with secured.under_load("scaling"):
        assert "scale.sh" in secured.run(f"{UPGRADE} --set members=5", fails=True)
        grow = block("operate/helm.md", "scale.sh")
        assert secured.run(grow).count("5 members serve") == shard_count
        assert secured.run(grow.replace("5", "3"), typed="remove\n").count("3 members serve") == shard_count
    assert len(secured.pods()) == secured.k("get", "pvc").count("data-") == 3 * shard_count


def test_a_member_gets_an_empty_disk(cluster):
    with cluster.under_load("disk"):
        before, claim = (
            cluster.containers()["falconq-1"],
            ("get", "pvc/data-falconq-1", "-o", "jsonpath={.metadata.uid}"),
        )
        old_claim = cluster.k(*claim)
        cluster.run(block("operate/recovery.md", "delete pvc data-falconq-1"))
        until("the member is back", lambda: cluster.containers().get("falconq-1") not in (None, before))
    assert cluster.k(*claim) != old_claim


def test_a_move_fills_a_new_shard_or_a_sole_survivor_starts_a_new_cluster(secured):
    secured.falconq("publish", "shop.orders", "kept")
    if secured.has_shards:
        secured.run(block(GUIDE, "certificates.sh"), SHARD_COUNT="4")
        secured.run(f"{UPGRADE} --set shards.count=4 --wait --timeout=15m")
        secured.falconq("shard", "move", "shop", "shard-3")
        assert json.loads(secured.falconq("shard", "place", "shop", "--json"))["shard"] == "shard-3"
    else:
        secured.run(block("operate/recovery.md", "on-volume.sh"), typed="falconq-1\n")
    assert secured.messages("shop.orders") == ["kept"]


def test_uninstalling_keeps_the_data_and_the_secrets(secured):
    def kept():
        return [name for name in secured.k("get", "pvc,secrets", "-o", "name").split() if "sh.helm." not in name]

    before = kept()
    secured.run(block("operate/helm.md", "helm uninstall"))
    until("the pods are gone", lambda: not secured.pods())
    assert kept() == before
