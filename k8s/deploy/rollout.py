"""Waits for StatefulSets' pods, replaces those that can't recover by themselves, and says why one is not ready."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass

from kubectl import DeployError, Kubectl, Resource

POLL_S = 2
REPORT_S = 20
REVISION = "controller-revision-hash"
CHECK_IMAGE = "Check IMAGE and that you have pushed it. A private registry needs PULL_SECRET."
HOPELESS = {
    "ImagePullBackOff": CHECK_IMAGE,
    "InvalidImageName": CHECK_IMAGE,
    "CrashLoopBackOff": "",
    "CreateContainerConfigError": "",
}
"""Maps the states that a container leaves only when the user acts to advice."""
PLACEMENT = {
    "anti-affinity": "Each member needs its own machine. Add machines, or the component one-machine to your overlay.",
    "Insufficient cpu": "Add machines, or lower the pods' CPU request, as the component one-machine does.",
    "PersistentVolumeClaims": "Its volume is not bound yet; 'kubectl describe pvc' says why.",
}


@dataclass(frozen=True)
class Shard:
    """A StatefulSet and its pods at one moment."""

    statefulset: Resource
    pods: list[Resource]

    @property
    def name(self) -> str:
        return str(self.statefulset["metadata"]["name"])

    @property
    def held_count(self) -> int:
        """The number of pods that the user keeps on the old revision."""
        return int(self.statefulset["spec"]["updateStrategy"].get("rollingUpdate", {}).get("partition", 0))

    @property
    def is_observed(self) -> bool:
        """Whether the status describes the latest specification."""
        status, metadata = self.statefulset["status"], self.statefulset["metadata"]
        return bool(status.get("observedGeneration", 0) >= metadata["generation"])

    @property
    def is_rolled_out(self) -> bool:
        serving = [pod for pod in self.pods if is_ready(pod) and not self.is_outdated(pod)]
        return self.is_observed and len(serving) == self.statefulset["spec"]["replicas"]

    def is_outdated(self, pod: Resource) -> bool:
        is_held = int(pod["metadata"]["name"].rpartition("-")[2]) < self.held_count
        return not is_held and pod["metadata"]["labels"][REVISION] != self.statefulset["status"].get("updateRevision")

    def stuck_pods(self) -> list[Resource]:
        """Returns the pods that a rollout would wait for in vain. None of them serves, so they may be deleted."""
        is_down = not any(map(is_ready, self.pods))
        return [
            pod for pod in self.pods if _backs_off(pod) or (self.is_outdated(pod) and (is_down or not is_running(pod)))
        ]


def is_ready(pod: Resource) -> bool:
    return bool(_container(pod).get("ready")) and "deletionTimestamp" not in pod["metadata"]


def is_running(pod: Resource) -> bool:
    return "running" in _container(pod).get("state", {})


def _backs_off(pod: Resource) -> bool:
    """Whether the pod has failed to start, so that its next attempt may be five minutes away."""
    return _has_exited(pod) or _waiting(pod).get("reason") in (*HOPELESS, "ErrImagePull")


def _has_exited(pod: Resource) -> bool:
    return "terminated" in _container(pod).get("state", {}) or _waiting(pod).get("reason") == "CrashLoopBackOff"


def _container(pod: Resource) -> Resource:
    return next((each for each in pod["status"].get("containerStatuses", ()) if each["name"] == "falconq"), {})


def _waiting(pod: Resource) -> Resource:
    return dict(_container(pod).get("state", {}).get("waiting", {}))


def read_shards(kubectl: Kubectl, names: list[str]) -> list[Shard]:
    """Returns those of the named StatefulSets that exist."""
    found = kubectl.items("statefulsets,pods")
    pods = [each for each in found if each["kind"] == "Pod"]
    return [
        Shard(each, [pod for pod in pods if pod["metadata"]["name"].rpartition("-")[0] == each["metadata"]["name"]])
        for each in found
        if each["kind"] == "StatefulSet" and each["metadata"]["name"] in names
    ]


class Rollout:
    """All waits of one rollout share a deadline."""

    def __init__(self, kubectl: Kubectl, timeout_s: int) -> None:
        self._kubectl = kubectl
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._reported: set[str] = set()
        self._report_at = time.monotonic() + REPORT_S

    def replace_stuck_pods(self, names: list[str]) -> None:
        """A rollout replaces one pod and waits for it, but after a wrong first install no pod becomes ready alone."""
        while not all(shard.is_observed for shard in read_shards(self._kubectl, names)):
            self.pause([])
        stuck = [pod["metadata"] for shard in read_shards(self._kubectl, names) for pod in shard.stuck_pods()]
        if stuck:
            print(f"Replacing pods that can't become ready as they are: {', '.join(pod['name'] for pod in stuck)}.")
            self._kubectl("delete", "pod", *(pod["name"] for pod in stuck), "--ignore-not-found", "--wait=false")

    def wait(self, names: list[str]) -> None:
        """Returns when all pods are ready with the latest revision. Raises DeployError with the reasons otherwise."""
        while unfinished := [shard for shard in read_shards(self._kubectl, names) if not shard.is_rolled_out]:
            self.pause(unfinished)

    def pause(self, unfinished: list[Shard]) -> None:
        """Sleeps briefly, and now and then says what is awaited. Raises DeployError if more waiting is pointless."""
        pods = [pod for shard in unfinished for pod in shard.pods if "deletionTimestamp" not in pod["metadata"]]
        is_late = time.monotonic() > self._deadline
        if is_late or any(_waiting(pod).get("reason") in HOPELESS for pod in pods):
            first = f"The pods are not ready after {self._timeout_s} s." if is_late else "A pod can't start."
            raise DeployError("\n".join([first, *self._reasons(unfinished), "Repair the cause, and run this again."]))
        if time.monotonic() > self._report_at:
            for reason in self._reasons(unfinished):
                if reason not in self._reported:
                    self._reported.add(reason)
                    print(reason)
            self._report_at = time.monotonic() + REPORT_S
        time.sleep(POLL_S)

    def _reasons(self, unfinished: list[Shard]) -> list[str]:
        reasons = []
        for shard in unfinished:
            if len(shard.pods) < shard.statefulset["spec"]["replicas"] and (text := self._warning(shard.statefulset)):
                reasons.append(f"  {shard.name} lacks a pod: {text}")
            waited = [pod for pod in shard.pods if not is_ready(pod)]
            reasons += [f"  {pod['metadata']['name']} {self._why_not_ready(pod)}" for pod in waited]
        return reasons

    def _why_not_ready(self, pod: Resource) -> str:
        name, waiting = pod["metadata"]["name"], _waiting(pod)
        if "deletionTimestamp" in pod["metadata"]:
            return "is stopping."
        for condition in pod["status"].get("conditions", ()):
            if (condition["type"], condition["status"]) == ("PodScheduled", "False"):
                text = re.split(" no new claims| preemption:", condition.get("message", ""))[0]
                return " ".join(["has no machine:", text, *(PLACEMENT[word] for word in PLACEMENT if word in text)])
        if is_running(pod):
            said = self._kubectl.attempt("exec", name, "--", "falconq", "ready").stdout.strip()
            is_starting = said in ("", "ready") or said.startswith("the node does not answer")
            return "is starting." if is_starting else f"is not ready: {'; '.join(said.splitlines())}"
        if _has_exited(pod):
            log = self._kubectl.attempt("logs", name, "--tail=3").stdout.strip()
            return f"exits at its start: {log or self._warning(pod)}"
        if "message" in waiting:
            return f"can't start: {waiting['message']}. {HOPELESS.get(waiting['reason'], '')}".strip()
        return f"is being created. {self._warning(pod)}".strip()

    def _warning(self, resource: Resource) -> str:
        """Returns the latest warning about a resource, such as a secret that is missing, or an empty string."""
        selector = f"type=Warning,involvedObject.uid={resource['metadata']['uid']}"
        events = self._kubectl.items_if_permitted("events", "--field-selector", selector) or []
        events = [event for event in events if event["reason"] != "FailedScheduling"]
        return str(max(events, key=lambda event: event.get("lastTimestamp") or "", default={}).get("message", ""))
