"""Applies one experiment, proves that Chaos Mesh injected each of its faults, and removes it.

The evidence is in each fault's own records. A workflow ends as accomplished even if a step was never injected, and
deletes the step's object when the step ends, so the objects are watched while they exist.

A record's `injectedCount` proves nothing. When a fault that has always failed is withdrawn, Chaos Mesh first applies
it once more, with nothing left to set, and counts that as a success.
"""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime

from chaos.kube.aiming import faults_of
from chaos.kube.kubectl import Resource, RunError
from chaos.kube.target import POLL_SECONDS, Target
from falconq_cluster.common.units import SECOND_MS, parse_duration_ms

GROUP = "chaos-mesh.org"
INJECTION_SECONDS = 60
"""Chaos Mesh injects a fault within seconds or never. Workflows and schedules get the whole timeout for each step."""
STUCK = """\
{name} is not removed, so its fault may still be on. Repair Chaos Mesh's daemon, or replace the pods with
'kubectl rollout restart', and Chaos Mesh then finishes the deletion. Don't remove the finalizer: the fault would stay
or return, with no experiment to show for it."""


def was_in_force(fault: Resource) -> bool:
    """Returns whether all of the fault's records are injected while it should run, or were before its end."""
    records, spec = _records(fault), fault["spec"]
    if "target" in spec and fault["kind"] == "NetworkChaos" and not spec.get("externalTargets"):
        # With `mode: one` on both sides, Chaos Mesh may choose the same pod twice, and nothing is between them.
        records = records if len({record["id"] for record in records}) > 1 else []
    if not records:
        return False
    is_running = fault["status"]["experiment"].get("desiredPhase") == "Run"
    if is_running and all(record["phase"] == "Injected" for record in records):
        return True
    end_s = _end_s(fault)
    return end_s is not None and all(_was_applied_before(record, end_s) for record in records)


def was_late(fault: Resource) -> bool:
    """Returns whether the fault was applied to all its pods, but to some only after its end.

    A late success that follows failures is that of the withdrawal, and does not count.
    """
    end_s = _end_s(fault)
    late = [record for record in _records(fault) if end_s is not None and not _was_applied_before(record, end_s)]
    return bool(late) and all(_attempts(record, "Succeeded") and not _attempts(record, "Failed") for record in late)


def _records(fault: Resource) -> list[Resource]:
    return fault.get("status", {}).get("experiment", {}).get("containerRecords") or []


def _end_s(fault: Resource) -> float | None:
    """Returns None for a fault that has no duration and is not being deleted."""
    metadata = fault["metadata"]
    ends = [_seconds(metadata["deletionTimestamp"])] if "deletionTimestamp" in metadata else []
    if length := fault["spec"].get("duration"):
        ends.append(_seconds(metadata["creationTimestamp"]) + parse_duration_ms(length) / SECOND_MS)
    return min(ends, default=None)


def _attempts(record: Resource, result: str) -> list[Resource]:
    """Returns the attempts to apply the fault that had this result."""
    return [each for each in record.get("events") or () if (each["operation"], each["type"]) == ("Apply", result)]


def _was_applied_before(record: Resource, end_s: float) -> bool:
    """Times have whole seconds, so an event counts only if its whole second lies before the end."""
    return any(_seconds(event["timestamp"]) + 1 <= end_s for event in _attempts(record, "Succeeded"))


def _seconds(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()


class Injection:
    """One object of Chaos Mesh, and what has been seen of its faults."""

    def __init__(self, target: Target, document: Resource, allowed: Sequence[str]) -> None:
        """`allowed` names the pods of the target's namespace that it may hit."""
        self._target, self._document = target, document
        self._allowed = {f"{target.kubectl.namespace}/{name}" for name in allowed}
        self._strangers: set[str] = set()
        self._kind, self._name = document["kind"], document["metadata"]["name"]
        self.faults = faults_of(document)
        self.pods: set[str] = set()
        """The pods that its faults have selected."""
        self._own: Resource | None = None
        self._seen: dict[str, tuple[str, bool]] = {}
        """Maps the id of each fault's object to its step, and whether it was ever seen in force."""
        self._late: set[str] = set()
        """The steps with a fault that was injected only after its end."""

    def _step_of(self, found: Resource) -> str | None:
        """Returns None for an object that is not one of this experiment's faults."""
        metadata = found["metadata"]
        labels, owners = metadata.get("labels", {}), metadata.get("ownerReferences", ())
        if self._kind == "Workflow":
            is_own = labels.get(f"{GROUP}/workflow") == self._name
            return str(labels[f"{GROUP}/controlled-by"]).rpartition("-")[0] if is_own else None
        names = [(each["kind"], each["name"]) for each in owners] or [(found["kind"], metadata["name"])]
        return self._name if (self._kind, self._name) in names else None

    def _look(self) -> bool:
        """Reads the objects, and returns whether any exists."""
        kinds = {self._kind, *(kind for kind, _ in self.faults.values())}
        found = self._target.kubectl.items(",".join(f"{kind.lower()}.{GROUP}" for kind in sorted(kinds)))
        own = (each for each in found if (each["kind"], each["metadata"]["name"]) == (self._kind, self._name))
        self._own = next(own, None)
        steps = [(each, self._step_of(each)) for each in found if each["kind"].endswith("Chaos")]
        for fault, step in steps:
            if step is not None:
                uid = fault["metadata"]["uid"]
                self._seen[uid] = step, self._seen.get(uid) == (step, True) or was_in_force(fault)
                if not self._seen[uid][1] and was_late(fault):
                    self._late.add(step)
                hit = {"/".join(record["id"].split("/")[:2]) for record in _records(fault)}
                self._strangers |= hit - self._allowed
                self.pods |= {each.partition("/")[2] for each in hit & self._allowed}
        return self._own is not None or any(step for _, step in steps)

    @property
    def _missing(self) -> list[str]:
        """The steps that have no fault yet, or one that is not injected."""
        steps = {step for step, _ in self._seen.values()}
        return [step for step in self.faults if step not in steps or (step, False) in self._seen.values()]

    def _why_unproven(self) -> str:
        sentences = []
        if never := [step for step in self._missing if step not in self._late]:
            sentences.append(f"Chaos Mesh did not inject {', '.join(never)}.")
        if late := [step for step in self._missing if step in self._late]:
            sentences.append(
                f"Chaos Mesh injected {', '.join(late)} only after its duration. "
                "Give Chaos Mesh more CPU time, or the fault a longer duration."
            )
        return " ".join(sentences) or f"The workflow {self._name} did not end."

    def _failure(self, problem: str) -> RunError:
        uids = {*self._seen, *([self._own["metadata"]["uid"]] if self._own else [])}
        return RunError(self._target.with_warnings(problem, uids))

    def prove(self) -> None:
        """Returns once every fault has been injected, and a workflow has ended well. Raises RunError."""
        seconds = self._target.timeout_s
        if self._kind not in ("Workflow", "Schedule"):
            seconds = min(seconds, INJECTION_SECONDS)
        deadline, awaited = time.monotonic() + seconds, self._missing
        while True:
            self._look()
            if self._strangers:
                raise self._failure(f"{self._name} has hit {', '.join(sorted(self._strangers))}, outside the target.")
            own = self._own or {"metadata": {}}
            if own["metadata"].get("annotations", {}).get(f"workflow.{GROUP}/abort") == "true":
                raise self._failure(f"The workflow {self._name} was aborted, as when one of its checks fails.")
            conditions = {each["type"]: each["status"] for each in own.get("status", {}).get("conditions") or ()}
            has_ended = conditions.get("Accomplished") == "True"
            if not self._missing and (has_ended or self._kind != "Workflow"):
                return
            if len(self._missing) < len(awaited):
                deadline, awaited = time.monotonic() + seconds, self._missing
            if has_ended or time.monotonic() > deadline:
                raise self._failure(self._why_unproven())
            time.sleep(POLL_SECONDS)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """The experiment exists during the block. If it can't be removed, that is reported after any other failure."""
        kubectl, name, text = self._target.kubectl, f"{self._kind} {self._name}", json.dumps(self._document)
        if self._look():
            raise RunError(f"{name} exists already, so it would prove nothing about this run. Delete it first.")
        earlier = ""
        try:
            kubectl("apply", "-f", "-", stdin=text)
            yield
        except RunError as error:
            earlier = f"\n\nBefore that: {error}"
            raise
        finally:
            kubectl("delete", "-f", "-", "--ignore-not-found", "--wait=false", stdin=text)
            self._target.until(lambda: not self._look(), lambda: STUCK.format(name=name) + earlier)
