"""The generated file equals the chart, Kubernetes would take both, and they do what the guide says."""

import json
import re
import shutil
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.server.config.peers import parse_peers
from tests.clients.tools import MODULES
from tests.deploy import crds
from tests.deploy.chart import CHART, RefusedError, template
from tests.deploy.pods import SECRETS
from tests.deploy.podspec import VARIABLE, pod_spec
from tests.deploy.tools import ROOT, leave_out, only, peers_of, render, run, shipped, tool
from tests.kube.guides import block
from tools import kubernetes_files

GUIDE = "operate/helm.md"
NODE = only(shipped(), "StatefulSet")["spec"]["template"]["metadata"]["labels"]
NOWHERE = {"matchLabels": {"no": "namespace"}}
ON, OFF = {"enabled": True}, {"enabled": False}
CERT_MANAGER = {"tls": ON | {"certManager": ON}}
EKS = yaml.safe_load((CHART / "values-eks.yaml").read_text())
NO_JOBS = {"setup": {"testMessage": False, "checkValues": False}}
INSTALLATIONS = {
    "file": shipped,
    "one": lambda: template(NO_JOBS | {"members": 1}),
    "five": lambda: template(NO_JOBS | {"members": 5}),
    "eks": lambda: template(NO_JOBS | EKS | of_guide("eksAutoMode")),
}


def of_guide(word: str) -> dict[str, Any]:
    return dict(yaml.safe_load(block(GUIDE, word)))


@cache
def installed(name: str) -> list[dict[str, Any]]:
    return INSTALLATIONS[name]()


def helpers() -> list[dict[str, Any]]:
    """The objects that the scripts and the experiments add to a cluster."""
    files = [*(ROOT / "k8s/restore").iterdir(), ROOT / "chaos/mesh/judge/report.yaml", ROOT / "k8s/worker.yaml"]
    return [*render("chaos/mesh/judge"), *(one for file in files for one in yaml.safe_load_all(file.read_text()))]


def validate(resources: list[dict[str, Any]], directory: Path) -> None:
    file = directory / "rendered.yaml"
    file.write_text(yaml.safe_dump_all(one for one in resources if not one["apiVersion"].startswith("cert-manager.io")))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)


def test_the_generated_file_equals_the_chart() -> None:
    tool("helm")
    wanted = kubernetes_files.manifests()
    assert kubernetes_files.MANIFESTS.read_text() == wanted, "run: python -m tools.kubernetes_files"


def test_the_generated_file_begins_with_the_commands_of_the_guide() -> None:
    commands = re.findall(r"^#   (kubectl .*\n)", kubernetes_files.MANIFESTS.read_text(), re.MULTILINE)
    assert "".join(commands) == block("operate/kubernetes-walkthrough.md", "kubectl create namespace falconq").replace(
        "k8s/", ""
    )


def test_every_installation_fits_the_schema_of_kubernetes_strictly(tmp_path: Path) -> None:
    validate([*helpers(), *(one for name in INSTALLATIONS for one in installed(name))], tmp_path)


def test_checkov_finds_nothing_but_what_has_a_reason(tmp_path: Path) -> None:
    files: list[str | Path] = []
    rendered = {name: installed(name) for name in INSTALLATIONS}
    rendered["secured"] = template(NO_JOBS | CERT_MANAGER | {"backup": ON, "adminPort": True})
    rendered["judge"] = render("chaos/mesh/judge")
    restore = [yaml.safe_load(file.read_text()) for file in (ROOT / "k8s/restore").iterdir()]
    for one in restore:  # The scripts set both.
        one["metadata"]["namespace"] = "falconq"
        for container in one["spec"].get("containers", ()):
            container["image"] += ":1"
    for name, resources in (rendered | {"restore": restore}).items():
        file = tmp_path / f"{name}.yaml"
        file.write_text(yaml.safe_dump_all(resources))
        files += ["-f", file]
    run(tool("checkov"), "--config-file", ROOT / "k8s/checkov.yaml", *files)


def test_yamllint_finds_nothing() -> None:
    run(tool("yamllint"), "--strict", "-c", ROOT / ".yamllint.yaml", "k8s", "deploy")


def test_kustomize_applies_the_generated_file_unchanged() -> None:
    assert sorted(render("k8s"), key=lambda one: (one["kind"], one["metadata"]["name"])) == shipped()


@pytest.mark.parametrize(("name", "count"), [("file", 3), ("five", 5), ("one", 1)])
def test_members_are_named_one_by_one_and_are_as_many_as_the_replicas(name: str, count: int) -> None:
    resources = installed(name)
    stateful = only(resources, "StatefulSet")["spec"]
    peers = parse_peers(peers_of(resources))
    assert stateful["replicas"] == len(peers) == count
    # Another number can't be applied over it: the API server never changes a selector.
    assert stateful["selector"]["matchLabels"]["falconq.io/members"] == str(count)
    service = stateful["serviceName"]
    for number, (member, address) in enumerate(peers.items()):
        assert member == f"falconq-{number}"
        assert str(address) == f"{member}.{service}:7000"


def test_peers_are_found_before_they_are_ready_and_clients_only_find_ready_ones() -> None:
    resources = shipped()
    peers = only(resources, "Service", "falconq-peers")["spec"]
    assert peers["clusterIP"] == "None"
    assert peers["publishNotReadyAddresses"] is True
    assert "publishNotReadyAddresses" not in only(resources, "Service")["spec"]


def test_only_members_reach_the_raft_port() -> None:
    rules = only(shipped(), "NetworkPolicy")["spec"]["ingress"]
    raft = [rule for rule in rules if any(port["port"] == "raft" for port in rule["ports"])]
    selector = {"podSelector": {"matchLabels": {"app.kubernetes.io/name": "falconq"}}}
    assert [rule["from"] for rule in raft] == [[selector]]


def seconds_of(container: dict[str, Any]) -> tuple[float, float]:
    """How long a pod that ends serves on at least, and how long it waits for the others at most."""
    words = container["lifecycle"]["preStop"]["exec"]["command"]
    assert words[:2] == ["falconq", "may-stop"]
    said = dict(zip(words[2::2], map(float, words[3::2]), strict=True))
    return said["--serve-on-s"], said["--wait-s"]


@pytest.mark.parametrize("name", ["file", "five", "eks"])
def test_a_pod_waits_for_the_quorum_has_time_for_a_clean_stop_and_a_hung_one_is_not_waited_for(name: str) -> None:
    pod = only(installed(name), "StatefulSet")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    # docs/reference/configuration.md: drain_ms and ten seconds more.
    assert pod["terminationGracePeriodSeconds"] >= max(seconds_of(container)) + 5 + 10
    assert seconds_of(container)[1] > seconds_of(container)[0]
    assert container["livenessProbe"]["terminationGracePeriodSeconds"] <= 5


@pytest.mark.parametrize("name", ["file", "five", "eks"])
def test_no_two_members_ever_share_a_machine(name: str) -> None:
    stateful = only(installed(name), "StatefulSet")["spec"]
    affinity = stateful["template"]["spec"]["affinity"]["podAntiAffinity"]
    (rule,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["topologyKey"] == "kubernetes.io/hostname"
    labels = stateful["template"]["metadata"]["labels"]
    assert rule["labelSelector"]["matchLabels"].items() <= labels.items()


@pytest.mark.parametrize("name", ["file", "five", "eks"])
def test_the_taint_by_which_the_guide_frees_the_pod_of_a_lost_machine_is_tolerated_by_no_member(name: str) -> None:
    guide = (ROOT / "docs/operate/recovery.md").read_text()
    taint = re.search(r"^ +kubectl taint nodes MACHINE ([^=]+)=(\w+):NoExecute\b", guide, re.MULTILINE)
    assert taint is not None
    # The only taint upon which Kubernetes detaches the volumes too.
    assert taint[1] == "node.kubernetes.io/out-of-service"
    pod = only(installed(name), "StatefulSet")["spec"]["template"]["spec"]
    assert not [one for one in pod.get("tolerations", []) if one.get("key") in (None, taint[1])]


def test_on_eks_members_wait_for_three_zones_also_when_fewer_have_a_machine() -> None:
    spreads = only(installed("eks"), "StatefulSet")["spec"]["template"]["spec"]["topologySpreadConstraints"]
    (zone,) = [one for one in spreads if one["whenUnsatisfiable"] == "DoNotSchedule"]
    assert (zone["topologyKey"], zone["maxSkew"], zone["minDomains"]) == ("topology.kubernetes.io/zone", 1, 3)


@pytest.mark.parametrize("name", INSTALLATIONS)
def test_what_is_applied_has_no_secret_and_deleting_it_takes_no_volume_along(name: str) -> None:
    resources = installed(name)
    assert not {one["kind"] for one in resources} & {"Secret", "Namespace", "PersistentVolume", "PersistentVolumeClaim"}
    assert set(only(resources, "StatefulSet")["spec"]["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}


def test_the_namespace_of_its_own_file_is_that_of_the_generated_file_and_restricted() -> None:
    namespace = yaml.safe_load((ROOT / "k8s/namespace.yaml").read_text())
    assert {one["metadata"]["namespace"] for one in shipped()} == {namespace["metadata"]["name"]}
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"


def test_every_pod_may_reach_a_name_server_that_is_no_pod() -> None:
    resources = [*shipped(), *template({"shards": {"count": 2}}), *render("chaos/mesh/judge")]
    policies = [one["spec"] for one in resources if one["kind"] == "NetworkPolicy" and "egress" in one["spec"]]
    assert len(policies) == 6
    for policy in policies:
        assert {"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]} in policy["egress"]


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


def test_only_who_has_the_label_of_clients_reaches_http_and_prometheus_with_monitoring() -> None:
    resources = shipped()
    prometheus = {"app.kubernetes.io/name": "prometheus"}
    assert not may_ask(resources, space={}, pod={"app": "anything"})
    assert not may_ask(resources, space=None, pod={"app": "anything"})
    assert may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"})
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"})
    assert not may_ask(resources, space={}, pod=prometheus)
    for name in ("falconq-labeller", "falconq-judge"):
        assert may_ask([*resources, *render("chaos/mesh/judge")], space=None, pod={"app.kubernetes.io/name": name})
    watched = template({"monitoring": ON})
    assert may_ask(watched, space={}, pod=prometheus)
    assert not may_ask(watched, space={}, pod={"app": "anything"})


def test_a_node_that_sends_traces_may_reach_where_they_go() -> None:
    resources = template(of_guide("traces_url"))
    (container,) = only(resources, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    [url] = [one["value"] for one in container["env"] if one["name"] == "FALCONQ_TRACES_URL"]
    [rule] = [rule for rule in only(resources, "NetworkPolicy")["spec"]["egress"] if rule["ports"][0]["port"] == 4318]
    [peer] = rule["to"]
    namespace = peer["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"]
    assert url == f"http://collector.{namespace}:4318/v1/traces"


def test_members_share_a_machine_only_where_a_value_says_so() -> None:
    pod = only(template({"placement": {"oneMachine": True}}), "StatefulSet")["spec"]["template"]["spec"]
    assert "affinity" not in pod


@pytest.mark.parametrize("members", [3, 5])
def test_a_secured_cluster_is_valid_and_each_member_is_named_in_the_certificate(tmp_path: Path, members: int) -> None:
    resources = template(CERT_MANAGER | of_guide("jwt_roles") | {"members": members})
    validate(resources, tmp_path)
    named = only(resources, "Certificate")["spec"]["dnsNames"]
    assert {"falconq.falconq.svc", *(each.host for each in parse_peers(peers_of(resources)).values())} <= set(named)


def patched(directory: Path, page: str) -> dict[str, Any]:
    """Returns the StatefulSet's spec, after the patches of this page are added to k8s/kustomization.yaml."""
    shutil.copy(kubernetes_files.MANIFESTS, directory)
    text = (ROOT / "k8s/kustomization.yaml").read_text() + block(page, "patches:", "op: add")
    (directory / "kustomization.yaml").write_text(text)
    return dict(only(render(directory), "StatefulSet")["spec"])


def test_the_patch_of_the_guide_changes_a_setting(tmp_path: Path) -> None:
    (container,) = patched(tmp_path, GUIDE)["template"]["spec"]["containers"]
    assert {"name": "FALCONQ_LOG_LEVEL", "value": "warning"} in container["env"]


def test_the_guide_leaves_the_first_pod_on_the_old_release(tmp_path: Path) -> None:
    strategy = patched(tmp_path, "operate/upgrade.md")["updateStrategy"]
    assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"partition": 1}}


@pytest.mark.parametrize("name", INSTALLATIONS)
def test_members_read_the_cluster_secret_and_the_admin_token_from_files(name: str) -> None:
    spec = pod_spec(installed(name), "falconq-0", secrets=SECRETS, address="")
    files = {f"{place}/{file}" for place, secret in spec.secrets.items() for file in secret}
    assert {spec.environment[f"FALCONQ_{each}_FILE"] for each in ("CLUSTER_SECRET", "ADMIN_TOKEN")} == files


def test_certificates_and_issuers_fit_the_definitions_of_cert_manager() -> None:
    models = MODULES.resolve() / "@kubernetes-models/cert-manager/cert-manager.io/v1/index.js"
    if not models.exists():
        leave_out("@kubernetes-models/cert-manager is not installed: see tests/clients/tools.py")
    judge = "for (const one of JSON.parse(process.argv[2])) new (require(process.argv[1])[one.kind])(one).validate()"
    own = [one for one in template(CERT_MANAGER) if one["apiVersion"] == "cert-manager.io/v1"]
    assert {one["kind"] for one in own} == {"Certificate", "Issuer"}
    run(tool("node"), "-e", judge, models, json.dumps(own))
    only(own, "Certificate")["spec"]["usages"].append("everything")
    with pytest.raises(AssertionError, match="allowed values"):
        run(tool("node"), "-e", judge, models, json.dumps(own))


def test_on_eks_a_stopping_pod_serves_on_until_the_load_balancer_has_noticed() -> None:
    resources = installed("eks")
    notes = only(resources, "Service", "falconq-lb")["metadata"]["annotations"]
    prefix = "service.beta.kubernetes.io/aws-load-balancer"
    notices = int(notes[f"{prefix}-healthcheck-interval"]) * int(notes[f"{prefix}-healthcheck-unhealthy-threshold"])
    pod = only(resources, "StatefulSet")["spec"]["template"]["spec"]
    assert seconds_of(pod["containers"][0])[0] > notices
    (claim,) = only(resources, "StatefulSet")["spec"]["volumeClaimTemplates"]
    storage = only(resources, "StorageClass", claim["spec"]["storageClassName"])
    assert storage["volumeBindingMode"] == "WaitForFirstConsumer"
    assert notes[f"{prefix}-scheme"] == "internal"


@pytest.mark.parametrize(
    ("is_auto_mode", "provisioner", "balancer_class"),
    [(False, "ebs.csi.aws.com", "service.k8s.aws/nlb"), (True, "ebs.csi.eks.amazonaws.com", "eks.amazonaws.com/nlb")],
)
def test_on_eks_the_volumes_and_the_load_balancer_fit_the_mode(is_auto_mode, provisioner, balancer_class) -> None:
    values = EKS | of_guide("eksAutoMode") | {"global": {"eksAutoMode": is_auto_mode}, "tls": ON}
    resources = template(values)
    assert only(resources, "StorageClass", EKS["backup"]["storageClass"])["provisioner"] == provisioner
    balancer = only(resources, "Service", "falconq-lb")
    assert (balancer["spec"]["type"], balancer["spec"]["loadBalancerClass"]) == ("LoadBalancer", balancer_class)
    assert balancer["spec"]["selector"].items() <= NODE.items()
    assert "https" in balancer["metadata"]["annotations"].values()


def test_on_eks_the_policy_admits_only_the_range_that_the_user_names() -> None:
    with pytest.raises(RefusedError, match=r"networkPolicy\.extraClients"):
        template(EKS)
    assert re.findall(r'"cidr": "(.*?)"', json.dumps(installed("eks"))) == ["192.168.0.0/24"]


def container_of_backups(resources: list[dict[str, Any]]) -> dict[str, Any]:
    spec = only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in spec["volumes"]}
    return {**container, "env": {one["name"]: one["value"] for one in container["env"]}}


@pytest.mark.parametrize(("has_tokens", "has_tls"), [(False, False), (True, False), (True, True)])
def test_backups_and_prometheus_use_the_token_and_the_certificate_where_there_are_any(has_tokens, has_tls) -> None:
    secured = {"tokens": {"enabled": has_tokens}, "tls": {"enabled": has_tls}}
    resources = template(secured | {"backup": ON, "monitoring": ON})
    variables = container_of_backups(resources)["env"]
    assert ("FALCONQ_TOKEN_FILE" in variables, "FALCONQ_CA_FILE" in variables) == (has_tokens, has_tls)
    assert variables["FALCONQ_URL"] == ("https" if has_tls else "http") + "://falconq:8080"

    monitor = only(resources, "ServiceMonitor")
    assert crds.mistakes(monitor) == []
    (endpoint,) = monitor["spec"]["endpoints"]
    token = {"type": "Bearer", "credentials": {"name": "falconq-metrics-token", "key": "token"}}
    assert endpoint.get("authorization") == (token if has_tokens else None)
    trust = {"serverName": "falconq", "ca": {"secret": {"name": "falconq-tls", "key": "ca.crt"}}}
    assert (endpoint.get("scheme"), endpoint.get("tlsConfig")) == (("https", trust) if has_tls else (None, None))


@pytest.mark.parametrize(
    ("values", "is_open"),
    [
        ({}, False),
        ({"tokens": {"enabled": False}}, True),
        ({"tokens": {"enabled": False}, "settings": {"jwt_issuer": "https://login.example"}}, False),
    ],
)
def test_only_a_release_without_any_tokens_lets_its_nodes_forget_them(values, is_open) -> None:
    assert ("FALCONQ_ALLOW_ANONYMOUS" in json.dumps(only(template(values), "StatefulSet"))) == is_open


def test_backups_reach_the_nodes_and_no_service_leads_to_them() -> None:
    resources = template({"backup": ON})
    pod = only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]["spec"]["template"]
    assert may_ask(resources, space=None, pod=pod["metadata"]["labels"])
    assert not only(resources, "Service")["spec"]["selector"].items() <= pod["metadata"]["labels"].items()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_operators_have_a_port_of_their_own_which_clients_do_not_reach(scheme: str) -> None:
    resources = template({"adminPort": True, "monitoring": ON, "backup": ON, "tls": ON if scheme == "https" else OFF})
    assert container_of_backups(resources)["env"]["FALCONQ_URL"] == f"{scheme}://falconq:8081"
    assert only(resources, "ServiceMonitor")["spec"]["endpoints"][0]["port"] == "admin"
    assert may_ask(resources, space=None, pod={"falconq.io/operator": "true"}, port="admin")
    for job in ("falconq-backup", "falconq-setup"):
        assert may_ask(resources, space=None, pod={"app.kubernetes.io/name": job}, port="admin")
    assert may_ask(resources, space={}, pod={"app.kubernetes.io/name": "prometheus"}, port="admin")
    assert not may_ask(resources, space=None, pod={"falconq.io/client": "true"}, port="admin")
    assert not may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"}, port="admin")
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"})


def test_no_load_balancer_exposes_the_admin_port() -> None:
    with pytest.raises(RefusedError, match="would expose the admin port"):
        template({"adminPort": True, "service": {"type": "LoadBalancer"}})


def test_the_sqs_port_admits_the_clients_of_the_http_port() -> None:
    resources = template({"sqs": ON})
    assert may_ask(resources, space=None, pod={"falconq.io/client": "true"}, port="sqs")
    assert may_ask(resources, space={"falconq.io/clients": "true"}, pod={"app": "shop"}, port="sqs")
    assert not may_ask(resources, space={}, pod={"app": "shop"}, port="sqs")


def test_the_command_of_backups_is_one_that_the_program_knows(tmp_path: Path) -> None:
    container = container_of_backups(template({"backup": ON}))
    words = [word.replace(container["volumeMounts"][0]["mountPath"], str(tmp_path)) for word in container["args"]]
    words = [VARIABLE.sub(lambda found: container["env"][found[1]], word) for word in words]
    tried = CliRunner().invoke(app, [*words, "--url", "http://127.0.0.1:1", "--timeout", "0.1"])
    assert tried.exit_code == 69, tried.output


def test_the_guide_changes_when_and_how_many_backups_are_made() -> None:
    resources = template(of_guide("17 */6"))
    assert only(resources, "CronJob", "falconq-backup")["spec"]["schedule"] == "17 */6 * * *"
    assert container_of_backups(resources)["env"]["KEEP"] == "30"
