"""The Helm chart renders valid objects, keeps its secrets, and refuses changes that would harm a cluster."""

import ast
import base64
import copy
import importlib
import json
import re
import shutil
import subprocess
import sys
import textwrap
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import yaml
from cryptography import x509

from falconq_cluster import __version__
from falconq_cluster.cli.dev.offline_validation import validate
from falconq_cluster.client import Client
from falconq_cluster.client.declarations.topic_files import read_topic_file
from falconq_cluster.server.config.settings import Settings
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.deploy import crds
from tests.deploy.chart import CHART, RefusedError, template, text, write_job
from tests.deploy.podspec import VARIABLE
from tests.deploy.tools import ROOT, only, run, tool
from tests.history import LAST_RELEASE, export
from tools import kubernetes_files

EVERYTHING = {
    "shards": {"count": 3},
    "tls": {"enabled": True, "certManager": {"enabled": True}},
    "sqs": {"enabled": True},
    "monitoring": {"enabled": True},
    "backup": {"enabled": True},
}
INGRESS = {"enabled": True, "host": "queue.example", "controllerNamespace": "ingress"}
NO_TOKENS = {"tokens": {"enabled": False}}


def of_kind(resources, kind):
    return {each["metadata"]["name"]: each for each in resources if each["kind"] == kind}


def effective(pod):
    """Returns a pod's spec with its variables resolved, and without the order of named lists."""
    spec = copy.deepcopy(pod["spec"])
    spec["volumes"].sort(key=lambda volume: volume["name"])
    for container in spec["containers"]:
        environment = {}
        for variable in container["env"]:
            source = json.dumps(variable.get("valueFrom"), sort_keys=True)
            if label := re.search(r"metadata\.labels\['(.*)'\]", source):
                source = pod["metadata"]["labels"][label[1]]
            value = variable.get("value", source)
            environment[variable["name"]] = VARIABLE.sub(lambda found, known=environment: known[found[1]], value)
        container["env"] = environment
        for field in ("ports", "volumeMounts"):
            container.get(field, []).sort(key=lambda item: item["name"])
    return spec


def variables(resources, name="falconq"):
    container = only(resources, "StatefulSet", name)["spec"]["template"]["spec"]["containers"][0]
    assert "envFrom" not in container, "a container that restarts would get the settings of a later revision"
    found = {each["name"]: each.get("value") for each in container["env"]}
    assert len(found) == len(container["env"])
    return found


def workloads(resources):
    """Returns what decides how the nodes and the backups run."""
    found = {}
    for kind in ("StatefulSet", "PodDisruptionBudget", "CronJob", "Certificate", "Issuer", "ServiceMonitor"):
        for name, resource in of_kind(resources, kind).items():
            spec = found[kind, name] = copy.deepcopy(resource["spec"])
            owner = spec["jobTemplate"]["spec"] if kind == "CronJob" else spec
            if "template" in owner:
                owner["template"] = effective(owner["template"])
            for claim in spec.get("volumeClaimTemplates", ()):
                claim["metadata"].pop("labels", None)
            spec.get("dnsNames", []).sort()
    return found


@pytest.fixture(scope="module")
def everything():
    ingress = INGRESS | {"sqsHost": "sqs.example", "tlsSecret": "public"}
    more = {"ingress": ingress, "topics": {"orders": {"partitions": 2}}, "dashboards": {"enabled": True}}
    return template(EVERYTHING | more, release="one")


def test_all_resources_fit_their_schemas(everything, tmp_path):
    file = tmp_path / "rendered.yaml"
    custom = ("monitoring.coreos.com/v1", "cert-manager.io/v1")
    file.write_text(yaml.safe_dump_all(each for each in everything if each["apiVersion"] not in custom))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)
    for kind in ("ServiceMonitor", "PrometheusRule"):
        assert crds.mistakes(only(everything, kind, "one-falconq"), crds.DEFINITIONS) == []


def test_the_chart_passes_helm_lint_and_has_this_version():
    run(tool("helm"), "lint", "--strict", CHART)
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["appVersion"], chart["version"]) == (__version__, __version__.replace(".dev", "-dev"))


def test_every_metric_in_an_alert_is_narrowed_to_the_release(everything, tmp_path):
    spec = only(everything, "PrometheusRule", "one-falconq")["spec"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(spec))
    run(tool("promtool"), "check", "rules", tmp_path / "rules.yaml")
    for rule in (rule for group in spec["groups"] for rule in group["rules"]):
        selectors = re.findall(r"\b(?:up|kube_\w+|[\w:]*falconq_[\w:]+)\b(\{[^}]*\})?", rule["expr"])
        assert selectors, rule
        scope = '{namespace="falconq",job="one-falconq"'
        if rule.get("alert") == "FalconQBackupFailed":
            scope = '{namespace="falconq",cronjob="one-falconq-backup"}'
        elif rule.get("alert", "").startswith("FalconQOutbox"):  # The relays belong to the application.
            scope = '{job="falconq-outbox"}'
        assert all(each.startswith(scope) for each in selectors), rule
        assert 'job="falconq"' not in rule["expr"]


def dashboards(resources):
    return [each for name, each in of_kind(resources, "ConfigMap").items() if "-dashboard-" in name]


def test_grafanas_sidecar_finds_every_current_dashboard_but_only_on_request(everything, installed):
    found = dashboards(everything)
    wanted = {f"falconq-{path.name}": path.read_text() for path in (ROOT / "k8s/chart/files/dashboards").iterdir()}
    assert {name: board for each in found for name, board in each["data"].items()} == wanted
    for each in found:
        assert (each["metadata"]["namespace"], each["metadata"]["labels"]["grafana_dashboard"]) == ("falconq", "1")
        assert len(json.dumps(each)) < 256 * 1024, "kubectl apply could not repeat it in an annotation"
    assert not dashboards(installed)


def test_the_dashboards_take_another_namespace_other_labels_annotations_and_patches():
    values = {"enabled": True, "namespace": "2024", "labels": {"boards": "true"}, "annotations": {"folder": "Queues"}}
    patch = {"target": {"kind": "ConfigMap", "name": "falconq-dashboard-raft"}, "patch": {"immutable": True}}
    resources = template({"dashboards": values, "commonLabels": {"team": "shop"}, "patches": [patch]})
    assert only(resources, "ConfigMap", "falconq-dashboard-raft")["immutable"]
    assert [each for each in resources if each["metadata"]["namespace"] == "2024"] == dashboards(resources)
    for metadata in (each["metadata"] for each in dashboards(resources)):
        own = {name: value for name, value in metadata["labels"].items() if not name.startswith("app.kubernetes.io/")}
        assert (own, metadata["annotations"]) == ({"boards": "true", "team": "shop"}, {"folder": "Queues"})


def pod_labels(resources):
    owners = [each["spec"].get("jobTemplate", each)["spec"] for each in resources if "spec" in each]
    return [owner["template"]["metadata"]["labels"] for owner in owners if "template" in owner]


def selects(selector, labels):
    is_in = all(labels.get(rule["key"]) in rule["values"] for rule in selector.get("matchExpressions", ()))
    return is_in and selector.get("matchLabels", {}).items() <= labels.items()


def test_two_aliases_in_one_parent_chart_share_no_name_and_select_none_of_each_others_pods(tmp_path):
    (tmp_path / "charts").mkdir()
    (tmp_path / "charts/falconq").symlink_to(CHART)
    dependencies = [
        {"name": "falconq", "version": ">=0.0.0-0", "alias": alias, "condition": f"{alias}.enabled"}
        for alias in ("jobs", "events")
    ]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    values = EVERYTHING | {"enabled": True}
    resources = template({"global": {"team": "a"}, "jobs": values, "events": values}, release="shop", chart=tmp_path)
    jobs, events = (
        [each for each in resources if each["metadata"]["name"].startswith(f"shop-{alias}")]
        for alias in ("jobs", "events")
    )
    assert len(jobs) == len(events) == len({(each["kind"], each["metadata"]["name"]) for each in resources}) / 2
    selectors = [{"matchLabels": each["spec"]["selector"]} for each in of_kind(jobs, "Service").values()]
    selectors += [each["spec"]["podSelector"] for each in of_kind(jobs, "NetworkPolicy").values()]
    for kind in ("StatefulSet", "PodDisruptionBudget"):
        selectors += [each["spec"]["selector"] for each in of_kind(jobs, kind).values()]
    for selector in selectors:
        assert any(selects(selector, labels) for labels in pod_labels(jobs)), selector
        assert not any(selects(selector, labels) for labels in pod_labels(events)), selector
    owners = {
        each["metadata"]["annotations"]["falconq.io/owner"] for each in of_kind(resources, "StatefulSet").values()
    }
    assert len(owners) == 2


def test_values_reach_every_pod():
    placement = {
        "nodeSelector": {"pool": "queue"},
        "tolerations": [{"key": "queue", "operator": "Exists"}],
        "priorityClassName": "high",
    }
    resources = template({
        "name": "queue",
        "image": {"repository": "registry.example:5000/queue", "tag": 20270101},
        "imagePullSecrets": [{"name": "pull"}],
        "placement": placement | {"requireZones": True},
        "resources": {"requests": {"cpu": 2}, "limits": {"memory": "4Gi"}},
        "volume": {"size": "1Ti", "storageClass": "fast"},
        "settings": {"journal_bytes_max": 268435456, "auto_create": False, "traces_ratio": 0.5},
        "clusterSecret": {"existingSecret": "my-secret"},
        "tokens": {"existingSecret": "my-token"},
        "tls": {"enabled": True, "existingSecret": "my-tls"},
        "backup": {"enabled": True, "existingClaim": "my-claim"},
    }, existing=[])  # fmt: skip
    assert not of_kind(resources, "Secret")
    assert not of_kind(resources, "PersistentVolumeClaim")
    owners = [each["spec"].get("jobTemplate", each)["spec"] for each in resources if "spec" in each]
    pods = [owner["template"]["spec"] for owner in owners if "template" in owner]
    pods += [pod["spec"] for pod in of_kind(resources, "Pod").values()]
    assert len(pods) == 6
    for pod in pods:
        assert pod.items() >= (placement | {"imagePullSecrets": [{"name": "pull"}]}).items()
        assert pod["containers"][0]["image"] == "registry.example:5000/queue:20270101"
        secrets = {volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume}
        assert secrets - {"my-secret"} == {"my-token", "my-tls"}
    spec = only(resources, "StatefulSet", "queue")["spec"]
    (node,) = effective(spec["template"])["containers"]
    assert node["resources"] == {"requests": {"cpu": 2, "memory": "512Mi"}, "limits": {"memory": "4Gi"}}
    assert node["env"]["FALCONQ_JOURNAL_BYTES_MAX"] == "268435456"
    assert (node["env"]["FALCONQ_AUTO_CREATE"], node["env"]["FALCONQ_TRACES_RATIO"]) == ("false", "0.5")
    claim = spec["volumeClaimTemplates"][0]["spec"]
    assert (claim["storageClassName"], claim["resources"]["requests"]["storage"]) == ("fast", "1Ti")
    assert spec["template"]["spec"]["topologySpreadConstraints"][0]["minDomains"] == 3


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "2000"),
        ({"settings": {"connections_max": 5000}}, "5000"),
        ({"resources": {"limits": {"memory": "2Gi"}}}, None),
    ],
)
def test_tls_limits_the_connections_to_what_the_default_memory_holds(values, expected):
    settings = variables(template(values | {"tls": {"enabled": True}}))
    assert settings.get("FALCONQ_CONNECTIONS_MAX") == expected


def test_a_changed_setting_restarts_the_pods_and_a_changed_topic_does_not():
    before, topic, setting = (
        only(template(values), "StatefulSet")
        for values in ({}, {"topics": {"orders": {}}}, {"settings": {"log_level": "debug"}})
    )
    assert before == topic
    assert before["spec"]["template"] != setting["spec"]["template"]


def test_the_ingress_is_admitted_and_its_hosts_are_known_to_the_nodes(everything):
    rules = only(everything, "Ingress", "one-falconq")["spec"]["rules"]
    ports = {rule["host"]: rule["http"]["paths"][0]["backend"]["service"]["port"]["name"] for rule in rules}
    assert ports == {"queue.example": "http", "sqs.example": "sqs"}
    hosts = variables(everything, "one-falconq")["FALCONQ_HTTP_HOSTS"].split(",")
    assert {*ports, "one-falconq", "one-falconq.falconq", "*.falconq.svc"} <= set(hosts)
    controller = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ingress"}}}
    for name in of_kind(everything, "StatefulSet"):
        (rule,) = [
            each for each in only(everything, "NetworkPolicy", name)["spec"]["ingress"] if controller in each["from"]
        ]
        assert [port["port"] for port in rule["ports"]] == ["http", "sqs"]


SECURED = {"tls": {"enabled": True}, "sqs": {"enabled": True}, "backup": {"enabled": True}}


@pytest.fixture(scope="module")
def installed():
    """The objects that a first install leaves in the cluster."""
    return template(SECURED | {"shards": {"count": 3}}, existing=[])


def upgrade(existing, **values):
    return template(SECURED | {"shards": {"count": 3}} | values, existing=existing)


def certificate(secret, key="tls.crt"):
    return x509.load_pem_x509_certificate(base64.b64decode(secret["data"][key]))


def test_secrets_and_the_backup_claim_are_created_once_and_helm_does_not_own_them(installed):
    created = of_kind(installed, "Secret") | of_kind(installed, "PersistentVolumeClaim")
    assert set(created) == {
        f"falconq-{name}" for name in ("cluster-secret", "admin-token", "sqs-secret", "ca", "tls", "backup")
    }
    assert all(
        each["metadata"]["annotations"]["helm.sh/hook"] == "pre-install,pre-upgrade" for each in created.values()
    )
    assert not [each for each in upgrade(installed) if each["kind"] in ("Secret", "PersistentVolumeClaim")]


def test_rendering_without_a_cluster_invents_no_secret_and_is_repeatable():
    resources = template(SECURED)
    assert not of_kind(resources, "Secret")
    assert resources == template(SECURED)
    missing = re.findall(r"^# The \w+ falconq-(\S+) is not rendered", text(SECURED), re.MULTILINE)
    assert sorted(missing) == ["admin-token", "backup", "cluster-secret", "sqs-secret", "tls"]


@pytest.mark.parametrize("cause", ["new shard", "age"])
def test_the_certificate_is_renewed_by_the_same_authority(installed, cause):
    existing = copy.deepcopy(installed)
    if cause == "age":
        only(existing, "Secret", "falconq-tls")["metadata"]["annotations"]["falconq.io/renew-after"] = "2020-01-01"
    count = 3 if cause == "age" else 4
    (renewed,) = of_kind(upgrade(existing, shards={"count": count}), "Secret").values()
    authority = certificate(only(installed, "Secret", "falconq-ca"))
    certificate(renewed).verify_directly_issued_by(authority)
    assert certificate(renewed, "ca.crt") == authority
    names = certificate(renewed).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert f"falconq-shard-{count - 1}-0.falconq-peers-shard-{count - 1}" in names.get_values_for_type(x509.DNSName)


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({"members": 5}, "NAMESPACE=falconq NAME=falconq k8s/scripts/scale.sh 5 helm upgrade"),
        ({"members": 1}, "Restore a backup into a new release"),
        ({"shards": {"count": 2}}, "falconq shard remove shard-2"),
        ({"name": "other"}, "name=falconq"),
        ({"extraEnv": [{"name": "FALCONQ_DATA_DIR", "value": "/tmp"}]}, "can't change FALCONQ_DATA_DIR"),
        ({"volume": {"size": "20Gi"}}, "--cascade=orphan"),
        ({"tls": {"enabled": False}}, "delete statefulset"),
        ({"clusterSecret": {"existingSecret": "other"}}, "rotate-secret.sh"),
    ],
    ids=lambda each: next(iter(each)) if isinstance(each, dict) else "",
)
def test_a_harmful_upgrade_is_refused_with_the_way_to_do_it(installed, values, advice):
    with pytest.raises(RefusedError, match=re.escape(advice)):
        upgrade(installed, **values)


def test_the_volumes_of_an_uninstalled_cluster_fix_its_size_unless_the_scaling_script_has_relabelled_its_pods():
    claims = [{"kind": "PersistentVolumeClaim", "metadata": {"name": f"data-falconq-{number}"}} for number in (0, 2)]
    assert template(existing=claims)
    with pytest.raises(RefusedError, match="members=3 first"):
        template({"members": 5}, existing=claims)
    pod = {"kind": "Pod", "metadata": {"name": "falconq-0", "labels": {"falconq.io/members": "5"}}}
    assert only(template({"members": 5}, existing=[*claims, pod]), "StatefulSet")["spec"]["replicas"] == 5


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"members": 2}, "members"),
        ({"replicas": 3}, "replicas"),
        ({"name": "My_Queue"}, "name"),
        ({"image": {"repository": "registry.example/queue:1.0"}}, "repository"),
        ({"volume": {"size": "10GB"}}, "size"),
        ({"settings": {"admin_token": "secret"}}, "admin_token"),
        ({"settings": {"log_levl": "debug"}}, "log_levl is not a setting"),
        ({"settings": {"log_level": "warn"}}, "debug, info, warning or error"),
        ({"settings": {"topics_max": 100_001}}, "from 1 to 100000"),
        ({"settings": {"drain_ms": "5 apples"}}, "drain_ms"),
        ({"extraEnv": [{"name": "FALCONQ_HEARTBEAT_MS", "value": "1"}]}, "at least 10"),
        ({"tokens": {"declared": {"admin": {"roles": ["consume"]}}}}, "admin token's secret"),
        ({"patches": [{"target": {"kind": "Service", "name": "other"}, "patch": {}}]}, "No object"),
        ({"patches": [{"target": {"kind": "StatefulSet"}, "patch": {"spec": {"replicas": 5}}}]}, "list of members"),
        ({"dashboards": {"namespace": "My.Grafana"}}, "namespace"),
        ({"tls": {"existingSecret": "mine"}}, "tls.enabled"),
        ({"ingress": INGRESS} | NO_TOKENS, "tokens.enabled"),
        ({"ingress": INGRESS | {"controllerNamespace": ""}}, "controllerNamespace"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_wrong_value_is_refused_by_name(values, named):
    with pytest.raises(RefusedError, match=named):
        template(values)


def test_the_settings_that_the_chart_reserves_exist():
    reserved = re.search(
        r'define "falconq.reservedSettings" -}}\n(.*)', (CHART / "templates/_settings.tpl").read_text()
    )[1]
    assert set(reserved.split()) <= Settings.model_fields.keys()


def test_the_rules_of_the_settings_are_current():
    assert kubernetes_files.RULES.read_text() == kubernetes_files.rules(), "run: python -m tools.kubernetes_files"


def test_every_default_and_other_spellings_are_accepted_and_reach_the_pod_as_written():
    reserved = (CHART / "templates/_settings.tpl").read_text().splitlines()[2].split()
    fields = {name: field for name, field in Settings.model_fields.items() if name not in reserved}
    settings = {name: field.default for name, field in fields.items() if isinstance(field.default, str | int | float)}
    settings |= {"log_level": " Debug", "drain_ms": "1m 30s", "disk_low_bytes": "1.5GiB", "polls_max": "1_000"}
    settings |= {"auto_create": "Off", "jwt_audience": "$(HOME)", "traces_ratio": "1e-3"}
    found = variables(template({"settings": settings, "extraEnv": [{"name": "FALCONQ_POLLS_MAX", "value": "7"}]}))
    assert (found["FALCONQ_JWT_AUDIENCE"], found["FALCONQ_POLLS_MAX"]) == ("$$(HOME)", "7")


def extra(kind, spec):
    version = {"Ingress": "networking.k8s.io/v1", "HTTPRoute": "gateway.networking.k8s.io/v1"}.get(kind, "v1")
    return {"extraObjects": [{"apiVersion": version, "kind": kind, "metadata": {"name": "mine"}, "spec": spec}]}


def patched(kind, spec):
    return {"patches": [{"target": {"kind": kind, "name": "falconq"}, "patch": {"spec": spec}}]}


def node_port(selector):
    return extra("Service", {"type": "NodePort", "selector": selector})


HOST_PORT = {"name": "falconq", "ports": [{"name": "http", "hostPort": 8080}]}
LOAD_BALANCER = {"service": {"type": "LoadBalancer"}, "networkPolicy": {"enabled": False}}
WAYS_IN = {
    "load balancer": LOAD_BALANCER,
    "node port": {"service": {"type": "NodePort"}},
    "patched type": patched("Service", {"type": "LoadBalancer"}),
    "external address": patched("Service", {"externalIPs": ["192.0.2.1"]}),
    "host network": patched("StatefulSet", {"template": {"spec": {"hostNetwork": True}}}),
    "host port": patched("StatefulSet", {"template": {"spec": {"containers": [HOST_PORT]}}}),
    "own Service": node_port({"app.kubernetes.io/name": "falconq"}),
    "Service of one pod": node_port({"statefulset.kubernetes.io/pod-name": "falconq-0"}),
    "own Ingress": extra("Ingress", {"defaultBackend": {"service": {"name": "falconq"}}}),
    "route": extra("HTTPRoute", {"rules": [{"backendRefs": [{"name": "falconq", "port": 8080}]}]}),
    "Service in a list": {
        "extraObjects": [
            {
                "apiVersion": "v1",
                "kind": "List",
                "metadata": {"name": "all"},
                "items": node_port({"app.kubernetes.io/name": "falconq"})["extraObjects"],
            }
        ]
    },
}
WORKERS = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "workers", "annotations": None}}
EXPOSED = "Without tokens, anybody outside Kubernetes"


@pytest.mark.parametrize("values", WAYS_IN.values(), ids=WAYS_IN)
def test_a_first_install_that_is_open_to_the_outside_without_tokens_is_refused(values):
    with pytest.raises(RefusedError, match=f"{EXPOSED}.*exposeWithoutTokens"):
        template(values | NO_TOKENS, existing=[])


@pytest.mark.parametrize(
    "values",
    [
        LOAD_BALANCER,
        NO_TOKENS | LOAD_BALANCER | {"exposeWithoutTokens": True, "ingress": INGRESS},
        NO_TOKENS | LOAD_BALANCER | {"extraEnv": [{"name": "FALCONQ_ADMIN_TOKEN_FILE", "value": "/mounted/token"}]},
        NO_TOKENS | node_port({"app.kubernetes.io/name": "shop"}),
        NO_TOKENS | node_port({"statefulset.kubernetes.io/pod-name": "shop-0"}),
        NO_TOKENS | extra("Ingress", {"defaultBackend": {"service": {"name": "falconq-shop"}}}),
        NO_TOKENS | {"extraObjects": [WORKERS]},
    ],
    ids=["tokens", "meant", "own admin token", "other pods", "another pod", "another Service", "null"],
)
def test_a_way_in_that_is_protected_meant_or_leads_elsewhere_gets_no_warning(values):
    assert EXPOSED not in text(values, existing=[])


@pytest.mark.parametrize(
    "options",
    [
        {"existing": [], "is_upgrade": True},
        {"existing": [{"kind": "PersistentVolumeClaim", "metadata": {"name": f"data-falconq-{n}"}} for n in range(3)]},
        {},
    ],
    ids=["upgrade", "install on kept volumes", "helm template"],
)
def test_a_cluster_that_may_exist_stays_open_to_the_outside_with_a_warning(options):
    assert f"# WARNING: {EXPOSED} who reaches the Service falconq" in text(LOAD_BALANCER | NO_TOKENS, **options)


@pytest.mark.parametrize(("parent", "gateway", "is_open"), [("Service", "mesh", False), ("Gateway", "public", True)])
def test_only_a_route_with_a_gateway_is_a_way_in(parent, gateway, is_open):
    route = {"parentRefs": [{"kind": parent, "name": "falconq"}], "rules": [{"backendRefs": [{"name": "falconq"}]}]}
    virtual = {"gateways": [gateway], "http": [{"route": [{"destination": {"host": "falconq"}}]}]}
    for values in (extra("HTTPRoute", route), extra("VirtualService", virtual)):
        assert (EXPOSED in text(NO_TOKENS | values)) == is_open


def test_the_jobs_repeat_the_warning_because_argo_cd_shows_no_comment(tmp_path):
    code, output = check_job(LOAD_BALANCER | NO_TOKENS, tmp_path)
    assert (code, f"Warning: {EXPOSED}" in output) == (0, True)


@pytest.mark.parametrize("existing", [None, []], ids=["Argo CD", "Helm"])
def test_every_job_that_a_sync_or_release_waits_for_fails_at_a_refusal_and_has_a_deadline(existing):
    jobs = of_kind(template({"topics": {"orders": {}}}, existing=existing), "Job").values()
    hooks = {}
    for job in jobs:
        notes = job["metadata"].get("annotations", {})
        if notes.get("argocd.argoproj.io/hook") != "Skip" and (existing is None or "helm.sh/hook" in notes):
            hooks[job["metadata"]["labels"]["app.kubernetes.io/component"]] = job["spec"]
    for spec in hooks.values():
        assert (spec["backoffLimit"], spec["template"]["spec"]["restartPolicy"]) == (0, "Never")
        assert spec["activeDeadlineSeconds"] <= 600
    assert "apply" in hooks["wait"]["template"]["spec"]["containers"][0]["args"]


def test_a_job_that_deletes_itself_at_once_never_gives_up_because_scripts_take_its_absence_for_success():
    jobs = of_kind(template({"topics": {"orders": {}}}), "Job").values()
    (job,) = (each for each in jobs if each["spec"]["ttlSecondsAfterFinished"] < 3600)
    assert job["metadata"]["labels"]["app.kubernetes.io/component"] == "apply"
    assert job["spec"]["backoffLimit"] >= 1_000_000
    assert "activeDeadlineSeconds" not in job["spec"]


def check_job(values, directory, source=ROOT):
    command = [*write_job(values, directory), "check", "--seconds=1"]
    environment = {"FALCONQ_URL": f"http://127.0.0.1:{free_ports(1)[0]}", "PYTHONPATH": source}
    done = subprocess.run(
        command, cwd=source, env=environment, capture_output=True, text=True, check=False, timeout=300
    )
    return done.returncode, done.stdout + done.stderr


def test_the_job_that_checks_refuses_an_image_that_is_older_than_the_chart(tmp_path):
    code, output = check_job({}, tmp_path, export(LAST_RELEASE, tmp_path / "image", "falconq_cluster"))
    assert (code, "image.tag" in output) == (1, True), output


def test_the_job_that_checks_refuses_what_only_the_product_can_judge(tmp_path):
    check = partial(check_job, directory=tmp_path)

    code, output = check({
        "settings": {"heartbeat_ms": 500},
        "queues": {"uploads": {"VisibilityTimeout": "long"}},
        "tokens": {"declared": {"a": {"roles": ["write"]}, "b": {"roles": ["consume"], "quotas": {"request": 1}}}},
    })  # fmt: skip
    assert code == 1
    assert re.findall(r"^- ([\w ]+):", output, re.MULTILINE) == ["settings", "topics and queues", "token a", "token b"]
    settings = {"jwt_keys": "/mounted/keys.json", "jwt_roles": "sub=a -> admin"}
    issuer = {"name": "FALCONQ_JWT_ISSUER", "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}
    assert check({"settings": settings, "extraEnv": [issuer], "topics": {"orders": {}}}) == (0, "")


def test_the_job_that_checks_knows_what_protects_the_nodes(tmp_path):
    strict = {"settings": {"insecure": False}}
    code, output = check_job(strict, tmp_path)
    assert (code, "TLS" in output) == (1, True), output
    assert check_job(strict | {"tls": {"enabled": True}}, tmp_path) == (0, "")


def test_the_job_of_a_sync_fails_at_a_refused_declaration_and_the_next_one_applies_the_correction(tmp_path):
    def sync(partitions):
        values = {"topics": {"orders": {"partitions": partitions}}, "setup": {"testMessage": False}}
        jobs = of_kind(template(values), "Job").values()
        (job,) = (each for each in jobs if each["metadata"]["annotations"].get("argocd.argoproj.io/hook") == "Sync")
        assert job["spec"]["backoffLimit"] == 0
        write_job(values, tmp_path)
        command = [sys.executable, tmp_path / "prepare.py", *job["spec"]["template"]["spec"]["containers"][0]["args"]]
        environment = {"FALCONQ_URL": node.url}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=300)

    with single_node(tmp_path) as node:
        assert sync(4).returncode == 0
        refused = sync(2)
        assert (refused.returncode, "partitions" in refused.stderr) == (1, True), refused.stderr
        assert sync(4).returncode == 0


def test_a_job_with_unchanged_values_drops_no_backlog_for_which_a_limit_was_raised(tmp_path):
    declared = {"retention": "1MiB", "overflow": "drop-oldest", "consumers": {"reader": {}}}
    command = [*write_job({"topics": {"events": declared}}, tmp_path), "apply", "--seconds=120"]

    def run_job():
        environment = {"FALCONQ_URL": node.url}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=300)

    with single_node(tmp_path) as node, Client(node.url) as client:
        run_job()
        client.put_topic("events", {"retention": {"bytes": 100 << 20}})
        for _ in range(10):
            client.publish_batch("events", ["x" * 1000] * 500)
        done = run_job()
        assert ("left out" in done.stdout, "5000" in done.stderr) == (True, True)
        topic = client.topic("events")
        assert (topic.stored_count, topic.settings["retention"]) == (5000, {"bytes": 100 << 20})


def test_a_waiting_job_connects_anew_each_time_and_ends_when_its_values_are_replaced(tmp_path):
    """The Service may lead to a pod that is held on an earlier release, and that refuses the request for ever."""
    connections = []

    class Refusing(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            connections.append(self.connection)
            self.send_response(400)
            self.send_header("Content-Length", "0")
            self.end_headers()

    command = [*write_job({"shards": {"count": 2}}, tmp_path), "apply", "--seconds=300", "--may-be-replaced"]
    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as server:
        server.timeout = 60
        environment = {"FALCONQ_URL": f"http://127.0.0.1:{server.server_port}"}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as job:
            try:
                for _ in range(2):
                    server.handle_request()
                write_job({}, tmp_path)
                output, _ = job.communicate(timeout=60)
            finally:
                job.kill()
    assert len(set(connections)) == 2
    assert (job.returncode, "Later values have replaced" in output) == (0, True)


@pytest.mark.parametrize(
    "values",
    [{}, {"global": {"imagePullSecrets": ["pull"]}}, {"placement": {"priorityClassName": "high"}}],
    ids=["alone", "pull secret", "priority class"],
)
def test_no_hook_of_an_install_needs_what_a_parent_chart_may_create(values):
    resources = template(values, existing=[])
    checks = [each for each in resources if each["metadata"]["name"].startswith("falconq-setup-check")]
    (events,) = {each["metadata"]["annotations"]["helm.sh/hook"] for each in checks}
    assert set(events.split(",")) == {"pre-upgrade", "pre-rollback", *([] if values else ["pre-install"])}


@pytest.mark.parametrize(("limit", "requested"), [("80m", "80m"), (0.08, 0.08), ("250m", "100m")])
def test_no_job_requests_more_cpu_time_than_the_limit_that_it_inherits(limit, requested):
    resources = template({"resources": {"limits": {"cpu": limit}}, "placement": {"oneMachine": True}})
    containers = [job["spec"]["template"]["spec"]["containers"][0] for job in of_kind(resources, "Job").values()]
    assert {each["resources"]["requests"]["cpu"] for each in containers} == {requested}


def test_a_set_of_schedules_is_declared_even_without_topics():
    files = only(template({"scheduleSet": "shop"}), "ConfigMap", "falconq-setup")["data"]
    documents = read_topic_file(files["topics.json"], "values", pytest.fail)
    assert validate(documents, pytest.fail).schedule_sets == ("shop",)


def test_a_revision_that_declares_nothing_has_a_job_so_that_a_rollback_to_it_ends_what_was_declared():
    resources = template({"setup": {"checkValues": False, "testMessage": False}}, existing=[])
    (job,) = of_kind(resources, "Job").values()
    assert "apply" in job["spec"]["template"]["spec"]["containers"][0]["args"]


def test_everything_that_the_jobs_import_exists():
    for node in ast.walk(ast.parse((CHART / "files/prepare.py").read_text())):
        if isinstance(node, ast.ImportFrom):
            module = importlib.import_module(node.module)
            assert all(hasattr(module, each.name) for each in node.names), node.module


def test_only_the_objects_of_added_shards_outlive_a_rollback(installed):
    annotations = {(each["kind"], each["metadata"]["name"]): each["metadata"].get("annotations") for each in installed}
    kept = {key for key, found in annotations.items() if (found or {}).get("helm.sh/resource-policy") == "keep"}
    kinds = {"StatefulSet": "", "PodDisruptionBudget": "", "NetworkPolicy": "", "Service": "peers-"}
    assert kept == {(kind, f"falconq-{part}shard-{number}") for kind, part in kinds.items() for number in (1, 2)}


def test_each_input_of_a_rendered_job_gives_it_another_name():
    inputs = [
        {},
        {"topics": {"orders": {}}},
        {"queues": {"uploads": {}}},
        {"image": {"tag": "next"}},
        {"commonLabels": {"team": "shop"}},
        {"patches": [{"target": {"kind": "Job"}, "patch": {"spec": {"template": {"spec": {"hostname": "job"}}}}}]},
    ]
    rendered = [template(values) for values in inputs]
    assert len({name for resources in rendered for name in of_kind(resources, "Job")}) == 3 * len(inputs)
    assert not of_kind(rendered[0], "Pod")
    assert not of_kind(template({"setup": {"checkValues": False, "testMessage": False}}), "Job")


def test_labels_resources_pull_secrets_and_patches_reach_their_objects():
    node = {"name": "falconq", "livenessProbe": None, "readinessProbe": {"periodSeconds": 5}}
    patch = {"spec": {"template": {"spec": {"containers": [node, {"name": "sidecar", "image": "logs"}]}}}}
    resources = template(SECURED | {
        "shards": {"count": 2},
        "heldPods": 1,
        "hosts": ["10.1.2.3"],
        "commonLabels": {"team": "shop", "app.kubernetes.io/name": "shop"},
        "global": {"imagePullSecrets": ["pull", {"name": "pull"}]},
        "jobResources": {"limits": {"cpu": 1}},
        "extraObjects": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "{{ .Release.Name }}-mine"}}],
        "patches": [{"target": {"kind": "StatefulSet", "name": "falconq"}, "patch": patch}],
    }, existing=[])  # fmt: skip
    assert all(each["metadata"]["labels"]["team"] == "shop" for each in resources)
    assert all(each["team"] == "shop" != each["app.kubernetes.io/name"] for each in pod_labels(resources))
    assert only(resources, "ConfigMap", "falconq-mine")
    jobs = [*of_kind(resources, "Job").values(), only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]]
    assert all(job["metadata"]["labels"]["team"] == "shop" for job in jobs)
    for pod in (job["spec"]["template"]["spec"] for job in jobs):
        assert pod["imagePullSecrets"] == [{"name": "pull"}]
        assert pod["containers"][0]["resources"]["limits"] == {"cpu": 1, "memory": "512Mi"}
    first, added = (only(resources, "StatefulSet", name)["spec"] for name in ("falconq", "falconq-shard-1"))
    patched, sidecar = first["template"]["spec"]["containers"]
    assert (sidecar["image"], "livenessProbe" in patched) == ("logs", False)
    assert (patched["readinessProbe"]["periodSeconds"], patched["readinessProbe"]["timeoutSeconds"]) == (5, 2)
    assert len(added["template"]["spec"]["containers"]) == added["updateStrategy"]["rollingUpdate"]["partition"] == 1
    names = certificate(only(resources, "Secret", "falconq-tls")).extensions
    names = names.get_extension_for_class(x509.SubjectAlternativeName).value
    assert "10.1.2.3" in set(map(str, names.get_values_for_type(x509.IPAddress)))
    assert "10.1.2.3" not in names.get_values_for_type(x509.DNSName)


def test_the_values_of_the_previous_chart_are_enough_as_with_reuse_values(tmp_path):
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(export(LAST_RELEASE, tmp_path, "k8s/chart/values.yaml") / "k8s/chart/values.yaml", chart)
    assert workloads(template(SECURED, chart=chart, existing=[])) == workloads(template(SECURED, existing=[]))
    enabled = {"dashboards": {"enabled": True}}
    assert dashboards(template(enabled, chart=chart)) == dashboards(template(enabled))


def test_the_notes_of_an_upgrade_say_how_to_wait_for_the_pods_of_every_shard():
    notes = {"notes": '{{ include (print .Template.BasePath "/NOTES.txt") . | b64enc }}'}
    extra_object = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "notes"}, "binaryData": notes}
    resources = template({"name": "queue", "shards": {"count": 2}, "extraObjects": [extra_object]}, is_upgrade=True)
    printed = base64.b64decode(only(resources, "ConfigMap", "notes")["binaryData"]["notes"]).decode()
    label, value = re.search(r"kubectl -n falconq rollout status statefulset -l (\S+)=(\S+)", printed).groups()
    found = [each["metadata"]["labels"][label] for each in of_kind(resources, "StatefulSet").values()]
    assert found == [value, value]


def test_the_guide_names_every_value_and_its_examples_render():
    guide = (ROOT / "docs/operate/helm.md").read_text()
    for name in yaml.safe_load((CHART / "values.yaml").read_text()):
        assert re.search(rf"`{name}[`.]", guide), name
    examples = re.findall(r"^    # values\.yaml\n((?:    .*\n)+)", guide, re.MULTILINE)
    assert examples
    for example in examples:
        assert template(yaml.safe_load(textwrap.dedent(example)))
