"""The shard that experiments hit, whether kubectl or Helm installed it."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from chaos.kube.kubectl import Kubectl, Resource, RunError

ROLE_LABEL = "falconq.io/chaos-role"
"""It differs from the label in the files, which the labeller of chaos/mesh/judge may be setting too."""
POLL_SECONDS = 1
FIRST_SHARD = "shard-0"
COMBINED = "(combined from similar events): "
"""Kubernetes puts this before a message that an object has had too often."""


class Target:
    """One shard's StatefulSet. Every wait lasts at most `timeout_s`."""

    def __init__(self, kubectl: Kubectl, name: str, shard: str, timeout_s: int) -> None:
        self.kubectl, self.name, self.timeout_s = kubectl, name, timeout_s
        self.statefulset = name if shard == FIRST_SHARD else f"{name}-{shard}"
        found = self.get(f"statefulset/{self.statefulset}")
        if found is None:
            problem = f"The namespace {kubectl.namespace} has no StatefulSet {self.statefulset}."
            raise RunError(f"{problem} Set NAMESPACE and SHARD, and NAME for a Helm release.")
        self.spec: Resource = found["spec"]
        self.labels: dict[str, str] = self.spec["selector"]["matchLabels"]
        self.members = [f"{self.statefulset}-{number}" for number in range(self.spec["replicas"])]
        self.pod: Resource = self.spec["template"]["spec"]
        self.container: Resource = next(each for each in self.pod["containers"] if each["name"] == "falconq")

    @property
    def has_tls(self) -> bool:
        return bool(self.container["readinessProbe"]["httpGet"].get("scheme") == "HTTPS")

    @property
    def _selector(self) -> str:
        return ",".join(f"{name}={value}" for name, value in self.labels.items())

    def get(self, name: str) -> Resource | None:
        """Returns the object with this kind and name, if it exists."""
        text = self.kubectl("get", name, "--ignore-not-found", "-o", "json")
        return dict(json.loads(text)) if text else None

    def until(self, probe: Callable[[], object], problem: Callable[[], str]) -> None:
        """Waits for a true result. Raises RunError with the problem otherwise."""
        deadline = time.monotonic() + self.timeout_s
        while not probe():
            if time.monotonic() > deadline:
                raise RunError(f"Gave up after {self.timeout_s} s: {problem()}")
            time.sleep(POLL_SECONDS)

    def with_warnings(self, problem: str, uids: set[str]) -> str:
        """Returns the problem, and below it each distinct warning about these objects, which every retry repeats."""
        warnings: dict[str, str] = {}
        for each in self.kubectl.items_if_permitted("events") or ():
            if each.get("type") == "Warning" and each["involvedObject"].get("uid") in uids:
                text = f"{each.get('reason')}: {each.get('message', '').removeprefix(COMBINED)}"
                warnings.setdefault(text, f"  {each['involvedObject']['name']}: {text}")
        return "\n".join([problem, *warnings.values()])

    def pods(self) -> list[Resource]:
        return self.kubectl.items("pods", "-l", self._selector)

    def containers(self) -> dict[str, Resource]:
        """Returns the status of each node's container, by the name of its pod. A pod that is stopping has none."""
        return {
            pod["metadata"]["name"]: status
            for pod in self.pods()
            for status in pod["status"].get("containerStatuses", ())
            if status["name"] == "falconq" and "deletionTimestamp" not in pod["metadata"]
        }

    def ready_members(self) -> list[str]:
        return [name for name, status in self.containers().items() if status["ready"]]

    def wait_until_ready(self) -> None:
        """Asks the nodes themselves too, because a pod's status lags behind a kill."""

        def missing() -> list[str]:
            ready = self.ready_members()
            return [name for name in self.members if name not in ready] or [
                name for name in ready if self.kubectl.attempt("exec", name, "--", "falconq", "ready").returncode
            ]

        self.until(lambda: not missing(), lambda: f"these members are not ready: {', '.join(missing())}.")

    def _leader(self) -> str | None:
        for member in self.ready_members():
            status = self.kubectl.attempt(
                "exec", member, "--", "falconq", "cluster", "status", "--json", "--timeout=3s"
            )
            with suppress(ValueError):
                if leader := json.loads(status.stdout)["leader"]:
                    return str(leader)
        return None

    def _label(self) -> bool:
        """Labels the leader and its followers. Returns False if there is no leader, or a pod is missing."""
        leader = self._leader()
        if leader is None:
            return False
        labels = {pod["metadata"]["name"]: pod["metadata"]["labels"].get(ROLE_LABEL) for pod in self.pods()}
        roles = {member: "leader" if member == leader else "follower" for member in self.members}
        failures = [
            self.kubectl.attempt("label", f"pod/{member}", f"{ROLE_LABEL}={role}", "--overwrite").returncode
            for member, role in roles.items()
            if labels.get(member) != role
        ]
        return not any(failures)

    @contextmanager
    def labelled_roles(self) -> Iterator[None]:
        """Keeps the labels up to date, because the later steps of a workflow select the leader of their own time."""
        stopped = threading.Event()

        def keep_labelling() -> None:
            while not stopped.wait(2 * POLL_SECONDS):
                self._label()

        with ThreadPoolExecutor(1) as thread:
            try:
                self.until(self._label, lambda: f"the leader of {self.statefulset} could not be found and labelled.")
                time.sleep(POLL_SECONDS)  # Chaos Mesh selects from its own cache of the pods, and only once.
                labelling = thread.submit(keep_labelling)
                yield
            finally:
                stopped.set()
                thread.shutdown()
                self.kubectl.attempt("label", "pods", "-l", self._selector, f"{ROLE_LABEL}-")
        labelling.result()

    def helper_pod(self, name: str, container: Resource, **spec: Any) -> Resource:
        """Returns a pod with the nodes' image and identity, so that it is admitted wherever they are."""
        shared = ("serviceAccountName", "securityContext", "imagePullSecrets", "tolerations", "nodeSelector")
        spec |= {field: self.pod[field] for field in shared if field in self.pod}
        container |= {field: self.container[field] for field in ("image", "imagePullPolicy", "securityContext")}
        # A namespace with a quota on it refuses a pod without a CPU limit.
        if cpu := self.container["resources"].get("limits", {}).get("cpu"):
            container["resources"]["limits"]["cpu"] = cpu
        spec |= {"containers": [container], "automountServiceAccountToken": False, "terminationGracePeriodSeconds": 1}
        metadata = {"name": name, "labels": {"app.kubernetes.io/name": name, "falconq.io/client": "true"}}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}

    @contextmanager
    def created(self, *resources: Resource) -> Iterator[None]:
        """The objects exist during the block."""
        listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": resources})
        delete = ("delete", "-f", "-", "--ignore-not-found", "--timeout=60s")
        self.kubectl(*delete, stdin=listed)  # A run that was killed leaves them behind.
        try:
            self.kubectl("create", "-f", "-", stdin=listed)
            yield
        finally:
            self.kubectl.attempt(*delete, stdin=listed)

    def wait_for_pod(self, name: str) -> None:
        def status() -> Resource:
            return dict((self.get(f"pod/{name}") or {}).get("status", {}))

        def problem() -> str:
            uid = self.kubectl("get", f"pod/{name}", "-o", "jsonpath={.metadata.uid}")
            return self.with_warnings(f"the pod {name} does not run.", {uid})

        self.until(lambda: status().get("phase") == "Running", problem)
