"""Runs Chaos Mesh experiments one after the other, and fails unless each of their faults was injected."""

import argparse
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from chaos.kube.aiming import WITHOUT_DAEMON, aimed, parts
from chaos.kube.injection import GROUP, Injection
from chaos.kube.judging import CHAOS, Judge, judge_of_job, own_judge
from chaos.kube.kubectl import Kubectl, Resource, RunError, output_of, parse, run
from chaos.kube.target import FIRST_SHARD, ROLE_LABEL, Target
from falconq_cluster.common.units import SECOND_MS, parse_duration_ms

KILLS = ("container-kill-leader", "pod-kill-leader", "container-kill", "pod-kill")
STOPPING_ACTIONS = ("container-kill", *WITHOUT_DAEMON)
SIGSEGV_EXIT = 139
GUIDE = "docs/operate/kubernetes-walkthrough.md"
NO_DAEMON = f"""\
Chaos Mesh can't kill a container, so no experiment was run. Is its controller running? Its chart assumes Docker; for
another runtime, set chaosDaemon.runtime and chaosDaemon.socketPath as {GUIDE} shows."""


class Experiment:
    """One file, aimed at the target."""

    def __init__(self, file: Path, target: Target) -> None:
        if not file.is_file():
            raise RunError(f"{file} is not a file.")
        try:
            documents = [aimed(each, target) for each in parse(file.read_text(encoding="utf-8"))]
        except RunError as error:
            raise RunError(f"{file}: {error}") from error
        if not documents:
            raise RunError(f"{file} has no experiment.")
        self.file = file
        self.injections = [Injection(target, document, target.members) for document in documents]
        faults = [fault for injection in self.injections for fault in injection.faults.values()]
        self.actions = {spec.get("action") for _, spec in faults}
        self.has_disk_fault = any(kind == "IOChaos" for kind, _ in faults)
        self.has_roles = any(ROLE_LABEL in part for part in parts(documents))
        self.has_checks = any(part.get("url", "").startswith("http://") for part in parts(documents))

    @property
    def pods(self) -> str:
        """The names of the pods that it has hit."""
        return ", ".join(sorted(pod for injection in self.injections for pod in injection.pods))


def duration(text: str) -> int:
    """Converts a time such as 300, 20m or 1m30s to seconds."""
    return parse_duration_ms(text, unit_ms=SECOND_MS) // SECOND_MS


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m chaos.kube", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="the experiments (default with --judge: the four kills)")
    parser.add_argument("--judge", action="store_true", help="start the judge, and require the verdict valid")
    parser.add_argument("--reports", type=Path, default=Path("build/chaos"), help="where the judge's reports go")
    for name, kind, default, text in (
        ("namespace", str, "falconq", "the cluster's namespace"),
        ("name", str, "falconq", "the cluster's name, which only the Helm chart can change"),
        ("shard", str, FIRST_SHARD, "the shard that is hit"),
        ("context", str, "", "the kubectl context, instead of the current one"),
        ("hold", duration, "60", "how long each experiment stays after its injection"),
        ("timeout", duration, "300", "the limit of each wait"),
    ):
        given = os.environ.get(name.upper()) or default
        parser.add_argument(f"--{name}", type=kind, default=given, help=f"{text} (variable {name.upper()})")
    options = parser.parse_args()
    if not options.files and not options.judge:
        parser.error("name the experiments, such as chaos/mesh/container-kill-leader.yaml")
    return options


def check_all_can_run(experiments: list[Experiment], target: Target) -> None:
    if not target.kubectl.attempt("api-resources", f"--api-group={GROUP}", "-o", "name").stdout:
        raise RunError(f"Chaos Mesh is not installed. {GUIDE} shows how to install it.")
    has_room = any(mount["mountPath"] == "/var/lib" for mount in target.container["volumeMounts"])
    for each in experiments:
        if each.has_checks and target.has_tls:
            raise RunError(f"{each.file} checks readiness over plain HTTP, but this cluster has TLS.")
        if each.has_disk_fault and not has_room:
            raise RunError(f"{each.file} needs a writable /var/lib in the nodes' pods; see {GUIDE}.")
        if "mistake" in each.actions and each is not experiments[-1]:
            raise RunError(f"{each.file} damages a member's disk for good, so it must be the last experiment.")


def prove_daemon(target: Target) -> None:
    """Kills a throwaway container on each member's machine. Unlike other faults, a kill that fails can be deleted."""
    name, namespace = f"{target.name}-chaos-probe", target.kubectl.namespace
    pods = []
    for number, machine in enumerate(sorted({pod["spec"]["nodeName"] for pod in target.pods()})):
        resources = {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"memory": "32Mi"}}
        container = {"name": "probe", "command": ["sleep", "3600"], "resources": resources}
        pods.append(target.helper_pod(f"{name}-{number}", container, nodeName=machine))
    names = [pod["metadata"]["name"] for pod in pods]
    selector = {"namespaces": [namespace], "pods": {namespace: names}}
    spec = {"action": "container-kill", "mode": "all", "containerNames": ["probe"], "selector": selector}
    kill = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "PodChaos", "metadata": {"name": name}, "spec": spec}
    injection = Injection(target, kill, names)
    with target.created(*pods):
        for each in names:
            target.wait_for_pod(each)
        with injection.applied():
            try:
                injection.prove()
            except RunError as error:
                raise RunError(f"{error}\n{NO_DAEMON}") from error


@contextmanager
def admitting_checks(target: Target) -> Iterator[None]:
    """Lets Chaos Mesh's controller reach the members. Where there is no policy, a new one would shut others out."""
    if target.get(f"networkpolicy/{target.statefulset}") is None:
        yield
        return
    controller = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "chaos-mesh"}}}
    rule = {"from": [controller], "ports": [{"port": "http", "protocol": "TCP"}]}
    policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    spec = {"podSelector": {"matchLabels": target.labels}, "policyTypes": ["Ingress"], "ingress": [rule]}
    with target.created(policy | {"metadata": {"name": f"{target.statefulset}-chaos-checks"}, "spec": spec}):
        yield


def check_injector(before: dict[str, Resource], target: Target) -> None:
    """Raises RunError if the injector of disk faults has crashed a node, which is not the fault that was meant."""
    for name, status in target.containers().items():
        ended = status.get("state", {}).get("terminated") or status.get("lastState", {}).get("terminated", {})
        if ended.get("exitCode") == SIGSEGV_EXIT and ended != before[name].get("lastState", {}).get("terminated"):
            raise RunError(
                f"{name} exited with {SIGSEGV_EXIT} (SIGSEGV). Chaos Mesh's injector does that when it maps LevelDB's "
                "files again, so this does not count as a disk fault. Use 'make chaos' for those."
            )


def perform(experiment: Experiment, target: Target, hold_s: int) -> None:
    """Returns when the faults are over and all members are ready. Raises RunError."""
    before = target.containers()
    with ExitStack() as stack:
        if experiment.has_checks:
            stack.enter_context(admitting_checks(target))
        if experiment.has_roles:
            stack.enter_context(target.labelled_roles())
        for injection in experiment.injections:
            stack.enter_context(injection.applied())
        for injection in experiment.injections:
            injection.prove()
        print(f"Injected into {experiment.pods}.")
        end = time.monotonic() + hold_s
        while time.monotonic() < end:
            time.sleep(1)
            if experiment.has_disk_fault:
                check_injector(before, target)
        for injection in experiment.injections:
            injection.prove()  # A schedule may have begun another fault.
    try:
        target.wait_until_ready()
    finally:
        if experiment.has_disk_fault:
            check_injector(before, target)
    ids = [{each.get("containerID") for each in found.values()} for found in (before, target.containers())]
    if experiment.actions.intersection(STOPPING_ACTIONS) and ids[0] == ids[1]:
        raise RunError(f"Chaos Mesh reported a kill, but no member of {target.statefulset} has restarted.")


def run_in_turn(experiments: list[Experiment], target: Target, judge: Judge | None, hold_s: int) -> None:
    for experiment in experiments:
        print(f"== {experiment.file}")
        if judge is not None:
            judge.tell(f"begins {experiment.file.stem}")
        try:
            perform(experiment, target, hold_s)
        finally:
            if "mistake" in experiment.actions and experiment.pods:
                print(
                    f"The disk of {experiment.pods} may be damaged now, and its node would then refuse to restart. "
                    "Give it an empty disk, as docs/operate/recovery.md describes."
                )
        if judge is not None:
            judge.tell(f"ends {experiment.file.stem}")


def run_judged(experiments: list[Experiment], target: Target, judge: Judge, hold_s: int, reports: Path) -> None:
    """Raises RunError. The failure of an experiment comes before a verdict that it may have made void."""
    try:
        run_in_turn(experiments, target, judge, hold_s)
    except RunError as error:
        # The history may show why the cluster did not recover, and is deleted with the pod.
        print("The run has failed, for the reason at the end. This verdict is only of what happened until then:")
        try:
            judge.finish(reports)
        except RunError as verdict:
            print(verdict)
        raise RunError(f"The run has failed: {error}") from error
    judge.finish(reports)


def main(options: argparse.Namespace) -> None:
    context = options.context or output_of(run("config", "current-context")).strip()
    target = Target(Kubectl(context, options.namespace), options.name, options.shard, options.timeout)
    print(f"Breaking {target.statefulset} in the namespace {options.namespace} of the kubectl context {context}.")
    files = options.files or [CHAOS / f"mesh/{name}.yaml" for name in KILLS]
    experiments = [Experiment(file, target) for file in files]
    check_all_can_run(experiments, target)
    target.wait_until_ready()
    if any(each.actions.difference(WITHOUT_DAEMON) for each in experiments):
        prove_daemon(target)
    if options.judge:
        with own_judge(target) as judge:
            run_judged(experiments, target, judge, options.hold, options.reports)
    else:
        run_in_turn(experiments, target, judge_of_job(target), options.hold)
    print("Every fault was injected.")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Terminated."))
    try:
        main(parse_options())
    except RunError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("\nInterrupted.")
