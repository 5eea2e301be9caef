"""Stands in for Chaos Mesh's controller. It carries out the two kinds of kill, also in workflows and schedules.

Like the controller, it selects a fault's targets only once, reports in the fault's records and events, deletes a step's
fault at the step's deadline, and calls a workflow accomplished whether or not its faults were injected. It can't inject
a network fault, as on a kernel without netem. When its duration is over, such a fault is counted as injected and
recovered, as the controller does. It keeps its finalizer until the test releases it.
"""

import json
import random
import secrets
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from chaos.durations import duration
from tests.deploy.crds import documents
from tests.history import ROOT
from tests.kube import faults
from tests.kube.kubectl import items, kubectl, until

DEFINITIONS = ROOT / "tests/deploy/schemas/chaos-mesh"
KINDS = "podchaos,networkchaos,workflows,schedules"
GET = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=2).status)"


class Controller:
    def __init__(self, cluster, threads):
        self.injected = []
        """The names of the faults that it has injected."""
        self.failing = ()
        """It fails to inject the faults whose names begin with one of these, as with the wrong container runtime."""
        self.failing_checks = False
        self.keeps_finalizers = False
        self.checked = set()
        self.stopped = threading.Event()
        self._handled = set()
        self._cluster, self._threads, self._seen, self._running = cluster, threads, set(), []

    def watch(self):
        handlers = {"Workflow": self._workflow, "Schedule": self._schedule}
        while not self.stopped.wait(1):
            for found in items(self._cluster.namespace, KINDS):
                if found["metadata"]["uid"] not in self._seen:
                    self._seen.add(found["metadata"]["uid"])
                    self._running.append(self._threads.submit(handlers.get(found["kind"], self._handle), found))
                elif "deletionTimestamp" in found["metadata"] and not self.keeps_finalizers:
                    self._patch(found, {"metadata": {"finalizers": None}})
            for done in [each for each in self._running if each.done()]:
                done.result()

    def _patch(self, found, patch, *flags):
        name = f"{found['kind']}/{found['metadata']['name']}"
        self._cluster.k("patch", name, "--type=merge", "-p", json.dumps(patch), *flags, check=False)

    def _warn(self, fault, message):
        about = {name: fault["metadata"][name] for name in ("name", "namespace", "uid")} | {"kind": fault["kind"]}
        event = {"apiVersion": "v1", "kind": "Event", "metadata": {"generateName": "chaos-"}, "type": "Warning"}
        event |= {"involvedObject": about, "reason": "Failed", "message": message}
        self._cluster.k("create", "-f", "-", stdin=json.dumps(event))

    def _select(self, spec):
        selector, namespace = spec["selector"], self._cluster.namespace
        if selector["namespaces"] != [namespace]:
            return []
        if "pods" in selector:
            pods = [pod for pod in items(namespace, "pods") if pod["metadata"]["name"] in selector["pods"][namespace]]
        else:
            pods = items(namespace, "pods", "-l", ",".join(map("=".join, selector["labelSelectors"].items())))
        return pods if spec["mode"] == "all" else random.sample(pods, min(1, len(pods)))

    def _handle(self, fault):
        try:
            self._fault(fault)
        finally:
            self._handled.add(fault["metadata"]["name"])

    def _fault(self, fault):
        spec, name = fault["spec"], fault["metadata"]["name"]
        pods = self._select(spec)
        if not pods:
            self._warn(fault, "Failed to select targets: no pod is selected")
            return
        self._patch(fault, {"metadata": {"finalizers": ["chaos-mesh/records"]}} if fault["kind"] != "PodChaos" else {})
        if spec["action"] not in ("pod-kill", "container-kill"):
            phase = "Not Injected/Wait"
            self._warn(fault, "Failed to apply chaos: unable to set tcs")
        elif name.startswith(self.failing):
            phase = "Not Injected"
            self._warn(fault, "Failed to apply chaos: expected docker:// but got containerd")
        else:
            phase = "Injected"
            for pod in pods:
                if spec["action"] == "pod-kill":
                    faults.kill_pod(pod, spec.get("gracePeriod", 0))
                else:
                    faults.kill_container(pod, self._cluster.clients)
            self.injected.append(name)
        record = {"phase": phase, "injectedCount": int(phase == "Injected"), "recoveredCount": 0, "selectorKey": "."}
        records = [record | {"id": f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"} for pod in pods]
        self._patch(fault, {"status": {"experiment": {"desiredPhase": "Run", "containerRecords": records}}})
        if phase == "Not Injected/Wait" and "duration" in spec and not self.stopped.wait(duration(spec["duration"])):
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            events = [{"operation": each, "type": "Succeeded", "timestamp": now} for each in ("Apply", "Recover")]
            ended = {"phase": "Not Injected", "injectedCount": 1, "recoveredCount": 1, "events": events}
            experiment = {"desiredPhase": "Stop", "containerRecords": [each | ended for each in records]}
            self._patch(fault, {"status": {"experiment": experiment}})

    def _spawn(self, owner, kind, holder, prefix, labels):
        reference = {name: (owner | owner["metadata"])[name] for name in ("apiVersion", "kind", "name", "uid")}
        metadata = {"generateName": f"{prefix}-", "labels": labels, "ownerReferences": [reference]}
        spec = holder[kind[0].lower() + kind[1:]]
        fault = {"apiVersion": owner["apiVersion"], "kind": kind, "metadata": metadata, "spec": spec}
        return self._cluster.k("create", "-f", "-", "-o", "name", stdin=json.dumps(fault)).strip()

    def _schedule(self, schedule):
        spec, name = schedule["spec"], schedule["metadata"]["name"]
        while not self.stopped.wait(duration(spec["schedule"].removeprefix("@every "))):
            if not self._cluster.k("get", f"schedule/{name}", "--ignore-not-found"):
                return
            self._spawn(schedule, spec["type"], spec, name, {"managed-by": name})

    def _workflow(self, workflow):
        if not self._step(workflow, workflow["spec"]["entry"]):
            self._patch(workflow, {"metadata": {"annotations": {"workflow.chaos-mesh.org/abort": "true"}}})
        conditions = [{"type": "Accomplished", "status": "True", "reason": "WorkflowAccomplished"}]
        self._patch(workflow, {"status": {"conditions": conditions}}, "--subresource=status")

    def _step(self, workflow, name):
        """Returns False if a check has failed."""
        (step,) = [each for each in workflow["spec"]["templates"] if each["name"] == name]
        kind = step["templateType"]
        if kind == "Serial":
            return all(self._step(workflow, child) for child in step["children"])
        if kind == "Parallel":
            return all(list(self._threads.map(lambda child: self._step(workflow, child), step["children"])))
        if kind == "StatusCheck":
            return not self.failing_checks and self._check(step["statusCheck"])
        node = f"{name}-{secrets.token_hex(3)}"
        labels = {"chaos-mesh.org/workflow": workflow["metadata"]["name"], "chaos-mesh.org/controlled-by": node}
        fault = self._spawn(workflow, kind, step, node, labels)
        # The controller reacts at once, but this one may need longer than the deadline on a busy machine.
        until("the fault is handled", lambda: fault.rpartition("/")[2] in self._handled or self.stopped.is_set())
        self.stopped.wait(duration(step["deadline"]))
        self._cluster.k("delete", fault, "--ignore-not-found", "--wait=false")
        return True

    def _check(self, check):
        successes = failures = 0
        while successes < check["successThreshold"]:
            time.sleep(check["intervalSeconds"])
            command = self._cluster.in_client("python", "-c", GET, check["http"]["url"])
            is_good = kubectl(*command, check=False).strip() == check["http"]["criteria"]["statusCode"]
            successes, failures = (successes + 1, 0) if is_good else (0, failures + 1)
            if failures == check["failureThreshold"] or self.stopped.is_set():
                return False
        self.checked.add(check["http"]["url"])
        return True


@contextmanager
def chaos_mesh(cluster) -> Iterator[Controller]:
    """Installs the definitions, and runs the controller for the installation's namespace."""
    definitions = "\n---\n".join(documents(DEFINITIONS))
    cluster.k("apply", "--server-side", "-f", "-", stdin=definitions)
    cluster.k("wait", "--for=condition=Established", "-f", "-", "--timeout=5m", stdin=definitions)
    faults.prepare_killer(items(cluster.namespace, "pods", "-l", "falconq.io/members")[0], cluster.clients)
    with ThreadPoolExecutor(16) as threads:
        controller = Controller(cluster, threads)
        watching = threads.submit(controller.watch)
        try:
            yield controller
        finally:
            controller.stopped.set()
        watching.result()
