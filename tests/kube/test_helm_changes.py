"""Wrong changes of a Helm release harm at most one pod, and what its values declare is applied."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from tests.history import LAST_RELEASE, ROOT, export
from tests.kube.guides import block
from tests.kube.kubectl import image, items, kubectl, until

pytestmark = pytest.mark.xdist_group("changes")

GUIDE = "operate/helm.md"
UPGRADE = "helm upgrade --install falconq k8s/chart -n falconq --create-namespace -f values.yaml"


def failing_hook():
    """Returns a hook, such as a parent chart's migration, that fails the upgrade when the test says so."""
    script = "until test -e /tmp/fail; do sleep 1; done; exit 1"
    container = {"name": "hook", "image": image(), "command": ["sh", "-c", script]}
    metadata = {"name": "hook", "annotations": {"helm.sh/hook": "post-upgrade", "helm.sh/hook-weight": "1"}}
    spec = {"restartPolicy": "Never", "containers": [container]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def deployed_revision(reader):
    history = json.loads(reader.run("helm history falconq -n falconq -o json"))
    return max(each["revision"] for each in history if each["status"] == "deployed")


def test_every_message_survives_a_wrong_setting_a_wrong_topic_and_an_automatic_rollback(reader):
    reader.write_values("values.yaml")
    reader.run(UPGRADE)
    reader.connect_client()

    def templates():
        return [each["spec"]["template"] for each in items(reader.namespace, "statefulsets")]

    before = templates()
    with reader.under_load("setting"):
        assert "debug, info, warning or error" in reader.run(f"{UPGRADE} --set settings.log_level=warn", fails=True)
        assert "three times heartbeat_ms" in reader.run(f"{UPGRADE} --set settings.heartbeat_ms=500", fails=True)
        old = f"--set image.tag={image('OLD_IMAGE').rpartition(':')[2]},image.repository="
        assert "cluster version" in reader.run(f"{UPGRADE} {old}{image('OLD_IMAGE').rpartition(':')[0]}", fails=True)
        assert templates() == before
        reader.run(f"{UPGRADE} --set settings.heartbeat_ms=500 --no-hooks")
        until("the wrong setting stops one pod", lambda: "heartbeat_ms" in reader.k("logs", "falconq-2", check=False))
        reader.crash("falconq-0")
        reader.run("helm rollback falconq 1 -n falconq --wait")
        assert "three times heartbeat_ms" in reader.run("helm rollback falconq -n falconq", fails=True)
        reader.run(f"helm rollback falconq {deployed_revision(reader)} -n falconq")

    with reader.under_load("topic"):
        wrong = "--set shards.count=2,topics.orders.retension=7d --rollback-on-failure"
        assert "did you mean retention" in reader.run(f"{UPGRADE} {wrong}", fails=True)
        assert templates() == before
        reader.crash("falconq-1")

    with reader.under_load("rollback"), ThreadPoolExecutor(1) as thread:
        reader.write_values("failing.yaml", shards={"count": 2}, extraObjects=[failing_hook()])
        command = f"{UPGRADE} -f failing.yaml --rollback-on-failure --timeout=10m"
        upgrade = thread.submit(reader.run, command, fails=True)
        until("the hook runs", lambda: upgrade.done() or "Running" in reader.k("get", "pod/hook", check=False))
        reader.falconq("shard", "place", "f1", "shard-1")
        reader.falconq("publish", "f1.orders", "acknowledged")
        reader.k("exec", "hook", "--", "touch", "/tmp/fail")
        assert "has been rolled back" in upgrade.result()
        reader.crash("falconq-shard-1-0")
        reader.crash("falconq-2")
    assert reader.messages("f1.orders") == ["acknowledged"]

    assert "Raise that value" in reader.run(UPGRADE, fails=True)
    reader.run(f"{UPGRADE} --set shards.count=2")
    reader.run("helm uninstall falconq -n falconq")
    assert not reader.k("get", "statefulset,service,pdb,networkpolicy", "-o", "name")


def test_a_pod_that_is_held_on_the_previous_chart_can_restart(reader):
    reader.write_values("values.yaml", settings={"log_level": "warning"})
    old = export(LAST_RELEASE, reader.directory / "old", "k8s/chart")
    old_tag = image("OLD_IMAGE").rpartition(":")[2]
    reader.run(f"{UPGRADE.replace('k8s/chart', str(old / 'k8s/chart'))} --set image.tag={old_tag}")
    reader.connect_client()
    with reader.under_load("held"):
        before = reader.containers()
        reader.run(f"{block('operate/upgrade.md', 'heldPods=1').strip()} --set image.tag={image().rpartition(':')[2]}")
        assert [name for name, container in reader.containers().items() if before[name] == container] == ["falconq-0"]
        reader.crash("falconq-0")
        reader.run(f"{UPGRADE} --wait")
    assert {pod["spec"]["containers"][0]["image"] for pod in reader.pods().values()} == {image()}


def test_the_guides_upgrade_ends_when_the_new_pods_are_ready_and_fails_if_the_rollout_stops(reader):
    reader.write_values("values.yaml")
    reader.run(UPGRADE)
    reader.k("rollout", "status", "statefulset/falconq", "--timeout=10m")
    before, upgrade = reader.containers(), block("operate/upgrade.md", "heldPods=1").strip()
    output = reader.run(f"{upgrade} --set settings.log_level=warning")
    kept = {name: before[name] == container for name, container in reader.containers().items()}
    assert kept == {"falconq-0": True, "falconq-1": False, "falconq-2": False}
    (wait,) = (line for line in output.splitlines() if "rollout status" in line)
    reader.run(wait)

    # The nodes' pods find no machine, while the jobs' pods do.
    stopping = f"{upgrade} --set resources.requests.cpu=1000 --timeout=90s"
    assert "StatefulSet" in reader.run(stopping, fails=True)
    assert "timed out" in reader.run(f"{wait} --timeout=5s", fails=True)


def test_the_dashboards_go_to_grafanas_namespace_and_leave_with_the_release(reader):
    values = yaml.safe_load(block(GUIDE, "dashboards:"))["dashboards"] | {"namespace": reader.clients}
    reader.write_values("values.yaml", members=1, dashboards=values)
    kubectl("create", "namespace", reader.clients)
    reader.run(UPGRADE)
    selected = ("configmaps", "-l", "grafana_dashboard=1")
    found = {name: board for each in items(reader.clients, *selected) for name, board in each["data"].items()}
    assert found == {f"falconq-{path.name}": path.read_text() for path in ROOT.glob("k8s/chart/files/dashboards/*")}
    reader.run(block(GUIDE, "helm uninstall"))
    assert not items(reader.clients, *selected)


def test_rendered_manifests_declare_each_change_and_the_way_back(reader):
    def apply(lease_ms, **more):
        topics = {"orders": {"consumers": {"billing": {"leaseMs": lease_ms}}}}
        reader.write_values("values.yaml", members=1, topics=topics, **more)
        reader.run(block(GUIDE, "helm template", "kubectl apply"))
        shown = json.loads(reader.falconq("consumer", "show", "orders", "billing", "--json"))
        assert shown["leaseMs"] == lease_ms

    reader.write_values("values.yaml", members=1)
    reader.run(f"kubectl create namespace {reader.namespace}")
    reader.run("helm template falconq k8s/chart -n falconq -f values.yaml | sed -n 's/^#   kubectl/kubectl/p' | sh -e")
    apply(5000)
    apply(7000, commonLabels={"team": "shop"})
    apply(5000)


def test_a_corrected_first_install_reports_its_pods_and_a_change_of_tls_is_refused_in_a_rollback(reader):
    if len(items(reader.namespace, "nodes")) > 1:
        pytest.skip("The wrong install needs a cluster of one machine.")
    reader.write_values("values.yaml", settings={"auto_create": False})
    impatient = f"{UPGRADE} --set setup.timeoutSeconds=30"
    assert "oneMachine" in reader.run(f"{impatient} --set placement.oneMachine=false", fails=True)
    assert "did not become ready" in reader.run(impatient, fails=True)
    reader.run(block(GUIDE, "status.phase=Pending"))
    assert "Published and read" in reader.run(UPGRADE)
    assert "world" in reader.run(block(GUIDE, "falconq peek hello"))

    reader.k("delete", "statefulset/falconq", "--cascade=foreground")
    assert "claims keep their size" in reader.run(f"{UPGRADE} --set tls.enabled=true,volume.size=20Gi")
    assert "with and without TLS" in reader.run("helm rollback falconq -n falconq", fails=True)
    assert reader.messages("hello") == ["world"]
