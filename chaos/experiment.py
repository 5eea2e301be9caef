"""Reads a Chaos Mesh file into a timeline of faults.

A Schedule becomes a fault that repeats. A Workflow is flattened, with a `Ready` step wherever it waits for the cluster.
A file's annotations, which begin with `chaos.falconq.io/`, describe the load that it needs.
A file with anything that the local runner can't inject is refused as a whole.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import yaml

from chaos import NAME_LABEL, ROLE
from chaos.durations import duration

ONE_SHOT_SECONDS = 15.0
"""A kill has no duration, so its effects are observed for this long."""
SCHEDULED_COUNT = 2
KINDS = {
    "podChaos": "PodChaos",
    "networkChaos": "NetworkChaos",
    "ioChaos": "IOChaos",
    "timeChaos": "TimeChaos",
    "stressChaos": "StressChaos",
}
DISK_KIND = "DiskChaos"
"""The kind of the files in `chaos/disk`, which Chaos Mesh does not have."""
DISK_ACTIONS = ("power-loss", "wipe", "full", "flip", "repair")
PROCESS_KIND = "ProcessChaos"
"""Chaos Mesh lacks this kind too. Its only action is `pause`."""
ROLES = ("leader", "follower")
ANNOTATION = "chaos.falconq.io/"
KILLS = ("pod-kill", "container-kill")


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault of an experiment. `at` is its start in seconds, and `seconds` is 0 for a kill."""

    kind: str
    spec: dict[str, Any]
    at: float
    seconds: float

    @property
    def mode(self) -> str:
        """The fault's class, by which reports group faults."""
        action = str(self.spec.get("action") or "+".join(self.spec.get("stressors", {})) or "offset")
        return f"{self.kind} {action}"


@dataclass(frozen=True, slots=True)
class Ready:
    """The next faults wait until the cluster is ready."""

    at: float


@dataclass(frozen=True, slots=True)
class Experiment:
    """The timeline of one file."""

    name: str
    path: Path
    steps: tuple[Fault | Ready, ...]
    seconds: float
    annotations: dict[str, str] = field(default_factory=dict)
    """The file's annotations, without their prefix."""
    role: str | None = None
    """The role at which the run has aimed the experiment, in place of the file's own."""

    @property
    def is_relayed(self) -> bool:
        """Whether the clients use the members of another shard, which relay their requests."""
        return self.annotations.get("clients") == "relayed"

    @property
    def has_random_elections(self) -> bool:
        """Whether the fault makes even a sound cluster hold an election now and then."""
        return self.annotations.get("elections") == "random"

    @property
    def effect_seconds(self) -> float:
        """The least time for which the fault must delay a publish. If it does not, it has had no effect."""
        return duration(self.annotations.get("effect", "200ms"))

    @property
    def pause_seconds(self) -> float:
        """The pause that the fault may cost a client, if that is more than usual. Otherwise it is 0."""
        return duration(self.annotations.get("pause", "0s"))

    @property
    def balanced_pause_seconds(self) -> float:
        """The same for a client behind a load balancer."""
        return duration(self.annotations.get("balanced-pause", "0s"))

    @property
    def arguments(self) -> str:
        """The words that name it to `python -m chaos run`."""
        return f"{self.path} --role {self.role}" if self.role else str(self.path)

    def only_fault(self, seconds: float | None) -> Fault:
        """Returns its fault, which lasts for `seconds` if they are given. Raises: ValueError if it has several."""
        fault, *others = (step for step in self.steps if isinstance(step, Fault))
        if others:
            raise ValueError(f"{self.path} has several faults, but this kind of run measures one at a time")
        return replace(fault, seconds=seconds or fault.seconds or ONE_SHOT_SECONDS)

    def aimed_at(self, role: str) -> Experiment:
        """Returns the experiment in which each fault hits one node of this role."""
        aim = {"mode": "one", "selector": {"labelSelectors": {ROLE: role}}}
        steps = (replace(step, spec=step.spec | aim) if isinstance(step, Fault) else step for step in self.steps)
        return replace(self, name=f"{self.name}-{role}", steps=tuple(steps), role=role)

    @property
    def disk_actions(self) -> set[str]:
        """The actions of its DiskChaos faults."""
        return {step.spec["action"] for step in self.steps if isinstance(step, Fault) and step.kind == DISK_KIND}

    @property
    def kinds(self) -> set[str]:
        return {step.kind for step in self.steps if isinstance(step, Fault)}

    @property
    def changes_leader(self) -> bool:
        """Whether the experiment must cause a change of leader."""
        return any(
            isinstance(step, Fault)
            and role_of(step.spec) == "leader"
            and step.spec.get("action") in {*KILLS, "pod-failure", "partition", "wipe", "full"}
            for step in self.steps
        )


def role_of(spec: dict[str, Any]) -> str | None:
    """Returns the role that a fault selects: `leader`, `follower`, or None for any node."""
    labels = spec.get("selector", {}).get("labelSelectors", {})
    role = labels.get(ROLE)
    return str(role) if role is not None else None


def load(path: Path) -> Experiment:
    """Reads an experiment. Raises: ValueError, with the file's name, for a fault that can't be injected locally."""
    document = yaml.safe_load(path.read_text())
    kind, spec = document["kind"], document["spec"]
    try:
        if kind == "Workflow":
            templates = {template["name"]: template for template in spec["templates"]}
            steps, seconds = _flatten(templates, spec["entry"], 0.0)
        elif kind == "Schedule":
            steps, seconds = _scheduled(spec)
        elif kind == DISK_KIND:
            if spec["action"] not in DISK_ACTIONS:
                raise ValueError(f"{spec['action']!r} is not an action of {DISK_KIND}")
            fault = _fault(kind, spec, 0.0, None)
            steps, seconds = [Ready(0.0), fault], max(fault.seconds, ONE_SHOT_SECONDS)
        elif kind == PROCESS_KIND and spec["action"] != "pause":
            raise ValueError(f"{spec['action']!r} is not an action of {PROCESS_KIND}")
        elif kind in (*KINDS.values(), PROCESS_KIND):
            fault = _fault(kind, spec, 0.0, None)
            steps, seconds = [fault], fault.seconds or ONE_SHOT_SECONDS
            # This fault ends by wiping its node, which is safe only while the others are healthy.
            if spec.get("action") == "mistake":
                steps = [Ready(0.0), fault]
        else:
            raise ValueError(f"the local runner does not support {kind}")
    except (KeyError, ValueError) as error:
        raise ValueError(f"{path}: {error}") from error
    written = document.get("metadata", {}).get("annotations", {})
    annotations = {name.removeprefix(ANNOTATION): text for name, text in written.items() if name.startswith(ANNOTATION)}
    return Experiment(path.stem, path, tuple(steps), seconds, annotations)


def load_all(paths: Sequence[Path], roles: Sequence[str]) -> list[Experiment]:
    """Reads the experiments, and aims each at each of the roles, if any are given.

    A relayed experiment keeps its own role: a relay sends nothing to a follower while it knows the leader.
    """
    return [
        aimed
        for experiment in map(load, paths)
        for aimed in (map(experiment.aimed_at, roles) if roles and not experiment.is_relayed else [experiment])
    ]


def _fault(kind: str, spec: dict[str, Any], at: float, deadline: str | None) -> Fault:
    for part in (spec, spec["target"]) if "target" in spec else (spec,):
        _check_selection(part)
    length = spec.get("duration") or deadline
    is_at_once = spec.get("action") in KILLS
    if not is_at_once and length is None:
        raise ValueError(f"a {kind} needs a duration")
    return Fault(kind, spec, at, 0.0 if is_at_once or length is None else duration(length))


def _check_selection(spec: dict[str, Any]) -> None:
    """Refuses what the local runner would ignore, because it would then hit other nodes than the file names."""
    selector = spec.get("selector", {})
    unknown = selector.keys() - {"namespaces", "labelSelectors"}
    unknown |= selector.get("labelSelectors", {}).keys() - {NAME_LABEL, ROLE}
    if unknown:
        raise ValueError(
            f"the local runner selects nodes only by the label {ROLE}, not by {', '.join(sorted(unknown))}"
        )
    if spec["mode"] not in ("one", "all"):
        raise ValueError(f"the local runner has the modes one and all, but not {spec['mode']}")


def _scheduled(spec: dict[str, Any]) -> tuple[list[Fault | Ready], float]:
    every = spec["schedule"].removeprefix("@every ")
    key = next(name for name, kind in KINDS.items() if kind == spec["type"])
    period = duration(every)
    steps: list[Fault | Ready] = [
        _fault(spec["type"], spec[key], number * period, None) for number in range(SCHEDULED_COUNT)
    ]
    return steps, period * SCHEDULED_COUNT


def _flatten(templates: dict[str, Any], name: str, at: float) -> tuple[list[Fault | Ready], float]:
    """Returns the steps of a workflow's template that starts at `at`, and its duration."""
    template = templates[name]
    kind = template["templateType"]
    if kind == "StatusCheck":
        return [Ready(at)], 0.0
    if kind in {"Serial", "Parallel"}:
        steps: list[Fault | Ready] = []
        taken = 0.0
        for child in template["children"]:
            found, seconds = _flatten(templates, child, at + taken if kind == "Serial" else at)
            steps += found
            taken = taken + seconds if kind == "Serial" else max(taken, seconds)
        return sorted(steps, key=lambda step: step.at), taken
    if kind == "Suspend":
        return [], duration(template["deadline"])
    key = kind[0].lower() + kind[1:] if kind != "IOChaos" else "ioChaos"
    if key not in KINDS:
        raise ValueError(f"the local runner does not support {kind}")
    fault = _fault(KINDS[key], template[key], at, template["deadline"])
    return [fault], duration(template["deadline"])


def paced(experiment: Experiment, seconds: float | None) -> Iterator[tuple[float, Fault | Ready]]:
    """Yields each step with its start, compressing or repeating the experiment to fill `seconds`.

    With None, the experiment runs once, with the file's own timing.
    """
    if seconds is None:
        yield from ((step.at, step) for step in experiment.steps)
        return
    factor = min(1.0, seconds * 0.8 / experiment.seconds)
    whole = experiment.seconds * factor * 1.25
    for turn in range(max(1, int(seconds // whole))):
        for step in experiment.steps:
            begin = turn * whole + step.at * factor
            if isinstance(step, Fault):
                yield begin, Fault(step.kind, step.spec, begin, step.seconds * factor)
            else:
                yield begin, Ready(begin)
