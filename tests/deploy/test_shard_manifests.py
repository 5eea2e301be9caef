"""With three shards and all features, every selector finds the pods of its own shard."""

from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from falconq_cluster.server.config.settings import load_settings
from tests.cluster.support.processes import SECRET
from tests.deploy.chart import template
from tests.deploy.podspec import VARIABLE
from tests.deploy.tools import only, run, shipped, tool

SETS = {"shard-0": "falconq", "shard-1": "falconq-shard-1", "shard-2": "falconq-shard-2"}
VALUES = {
    "shards": {"count": 3},
    "tls": {"enabled": True, "certManager": {"enabled": True}},
    "adminPort": True,
    **{name: {"enabled": True} for name in ("monitoring", "backup", "sqs")},
}
NAMESPACE = "falconq"
Resources = list[dict[str, Any]]


@pytest.fixture(scope="module", params=[3, 5])
def resources(request: pytest.FixtureRequest) -> Resources:
    return template(VALUES | {"members": request.param})


def of_kind(resources: Resources, kind: str) -> Iterator[dict[str, Any]]:
    return (one for one in resources if one["kind"] == kind)


def pod(resources: Resources, shard: str) -> dict[str, Any]:
    return only(resources, "StatefulSet", SETS[shard])["spec"]["template"]


def fits(selector: dict[str, Any], labels: dict[str, str]) -> bool:
    is_in = all(labels.get(one["key"]) in one["values"] for one in selector.get("matchExpressions", ()))
    return is_in and selector.get("matchLabels", {}).items() <= labels.items()


def selected(resources: Resources, selector: dict[str, Any]) -> list[str]:
    return [shard for shard in SETS if fits(selector, pod(resources, shard)["metadata"]["labels"])]


def allows(resources: Resources, direction: str, own: dict[str, str], other: dict[str, str], port: object) -> bool:
    """Returns whether a policy of the pod with the labels `own` admits a pod of the same namespace."""
    return any(
        "namespaceSelector" not in peer and fits(peer["podSelector"], other)
        for policy in of_kind(resources, "NetworkPolicy")
        if fits(policy["spec"]["podSelector"], own)
        for rule in policy["spec"].get(direction, ())
        if port in [each["port"] for each in rule["ports"]]
        for peer in rule["from" if direction == "ingress" else "to"]
    )


def test_the_objects_are_valid(resources: Resources, tmp_path) -> None:
    file = tmp_path / "rendered.yaml"
    custom = ("cert-manager.io", "monitoring.coreos.com")
    file.write_text(yaml.safe_dump_all(one for one in resources if not one["apiVersion"].startswith(custom)))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)


def test_each_shard_has_its_own_budget_anti_affinity_and_peers(resources: Resources) -> None:
    budgets = [one["spec"] for one in of_kind(resources, "PodDisruptionBudget")]
    assert sorted(selected(resources, budget["selector"]) for budget in budgets) == [[shard] for shard in SETS]
    assert {budget["maxUnavailable"] for budget in budgets} == {1}
    scraped = only(resources, "ServiceMonitor")["spec"]["selector"]
    for shard, name in SETS.items():
        stateful, spec = only(resources, "StatefulSet", name)["spec"], pod(resources, shard)["spec"]
        peers = only(resources, "Service", stateful["serviceName"])
        (apart,) = spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        (zones,) = spec["topologySpreadConstraints"]
        service = {"matchLabels": peers["spec"]["selector"]}
        for selector in (stateful["selector"], apart["labelSelector"], zones["labelSelector"], service):
            assert selected(resources, selector) == [shard]
        assert fits(scraped, peers["metadata"]["labels"])
        assert "admin" in [port["name"] for port in peers["spec"]["ports"]]
    assert selected(resources, {"matchLabels": only(resources, "Service")["spec"]["selector"]}) == list(SETS)


def test_raft_stays_within_a_shard_and_only_nodes_reach_the_shard_port(resources: Resources) -> None:
    labels = {shard: pod(resources, shard)["metadata"]["labels"] for shard in SETS}
    client, backup = {"falconq.io/client": "true"}, {"app.kubernetes.io/name": "falconq-backup"}
    for shard, own in labels.items():
        for direction in ("ingress", "egress"):
            assert [each for each in SETS if allows(resources, direction, own, labels[each], "raft")] == [shard]
            assert all(allows(resources, direction, own, other, "shard") for other in labels.values())
        ports = ("http", "sqs", "admin", "raft", "shard")
        assert [port for port in ports if allows(resources, "ingress", own, client, port)] == ["http", "sqs"]
        assert not [port for port in ports if allows(resources, "ingress", own, {"app": "other"}, port)]
        assert allows(resources, "ingress", own, backup, "admin")
        assert allows(resources, "egress", backup, own, "admin")


@pytest.mark.parametrize("shard", SETS)
def test_a_node_takes_the_settings_of_its_pod_and_the_certificate_names_its_peers(
    resources: Resources, shard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = pod(resources, shard)["spec"]
    (container,) = spec["containers"]
    assert spec["serviceAccountName"] == only(resources, "ServiceAccount")["metadata"]["name"]
    fields = {"metadata.name": f"{SETS[shard]}-1", "metadata.namespace": NAMESPACE, "spec.nodeName": "machine-7"}
    values = {"FALCONQ_CLUSTER_SECRET": SECRET}
    for entry in container["env"]:
        if entry.get("valueFrom", {}).get("secretKeyRef", {}).get("optional"):
            continue
        written = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        values[entry["name"]] = VARIABLE.sub(lambda found: values[found[1]], written)
    assert {"FALCONQ_ADMIN_TOKEN_FILE", "FALCONQ_RAFT_CA_FILE", "FALCONQ_ADMIN_ADDRESS"} <= values.keys()
    for name, value in values.items():
        if not name.endswith("_FILE"):
            monkeypatch.setenv(name, value)
    settings = load_settings({})
    stateful = only(resources, "StatefulSet", SETS[shard])["spec"]
    service = stateful["serviceName"]
    hosts = [f"{SETS[shard]}-{number}.{service}" for number in range(stateful["replicas"])]
    assert (settings.shard, [address.host for address in settings.peers.values()]) == (shard, hosts)
    assert (str(settings.http_advertise), settings.host_name) == (f"{hosts[1]}.{NAMESPACE}.svc:8080", "machine-7")
    names = {*hosts, f"*.{service}.{NAMESPACE}.svc", f"falconq.{NAMESPACE}", f"falconq.{NAMESPACE}.svc", "localhost"}
    assert names <= set(only(resources, "Certificate")["spec"]["dnsNames"])


def test_adding_shards_changes_nothing_in_the_first_one() -> None:
    before, after = (only(found, "StatefulSet")["spec"] for found in (shipped(), template({"shards": {"count": 3}})))
    assert before == after
