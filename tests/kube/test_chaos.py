"""Chaos runs on a Helm release, which has neither a judge nor a labeller. A run passes only if its faults happened."""

import re

import pytest
import yaml

from tests.kube.chaos_mesh import chaos_mesh
from tests.kube.conftest import reserved
from tests.kube.guides import block
from tests.kube.installation import Installation
from tests.kube.kubectl import kubectl, start_idle_pod, until

pytestmark = pytest.mark.xdist_group("chaos")

GUIDE = "operate/kubernetes-walkthrough.md"
NAME = "queue"
IN_TURN = "chaos/mesh/in-turn.sh"
KILLS = ["container-kill-leader", "pod-kill-leader", "container-kill", "pod-kill"]


@pytest.fixture(scope="module")
def installation(tmp_path_factory):
    made = Installation(tmp_path_factory.mktemp("checkout"), "chaos-test")
    with reserved(made.namespace, made.clients):
        made.write_values("values.yaml", name=NAME)
        kubectl("create", "namespace", made.namespace)
        kubectl("label", "namespace", made.namespace, "pod-security.kubernetes.io/enforce=restricted")
        made.run("helm install chaos k8s/chart -n falconq -f values.yaml")
        kubectl("create", "namespace", made.clients)
        kubectl("label", "namespace", made.clients, "falconq.io/clients=true")
        start_idle_pod(made.clients, "client")
        yield made


@pytest.fixture
def controller(installation):
    with chaos_mesh(installation) as running:
        yield running


def run(installation, commands, *, fails=False, **variables):
    """Whether or not the run succeeds, it must leave nothing behind."""
    output = installation.run(commands, fails=fails, **{"NAME": NAME, "HOLD": "1"} | variables)
    left = installation.k("get", "pods,cm,networkpolicy,podchaos,workflows,schedules", "--show-labels", "--no-headers")
    assert not re.search(rf"{NAME}-chaos|chaos-role|chaos-mesh\.org", left), left
    return output


def changed(installation, name, change):
    file = installation.directory / f"chaos/mesh/{name}.yaml"
    document = yaml.safe_load(file.read_text())
    change(document["spec"])
    file.with_name(f"changed-{file.name}").write_text(yaml.safe_dump(document))
    return f"chaos/mesh/changed-{file.name}"


def test_one_command_runs_the_kills_under_the_judge_and_names_them_in_the_report(installation, controller):
    output = run(installation, block(GUIDE, "make kube-chaos NAME=").replace("shop-falconq", NAME))
    assert controller.injected == [f"{NAME}-chaos-probe", *KILLS]
    assert re.search(r"^valid: ", output, re.MULTILINE)
    (report,) = installation.directory.glob("build/chaos/*/report.html")
    assert all(f"<td>{name}</td>" in report.read_text() for name in KILLS)


def test_a_run_fails_if_one_experiment_is_not_injected_although_the_verdict_is_valid(installation, controller):
    controller.failing = ("container-kill-leader",)
    files = "chaos/mesh/pod-kill.yaml chaos/mesh/container-kill-leader.yaml chaos/mesh/pod-kill-leader.yaml"
    output = run(installation, f"make kube-chaos ARGS='{files}'", fails=True)
    assert controller.injected == [f"{NAME}-chaos-probe", "pod-kill"]
    assert "did not inject container-kill-leader" in output
    assert "expected docker://" in output
    assert re.search(r"^valid: ", output, re.MULTILINE)


def test_a_run_without_any_fault_ends_with_its_reason_and_not_with_the_verdict(installation, controller):
    controller.failing = ("container-kill-leader",)
    output = run(installation, f"{IN_TURN} --judge chaos/mesh/container-kill-leader.yaml", fails=True)
    verdict, reason, warning = output.splitlines()[-3:]
    assert verdict == "The verdict is not valid."
    assert "did not inject container-kill-leader" in reason
    assert ("expected docker://" in warning, output.count("expected docker://")) == (True, 1)


def test_a_run_fails_without_a_daemon_without_a_target_and_without_a_controller(installation):
    with chaos_mesh(installation) as controller:
        controller.failing = ("",)
        output = run(installation, f"{IN_TURN} chaos/mesh/partition-leader.yaml", fails=True, TIMEOUT="40")
        assert "chaosDaemon.runtime" in output
        assert "== " not in output
        file = changed(installation, "pod-kill", lambda spec: spec["selector"]["labelSelectors"].update(team="none"))
        assert "no pod is selected" in run(installation, f"{IN_TURN} {file}", fails=True, TIMEOUT="15")
    assert "did not inject" in run(installation, f"{IN_TURN} chaos/mesh/pod-kill.yaml", fails=True, TIMEOUT="15")


def test_a_fault_that_cannot_be_deleted_ends_the_run_with_advice(installation, controller):
    controller.keeps_finalizers = True
    try:
        output = installation.run(f"{IN_TURN} chaos/mesh/network-delay.yaml", fails=True, NAME=NAME, TIMEOUT="30")
    finally:
        controller.keeps_finalizers = False
        until("the fault is gone", lambda: not installation.k("get", "networkchaos", "-o", "name"))
    assert "Don't remove the finalizer" in output
    assert "did not inject network-delay" in output
    assert "unable to set tcs" in output


def test_a_workflow_needs_every_step_and_every_check_and_a_schedule_its_first_fault(installation, controller):
    assert "did not inject slow" in run(installation, f"{IN_TURN} chaos/mesh/parallel.yaml", fails=True)

    def kill_again(spec):
        steps = {step["name"]: step for step in spec["templates"]}
        del steps["cut"]["networkChaos"]
        steps["cut"] |= steps["kill"] | {"name": "cut", "podChaos": steps["kill"]["podChaos"] | {"action": "pod-kill"}}

    serial = changed(installation, "serial", kill_again)
    schedule = changed(installation, "pod-kill-every-minute", lambda spec: spec.update(schedule="@every 20s"))
    controller.injected.clear()
    run(installation, f"{IN_TURN} {serial} {schedule}")
    assert [name.split("-")[0] for name in controller.injected] == [NAME, "kill", "cut", "pod"]
    assert controller.checked == {f"http://{NAME}-{n}.{NAME}-peers.chaos-test.svc:8080/readyz" for n in range(3)}
    controller.failing_checks = True
    assert "was aborted" in run(installation, f"{IN_TURN} {serial}", fails=True)
