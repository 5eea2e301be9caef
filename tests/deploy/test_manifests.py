"""Kubernetes would take what is rendered, and it says what the guide says."""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.config.addresses import parse_peers
from tests.clients.tools import MODULES
from tests.deploy import crds
from tests.deploy.podspec import VARIABLE, pod_spec
from tests.deploy.tools import ROOT, leave_out, only, peers_of, render, rendered_with, run, settings_of, tool

OVERLAYS = (
    "k8s",
    "k8s/overlays/prod",
    "k8s/overlays/five",
    "k8s/overlays/dev",
    "k8s/overlays/chaos",
    "k8s/overlays/eks",
    "k8s/overlays/shards",
    "k8s/restore",
)
NODE = {"app.kubernetes.io/name": "falconq", "falconq.io/members": "3"}
NOWHERE = {"matchLabels": {"no": "namespace"}}
CLUSTERS = {"k8s": 3, "k8s/overlays/five": 5, "k8s/overlays/dev": 1}


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_every_overlay_renders_and_fits_the_schema_of_kubernetes_strictly(overlay: str, tmp_path: Path) -> None:
    file = tmp_path / "rendered.yaml"
    file.write_text(yaml.safe_dump_all(render(overlay)))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)


def test_checkov_finds_nothing_but_what_has_a_reason(tmp_path: Path) -> None:
    files: list[str | Path] = []
    rendered = {overlay.replace("/", "-"): render(overlay) for overlay in OVERLAYS}
    rendered["secured"] = rendered_with(tmp_path, components=["backup", "access", "tls"])
    for name, resources in rendered.items():
        file = tmp_path / f"{name}.yaml"
        file.write_text(yaml.safe_dump_all(resources))
        files += ["-f", file]
    run(tool("checkov"), "--config-file", ROOT / "k8s/checkov.yaml", *files)


def test_yamllint_finds_nothing() -> None:
    run(tool("yamllint"), "--strict", "-c", ROOT / ".yamllint.yaml", "k8s", "deploy")


def test_what_is_applied_from_the_top_is_the_production_overlay() -> None:
    assert render("k8s") == render("k8s/overlays/prod")


@pytest.mark.parametrize(("overlay", "count"), CLUSTERS.items())
def test_members_are_named_one_by_one_and_are_as_many_as_the_replicas(overlay: str, count: int) -> None:
    resources = render(overlay)
    stateful = only(resources, "StatefulSet")["spec"]
    peers = parse_peers(peers_of(resources))
    assert stateful["replicas"] == len(peers) == count
    # Another number can't be applied over it: the API server never changes a selector.
    assert stateful["selector"]["matchLabels"]["falconq.io/members"] == str(count)
    service = stateful["serviceName"]
    for number, (name, address) in enumerate(peers.items()):
        assert name == f"falconq-{number}"
        assert str(address) == f"{name}.{service}:7000"


def test_peers_are_found_before_they_are_ready_and_clients_only_find_ready_ones() -> None:
    resources = render("k8s")
    peers = only(resources, "Service", "falconq-peers")["spec"]
    assert peers["clusterIP"] == "None"
    assert peers["publishNotReadyAddresses"] is True
    assert "publishNotReadyAddresses" not in only(resources, "Service")["spec"]


def test_only_members_reach_the_raft_port() -> None:
    rules = only(render("k8s"), "NetworkPolicy")["spec"]["ingress"]
    raft = [rule for rule in rules if any(port["port"] == "raft" for port in rule["ports"])]
    selector = {"podSelector": {"matchLabels": {"app.kubernetes.io/name": "falconq"}}}
    assert [rule["from"] for rule in raft] == [[selector]]


def seconds_of(container: dict[str, Any]) -> tuple[float, float]:
    """How long a pod that ends serves on at least, and how long it waits for the others at most."""
    words = container["lifecycle"]["preStop"]["exec"]["command"]
    assert words[:2] == ["falconq", "may-stop"]
    said = dict(zip(words[2::2], map(float, words[3::2]), strict=True))
    return said["--serve-on-s"], said["--wait-s"]


@pytest.mark.parametrize("overlay", ["k8s", "k8s/overlays/five", "k8s/overlays/eks"])
def test_a_pod_waits_for_the_quorum_has_time_for_a_clean_stop_and_a_hung_one_is_not_waited_for(overlay: str) -> None:
    pod = only(render(overlay), "StatefulSet")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    # docs/reference/configuration.md: drain_ms and ten seconds more.
    assert pod["terminationGracePeriodSeconds"] >= max(seconds_of(container)) + 5 + 10
    assert seconds_of(container)[1] > seconds_of(container)[0]
    assert container["livenessProbe"]["terminationGracePeriodSeconds"] <= 5


@pytest.mark.parametrize("overlay", ["k8s", "k8s/overlays/five", "k8s/overlays/eks", "k8s/overlays/chaos"])
def test_no_two_members_ever_share_a_machine(overlay: str) -> None:
    stateful = only(render(overlay), "StatefulSet")["spec"]
    affinity = stateful["template"]["spec"]["affinity"]["podAntiAffinity"]
    (rule,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["topologyKey"] == "kubernetes.io/hostname"
    labels = stateful["template"]["metadata"]["labels"]
    assert rule["labelSelector"]["matchLabels"].items() <= labels.items()


@pytest.mark.parametrize("overlay", ["k8s", "k8s/overlays/five", "k8s/overlays/eks"])
def test_the_taint_by_which_the_guide_frees_the_pod_of_a_lost_machine_is_tolerated_by_no_member(overlay: str) -> None:
    guide = (ROOT / "docs/operate/recovery.md").read_text()
    taint = re.search(r"^ +kubectl taint nodes MACHINE ([^=]+)=(\w+):NoExecute\b", guide, re.MULTILINE)
    assert taint is not None
    # The only taint upon which Kubernetes detaches the volumes too.
    assert taint[1] == "node.kubernetes.io/out-of-service"
    pod = only(render(overlay), "StatefulSet")["spec"]["template"]["spec"]
    assert not [one for one in pod.get("tolerations", []) if one.get("key") in (None, taint[1])]


def test_on_eks_members_wait_for_three_zones_also_when_fewer_have_a_machine() -> None:
    spreads = only(render("k8s/overlays/eks"), "StatefulSet")["spec"]["template"]["spec"]["topologySpreadConstraints"]
    (zone,) = [one for one in spreads if one["whenUnsatisfiable"] == "DoNotSchedule"]
    assert (zone["topologyKey"], zone["maxSkew"], zone["minDomains"]) == ("topology.kubernetes.io/zone", 1, 3)


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_what_is_deleted_with_an_overlay_takes_no_volume_along(overlay: str) -> None:
    resources = render(overlay)
    assert not [one for one in resources if one["kind"] in ("Namespace", "PersistentVolume")]
    for one in resources:
        if one["kind"] == "StatefulSet":
            assert set(one["spec"]["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_no_overlay_ships_a_secret_or_replaces_that_of_the_user(overlay: str) -> None:
    assert not [one for one in render(overlay) if one["kind"] == "Secret"]


@pytest.mark.parametrize(("file", "overlay"), [("namespace.yaml", "k8s"), ("namespace-dev.yaml", "k8s/overlays/dev")])
def test_the_namespace_of_its_own_file_is_that_of_the_overlay_and_restricted(file: str, overlay: str) -> None:
    namespace = yaml.safe_load((ROOT / "k8s" / file).read_text())
    assert {one["metadata"]["namespace"] for one in render(overlay)} == {namespace["metadata"]["name"]}
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"


def may_ask(
    resources: list[dict[str, Any]], *, space: dict[str, str] | None, pod: dict[str, str], port: str = "http"
) -> bool:
    """Whether the policies let a pod with these labels reach HTTP; `space` has another namespace's labels."""

    def fits(selector: dict[str, Any] | None, labels: dict[str, str]) -> bool:
        if selector is None:
            return True
        wanted = selector.get("matchExpressions", ())
        is_in = all(one["operator"] == "In" and labels.get(one["key"]) in one["values"] for one in wanted)
        return is_in and selector.get("matchLabels", {}).items() <= labels.items()

    for policy in resources:
        if policy["kind"] != "NetworkPolicy" or not fits(policy["spec"]["podSelector"], NODE):
            continue
        for rule in policy["spec"].get("ingress", ()):
            if not any(one["port"] == port for one in rule["ports"]):
                continue
            for peer in rule["from"]:
                is_own = "namespaceSelector" not in peer and space is None
                is_there = is_own or (space is not None and fits(peer.get("namespaceSelector", NOWHERE), space))
                if is_there and fits(peer.get("podSelector"), pod):
                    return True
    return False


def test_only_who_has_the_label_of_clients_reaches_http_and_prometheus_with_the_component(tmp_path: Path) -> None:
    resources = render("k8s")
    prometheus = {"app.kubernetes.io/name": "prometheus"}
    assert not may_ask(resources, space={}, pod={"app": "anything"})
    assert not may_ask(resources, space=None, pod={"app": "anything"})
    assert may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"})
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"})
    assert not may_ask(resources, space={}, pod=prometheus)
    for name in ("falconq-labeller", "falconq-judge"):
        assert may_ask(render("k8s/overlays/chaos"), space=None, pod={"app.kubernetes.io/name": name})
    watched = rendered_with(tmp_path, components=["monitoring"])
    assert may_ask(watched, space={}, pod=prometheus)
    assert not may_ask(watched, space={}, pod={"app": "anything"})


def test_a_node_that_sends_traces_may_reach_where_they_go(tmp_path: Path) -> None:
    resources = rendered_with(tmp_path, components=["tracing"])
    (container,) = only(resources, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    [url] = [one["value"] for one in container["env"] if one["name"] == "FALCONQ_TRACES_URL"]
    [rule] = [rule for rule in only(resources, "NetworkPolicy")["spec"]["egress"] if rule["ports"][0]["port"] == 4318]
    [peer] = rule["to"]
    namespace = peer["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"]
    assert url == f"http://collector.{namespace}:4318/v1/traces"


def test_members_share_a_machine_only_where_a_component_says_so(tmp_path: Path) -> None:
    pod = only(rendered_with(tmp_path, components=["one-machine"]), "StatefulSet")["spec"]["template"]["spec"]
    assert "affinity" not in pod


@pytest.mark.parametrize("members", [["five"], []])
def test_a_secured_cluster_is_valid_and_each_member_is_named_in_the_certificate(
    tmp_path: Path, members: list[str]
) -> None:
    resources = rendered_with(tmp_path, components=[*members, "access", "service-accounts", "tls"])
    file = tmp_path / "rendered.yaml"
    file.write_text(yaml.safe_dump_all(one for one in resources if not one["apiVersion"].startswith("cert-manager.io")))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)
    named = only(resources, "Certificate")["spec"]["dnsNames"]
    assert {"falconq.falconq.svc", *(each.host for each in parse_peers(peers_of(resources)).values())} <= set(named)


def overlay_of_the_guide() -> dict[str, Any]:
    guide = (ROOT / "docs/operate/kubernetes.md").read_text()
    block = guide[guide.index("    apiVersion: kustomize") :]
    return dict(yaml.safe_load(textwrap.dedent(block[: block.index("\n\n")])))


def test_what_components_add_to_the_overlay_of_the_guide_is_in_the_namespace_of_the_nodes(tmp_path: Path) -> None:
    table = (ROOT / "docs/operate/kubernetes.md").read_text().partition("| component | adds |")[2].partition("\n\n")[0]
    components = [name for row in table.splitlines()[2:] for name in row.split("|")[1].split("`")[1::2]]
    assert set(components) == {path.name for path in (ROOT / "k8s/components").iterdir()}
    components.remove("tls-secret")
    resources = rendered_with(tmp_path, components=components, namespace=overlay_of_the_guide().get("namespace", ""))
    assert {"Certificate", "ServiceMonitor"} <= {one["kind"] for one in resources}
    assert {one["metadata"].get("namespace") for one in resources} == {"falconq"}


def test_the_overlay_of_the_guide_has_its_image_its_settings_and_five_members(tmp_path: Path) -> None:
    written = overlay_of_the_guide()
    assert written.pop("resources") == ["../prod"]
    plain = rendered_with(tmp_path, **{**written, "components": []})
    five = rendered_with(tmp_path, **{**written, "components": ["five"]})
    (container,) = only(plain, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "registry.example/team/falconq-cluster:0.9.0.dev0"
    assert settings_of(plain)["data"]["FALCONQ_LOG_LEVEL"] == "warning"
    assert only(five, "StatefulSet")["spec"]["replicas"] == len(parse_peers(peers_of(five))) == 5


def test_a_changed_setting_is_a_rollout(tmp_path: Path) -> None:
    def template(*literals: str) -> Any:
        given = [{"name": "falconq", "namespace": "falconq", "behavior": "merge", "literals": list(literals)}]
        resources = rendered_with(tmp_path, components=[], configMapGenerator=given)
        return only(resources, "StatefulSet")["spec"]["template"]

    assert template("FALCONQ_LOG_LEVEL=info") != template("FALCONQ_LOG_LEVEL=debug")


def test_the_guide_leaves_the_first_pod_on_the_old_release(tmp_path: Path) -> None:
    guide = (ROOT / "docs/operate/upgrade.md").read_text()
    block = guide[guide.index("    patches:") :]
    written = yaml.safe_load(textwrap.dedent(block[: block.index("\n\n")]))
    resources = rendered_with(tmp_path, components=[], **written)
    assert only(resources, "StatefulSet")["spec"]["updateStrategy"] == {
        "type": "RollingUpdate",
        "rollingUpdate": {"partition": 1},
    }


def test_members_read_the_secret_from_a_file_and_a_node_alone_needs_none() -> None:
    for resources in (render("k8s"), render("k8s/overlays/five"), render("k8s/overlays/eks")):
        pod = only(resources, "StatefulSet")["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        assert not [one for one in container["env"] if "secretKeyRef" in one.get("valueFrom", {})]
        spec = pod_spec(resources, "falconq-0", secrets={"falconq-cluster-secret": {"secret": "s"}}, address="")
        (place,) = spec.secrets
        assert spec.environment["FALCONQ_CLUSTER_SECRET_FILE"] == f"{place}/secret"
    assert pod_spec(render("k8s/overlays/dev"), "falconq-0", secrets={}, address="").secrets == {}


def test_certificates_and_issuers_fit_the_definitions_of_cert_manager(tmp_path: Path) -> None:
    models = MODULES.resolve() / "@kubernetes-models/cert-manager/cert-manager.io/v1/index.js"
    if not models.exists():
        leave_out("@kubernetes-models/cert-manager is not installed: see tests/clients/tools.py")
    judge = "for (const one of JSON.parse(process.argv[2])) new (require(process.argv[1])[one.kind])(one).validate()"
    own = [one for one in rendered_with(tmp_path, components=["tls"]) if one["apiVersion"] == "cert-manager.io/v1"]
    assert {one["kind"] for one in own} == {"Certificate", "Issuer"}
    run(tool("node"), "-e", judge, models, json.dumps(own))
    only(own, "Certificate")["spec"]["usages"].append("everything")
    with pytest.raises(AssertionError, match="allowed values"):
        run(tool("node"), "-e", judge, models, json.dumps(own))


def test_on_eks_a_stopping_pod_serves_on_until_the_load_balancer_has_noticed() -> None:
    resources = render("k8s/overlays/eks")
    notes = only(resources, "Service", "falconq-lb")["metadata"]["annotations"]
    prefix = "service.beta.kubernetes.io/aws-load-balancer"
    notices = int(notes[f"{prefix}-healthcheck-interval"]) * int(notes[f"{prefix}-healthcheck-unhealthy-threshold"])
    pod = only(resources, "StatefulSet")["spec"]["template"]["spec"]
    assert seconds_of(pod["containers"][0])[0] > notices
    (claim,) = only(resources, "StatefulSet")["spec"]["volumeClaimTemplates"]
    storage = only(resources, "StorageClass", claim["spec"]["storageClassName"])
    assert storage["volumeBindingMode"] == "WaitForFirstConsumer"
    assert notes[f"{prefix}-scheme"] == "internal"


def test_no_secret_is_in_the_repository() -> None:
    for overlay in OVERLAYS:
        assert not [resource for resource in render(overlay) if resource["kind"] == "Secret"]


def container_of_backups(resources: list[dict[str, Any]]) -> dict[str, Any]:
    spec = only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in spec["volumes"]}
    return {**container, "env": {one["name"]: one["value"] for one in container["env"]}}


@pytest.mark.parametrize("secured", [[], ["access"], ["access", "tls"]], ids="-".join)
def test_backups_are_valid_and_use_the_token_and_the_certificate_where_there_are_any(
    tmp_path: Path, secured: list[str]
) -> None:
    image = {"name": "falconq-cluster", "newName": "registry.example/falconq", "newTag": "0.9.0.dev0"}
    resources = rendered_with(tmp_path, components=["backup", *secured], images=[image])
    file = tmp_path / "rendered.yaml"
    file.write_text(yaml.safe_dump_all(one for one in resources if not one["apiVersion"].startswith("cert-manager.io")))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)
    container = container_of_backups(resources)
    assert container["image"] == "registry.example/falconq:0.9.0.dev0"
    assert ("FALCONQ_TOKEN_FILE" in container["env"]) is ("access" in secured)
    assert ("FALCONQ_CA_FILE" in container["env"]) is ("tls" in secured)
    assert container["env"]["FALCONQ_URL"] == ("https" if "tls" in secured else "http") + "://falconq:8080"


@pytest.mark.parametrize(
    "components",
    [
        ["access", "backup"],
        ["tls", "backup"],
        ["operators", "backup"],
        ["service-accounts", "monitoring"],
        ["backup", "operators", "tls-secret"],
    ],
    ids="-".join,
)
def test_an_order_of_components_that_would_break_backups_or_scrapes_is_refused(tmp_path, components):
    with pytest.raises(AssertionError, match=f"list the component .*{components[-1]} before"):
        rendered_with(tmp_path, components=components)


def test_backups_may_follow_a_component_that_does_not_change_them(tmp_path):
    orders = (["service-accounts", "backup", "access"], ["backup", "service-accounts", "access"])
    first, second = (only(rendered_with(tmp_path, components=order), "CronJob", "falconq-backup") for order in orders)
    assert first == second


def test_backups_reach_the_nodes_and_their_volume_is_in_no_overlay(tmp_path: Path) -> None:
    resources = rendered_with(tmp_path, components=["backup"])
    template = only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]["spec"]["template"]
    assert may_ask(resources, space=None, pod=template["metadata"]["labels"])
    assert not NODE.items() <= template["metadata"]["labels"].items(), "no service leads to it"
    claims = [one["persistentVolumeClaim"]["claimName"] for one in template["spec"]["volumes"]]
    volume = yaml.safe_load((ROOT / "k8s/backup-volume.yaml").read_text())
    assert claims == [volume["metadata"]["name"]]
    assert not [one for one in resources if one["kind"] == "PersistentVolumeClaim"]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_operators_have_a_port_of_their_own_which_clients_do_not_reach(tmp_path: Path, scheme: str) -> None:
    secured = ["access", "tls"] if scheme == "https" else []
    resources = rendered_with(tmp_path, components=["monitoring", "backup", *secured, "operators"])
    assert container_of_backups(resources)["env"]["FALCONQ_URL"] == f"{scheme}://falconq:8081"
    assert only(resources, "ServiceMonitor")["spec"]["endpoints"][0]["port"] == "admin"
    backup = {"app.kubernetes.io/name": "falconq-backup"}
    assert may_ask(resources, space=None, pod={"falconq.io/operator": "true"}, port="admin")
    assert may_ask(resources, space=None, pod=backup, port="admin")
    assert may_ask(resources, space={}, pod={"app.kubernetes.io/name": "prometheus"}, port="admin")
    assert not may_ask(resources, space=None, pod={"falconq.io/client": "true"}, port="admin")
    assert not may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"}, port="admin")
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"})


def test_the_sqs_port_admits_the_clients_of_the_http_port(tmp_path: Path) -> None:
    resources = rendered_with(tmp_path, components=["sqs"])
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"}, port="sqs")
    assert may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"}, port="sqs")
    assert not may_ask(resources, space={}, pod={"app": "shop"}, port="sqs")


@pytest.mark.parametrize("secured", ["", "access", "service-accounts", "tls-secret", "access tls sqs operators"])
def test_prometheus_uses_a_token_and_the_certificate_where_there_are_any(tmp_path: Path, secured: str) -> None:
    monitor = only(rendered_with(tmp_path, components=["monitoring", *secured.split()]), "ServiceMonitor")
    assert crds.mistakes(monitor) == []
    (endpoint,) = monitor["spec"]["endpoints"]
    has_tokens = "access" in secured or "service-accounts" in secured
    token = {"type": "Bearer", "credentials": {"name": "falconq-metrics-token", "key": "token"}}
    assert endpoint.get("authorization") == (token if has_tokens else None)
    trust = {"serverName": "falconq", "ca": {"secret": {"name": "falconq-tls", "key": "ca.crt"}}}
    assert (endpoint.get("scheme"), endpoint.get("tlsConfig")) == (
        ("https", trust) if "tls" in secured else (None, None)
    )


def test_the_command_of_backups_is_one_that_the_program_knows(tmp_path: Path) -> None:
    container = container_of_backups(rendered_with(tmp_path, components=["backup"]))
    (mount,) = container["volumeMounts"]
    words = [word.replace(mount["mountPath"], str(tmp_path)) for word in container["args"]]
    words = [VARIABLE.sub(lambda found: container["env"][found[1]], word) for word in words]
    tried = CliRunner().invoke(app, [*words, "--url", "http://127.0.0.1:1", "--timeout", "0.1"])
    assert tried.exit_code == 69, tried.output


def test_the_guide_changes_when_and_how_many_backups_are_made(tmp_path: Path) -> None:
    guide = (ROOT / "docs/operate/kubernetes.md").read_text()
    block = guide[guide.index("    components:\n      - ../../components/backup") :]
    written = yaml.safe_load(textwrap.dedent(block[: block.index("\n\n")]))
    components = [name.rpartition("/")[2] for name in written["components"]]
    resources = rendered_with(tmp_path, components=components, patches=written["patches"])
    assert only(resources, "CronJob", "falconq-backup")["spec"]["schedule"] == "17 */6 * * *"
    assert container_of_backups(resources)["env"]["KEEP"] == "30"
