"""What a chaos run on Kubernetes decides without a controller. tests/kube has the runs themselves."""

import json
from types import SimpleNamespace

import pytest
import yaml

from chaos.kube.__main__ import Experiment, check_all_can_run, check_injector, run_judged
from chaos.kube.aiming import aimed, faults_of, parts
from chaos.kube.injection import Injection
from chaos.kube.kubectl import RunError
from chaos.kube.target import Target
from tests.deploy.chart import template
from tests.deploy.crds import DEFINITIONS, mistakes
from tests.deploy.tools import ROOT, only, render
from tests.kube.guides import block

MESH = ROOT / "chaos/mesh"
DISK_FAULTS = yaml.safe_load(block("operate/kubernetes-walkthrough.md", "extraVolumes"))


class Installed:
    """A kubectl for a namespace that has one StatefulSet, and Chaos Mesh."""

    namespace, stdout = "queues", "podchaos.chaos-mesh.org"

    def __init__(self, statefulset):
        self.statefulset, self.pods, self.events = statefulset, [], []

    def __call__(self, *_):
        return json.dumps(self.statefulset)

    def attempt(self, *_):
        return self

    def items(self, *_):
        return self.pods

    def items_if_permitted(self, *_):
        return self.events


def target_with(values):
    statefulset = only(template(values), "StatefulSet")
    return Target(Installed(statefulset), "falconq", "shard-0", 1)


def test_every_experiment_can_be_aimed_at_another_namespace_name_shard_and_size():
    statefulset = only(template({"members": 5}), "StatefulSet")
    labels = {"app.kubernetes.io/name": "shop-shard", "falconq.io/shard": "shard-2"}
    statefulset["spec"] |= {"selector": {"matchLabels": labels}, "serviceName": "shop-peers-shard-2"}
    target = Target(Installed(statefulset), "shop", "shard-2", 1)
    members = {f"http://shop-shard-2-{number}.shop-peers-shard-2.queues.svc:8080/readyz" for number in range(5)}
    for path in MESH.glob("*.yaml"):
        resource = aimed(yaml.safe_load(path.read_text()), target)
        assert resource["metadata"]["namespace"] == "queues"
        for _, spec in faults_of(resource).values():
            for selector in (part["selector"] for part in (spec, spec.get("target", spec))):
                assert selector["namespaces"] == ["queues"]
                assert selector["labelSelectors"].items() >= labels.items()
                assert selector["labelSelectors"].keys() - labels.keys() <= {"falconq.io/chaos-role"}
        if resource["kind"] == "Workflow":
            assert mistakes(resource, DEFINITIONS / "chaos-mesh") == []
            steps = {step["name"]: step for step in resource["spec"]["templates"]}
            last = steps[steps["all"]["children"][-1]]
            checks = [steps[name] for name in last["children"]]
            assert {part["url"] for part in parts(checks) if "url" in part} == members


@pytest.mark.parametrize(
    ("values", "names", "reason"),
    [
        ({"tls": {"enabled": True}}, ["pod-kill", "serial"], "plain HTTP"),
        ({}, ["io-full"], "writable /var/lib"),
        (DISK_FAULTS, ["io-mistake", "pod-kill"], "must be the last"),
    ],
)
def test_a_run_that_cannot_succeed_is_refused_before_its_first_experiment(values, names, reason):
    target = target_with(values)
    with pytest.raises(RunError, match=reason):
        check_all_can_run([Experiment(MESH / f"{name}.yaml", target) for name in names], target)


@pytest.fixture(scope="module")
def target():
    return target_with({})


def partition(**changes):
    document = yaml.safe_load((MESH / "partition-leader.yaml").read_text())
    document["spec"] |= changes
    return document


def test_pods_that_an_experiment_names_become_the_members_of_the_target(target):
    spec = aimed(partition(selector={"pods": {"falconq": ["falconq-0"]}}), target)["spec"]
    assert spec["selector"]["pods"] == {"queues": ["falconq-0"]}


@pytest.mark.parametrize("selector", [{}, None, {"nodes": ["machine-1"]}, {"labelSelectors": {"team": "shop"}}])
def test_a_selector_that_names_no_cluster_is_narrowed_to_the_target(target, selector):
    found = aimed(partition(target={"mode": "all", "selector": selector}), target)["spec"]["target"]["selector"]
    assert found["namespaces"] == ["queues"]
    assert found["labelSelectors"].items() >= target.labels.items()


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        (partition(selector={"pods": {"production": ["falconq-0"]}}), "the namespace production"),
        (partition(selector={"namespaces": ["falconq", "production"]}), "the namespace production"),
        (partition(selector={"pods": {"queues": ["postgres-0"]}}), "the pod postgres-0"),
        (partition(selector={"pods": {"falconq": ["falconq-4"]}}), "the pod falconq-4"),
        (partition(selector={"labelSelectors": {"app.kubernetes.io/name": "shop"}}), "the label"),
        (partition(selector={"physicalMachines": {}}), "unknown field"),
        (partition(target={"mode": "all"}), "does not select pods"),
        (partition(remoteCluster="production"), "remoteCluster"),
        (partition() | {"kind": "AWSChaos"}, "does not select pods"),
    ],
)
def test_an_experiment_that_could_hit_anything_else_is_refused(target, tmp_path, document, reason):
    (tmp_path / "own.yaml").write_text(json.dumps(document))
    with pytest.raises(RunError, match=f"own.yaml: .*{reason}"):
        Experiment(tmp_path / "own.yaml", target)


def record(phase, applied_at=None, pod="queues/falconq-0"):
    applied = {"operation": "Apply", "type": "Succeeded", "timestamp": f"2026-01-01T00:00:{applied_at or 0:02}Z"}
    events = [applied | {"type": "Failed"} if applied_at is None else applied]
    return {"id": pod, "phase": phase, "injectedCount": int(applied_at is not None), "events": events}


def after_failures(late):
    return late | {"events": [*record("Not Injected")["events"], *late["events"]]}


def prove(target, monkeypatch, desired_phase, records, other_side="queues/falconq-1", **metadata):
    """Proves a partition of 20 seconds, whose object is in this state. Its other side is like its first record."""
    records = [*records, *(each | {"id": other_side} for each in records[:1])]
    fault = aimed(partition(), target)
    fault["metadata"] |= {"uid": "1", "creationTimestamp": "2026-01-01T00:00:00Z", **metadata}
    fault["status"] = {"experiment": {"desiredPhase": desired_phase, "containerRecords": records}}
    monkeypatch.setattr(target.kubectl, "pods", [fault])
    monkeypatch.setattr(target, "timeout_s", 0)
    Injection(target, fault, target.members).prove()


@pytest.mark.parametrize(
    ("desired_phase", "records"),
    [("Run", [record("Injected", 1)]), ("Stop", [record("Not Injected", 19)])],
    ids=["in force", "between two looks"],
)
def test_a_fault_counts_if_it_was_injected_within_its_time(target, monkeypatch, desired_phase, records):
    prove(target, monkeypatch, desired_phase, records)


@pytest.mark.parametrize(
    ("desired_phase", "records", "metadata"),
    [
        ("Run", [], {}),
        ("Run", [record("Injected", 1), record("Not Injected/Wait")], {}),
        ("Stop", [after_failures(record("Injected", 20))], {}),
        ("Stop", [record("Not Injected", 1), after_failures(record("Not Injected", 21))], {}),
        ("Stop", [after_failures(record("Not Injected", 10))], {"deletionTimestamp": "2026-01-01T00:00:10Z"}),
    ],
    ids=["no pod", "one pod waits", "being withdrawn", "withdrawn", "deleted at a step's deadline"],
)
def test_a_fault_that_succeeds_only_when_it_is_withdrawn_fails(target, monkeypatch, desired_phase, records, metadata):
    with pytest.raises(RunError, match="did not inject partition-leader"):
        prove(target, monkeypatch, desired_phase, records, **metadata)


@pytest.mark.parametrize(
    ("records", "metadata"),
    [
        ([record("Injected", 20)], {}),
        ([record("Not Injected", 1), record("Not Injected", 21)], {}),
        ([record("Not Injected", 10)], {"deletionTimestamp": "2026-01-01T00:00:10Z"}),
    ],
    ids=["every pod", "one pod", "after a step's deadline"],
)
def test_a_fault_that_a_slow_daemon_sets_after_its_time_fails_as_late(target, monkeypatch, records, metadata):
    with pytest.raises(RunError, match=r"^Chaos Mesh injected partition-leader only after its duration"):
        prove(target, monkeypatch, "Stop", records, **metadata)


def test_a_failure_shows_each_of_its_own_warnings_once_and_no_other_event(target, monkeypatch):
    def event(kind, message, uid="1"):
        return {"type": kind, "reason": "Failed", "message": message, "involvedObject": {"name": "cut", "uid": uid}}

    retry = [event("Warning", "unable to set tcs"), event("Normal", "Successfully update records of resource")]
    others = [event("Warning", "(combined from similar events): unable to set tcs"), event("Warning", "old", uid="2")]
    monkeypatch.setattr(target.kubectl, "events", [*retry * 70, *others, event("Warning", "no daemon")])
    with pytest.raises(RunError) as raised:
        prove(target, monkeypatch, "Run", [record("Not Injected")])
    assert str(raised.value).splitlines()[1:] == ["  cut: Failed: unable to set tcs", "  cut: Failed: no daemon"]


def test_a_judged_run_ends_with_the_failure_of_its_experiment_and_not_with_the_void_verdict(
    target, monkeypatch, tmp_path, capsys
):
    def finish(_reports):
        raise RunError("The verdict is not valid.")

    experiment = Experiment(MESH / "pod-kill.yaml", target)
    monkeypatch.setattr(target.kubectl, "items", lambda kind, *_: [] if kind == "pods" else [left_over])
    left_over = aimed(yaml.safe_load(experiment.file.read_text()), target)
    left_over["metadata"] |= {"uid": "1", "creationTimestamp": "2026-01-01T00:00:00Z"}
    with pytest.raises(RunError, match=r"^The run has failed: PodChaos pod-kill exists already"):
        run_judged([experiment], target, SimpleNamespace(tell=print, finish=finish), 0, tmp_path)
    assert "The verdict is not valid." in capsys.readouterr().out


def test_a_partition_of_a_pod_from_itself_fails(target, monkeypatch):
    with pytest.raises(RunError, match="did not inject partition-leader"):
        prove(target, monkeypatch, "Run", [record("Injected", 1)], other_side="queues/falconq-0")


def test_a_fault_on_a_pod_of_the_same_name_in_another_namespace_fails(target, monkeypatch):
    with pytest.raises(RunError, match="has hit falconq/falconq-0, outside the target"):
        prove(target, monkeypatch, "Run", [record("Injected", 1, pod="falconq/falconq-0/falconq")])


def test_adding_the_judge_restarts_no_node():
    """The judge would count the restarts, and call a run without any experiment valid."""
    judge, cluster = (
        {(each["kind"], each["metadata"]["name"]) for each in found} for found in (render(MESH / "judge"), template())
    )
    assert judge.isdisjoint(cluster)


def test_only_a_new_segmentation_fault_is_blamed_on_the_injector():
    target = target_with(DISK_FAULTS)

    def exits(code, at):
        status = {"name": "falconq", "lastState": {"terminated": {"exitCode": code, "finishedAt": at}}}
        target.kubectl.pods = [{"metadata": {"name": "falconq-1"}, "status": {"containerStatuses": [status]}}]
        return target.containers()

    before = exits(139, "earlier")
    check_injector(before, target)
    exits(74, "now")
    check_injector(before, target)
    exits(139, "now")
    with pytest.raises(RunError, match="falconq-1 exited with 139"):
        check_injector(before, target)
