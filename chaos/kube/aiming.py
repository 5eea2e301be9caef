"""Rewrites an experiment for its target. The files are written for three members named falconq, in that namespace.

Only what is known to stay within the target's members is allowed. Everything else is refused.
"""

import copy
import re
from collections.abc import Iterator
from typing import Any

from chaos import NAME_LABEL, ROLE
from chaos.kube.kubectl import Resource, RunError
from chaos.kube.target import ROLE_LABEL, Target

WRITTEN_FOR = "falconq"
MEMBER_HOST = re.compile(r"//falconq-(\d)\.falconq-peers\.falconq\.svc:")
WITHOUT_DAEMON = ("pod-kill", "pod-failure")
KINDS = tuple(f"{kind}Chaos" for kind in ("Pod", "Network", "IO", "Time", "Stress", "DNS", "HTTP", "Kernel", "Block"))
"""The kinds of fault that select pods. Others hit machines, or resources of a cloud."""
NARROWING = {f"{kind}Selectors" for kind in ("label", "annotation", "expression", "field", "node", "podPhase")} | {
    "nodes"
}
"""A pod must match all of these fields. `pods` is not among them, because it overrides all others."""


def parts(value: Any) -> Iterator[Resource]:
    """Yields every mapping within the value."""
    if isinstance(value, dict):
        yield value
    if isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            yield from parts(part)


def aimed(written: Resource, target: Target) -> Resource:
    """Returns the object for the target's namespace, shard and members. Raises RunError."""
    document, namespace = copy.deepcopy(written), target.kubectl.namespace
    document["metadata"]["namespace"] = namespace
    for name, (kind, spec) in faults_of(document).items():
        peers = spec.get("target", spec) if kind == "NetworkChaos" else spec
        if kind not in KINDS or "selector" not in spec or "selector" not in peers:
            raise _refusal(target, f"{name} does not select pods")
    for part in parts(document["spec"]):
        if "remoteCluster" in part:
            raise _refusal(target, "it names a remoteCluster")
        if "selector" in part:
            part["selector"] = _aimed_selector(part["selector"] or {}, target)
        if "url" in part:
            part["url"] = part["url"].replace("//falconq.falconq:", f"//{target.name}.{namespace}:")
    if document["kind"] == "Workflow":
        _check_every_member(document["spec"]["templates"], target)
    return document


def _aimed_selector(written: Resource, target: Target) -> Resource:
    namespace, pods = target.kubectl.namespace, written.get("pods") or {}
    if unknown := written.keys() - NARROWING - {"namespaces", "pods"}:
        raise _refusal(target, f"a selector has the unknown field {min(unknown)}")
    if others := {*(written.get("namespaces") or ()), *pods} - {WRITTEN_FOR, namespace}:
        raise _refusal(target, f"it selects the namespace {min(others)}")
    labels = dict(written.get("labelSelectors") or {})
    if labels.get(NAME_LABEL) == WRITTEN_FOR:
        del labels[NAME_LABEL]
    if conflicts := [name for name, value in target.labels.items() if labels.get(name, value) != value]:
        raise _refusal(target, f"it selects the label {conflicts[0]}={labels[conflicts[0]]}")
    if ROLE in labels:
        labels[ROLE_LABEL] = labels.pop(ROLE)
    selector = written | {"namespaces": [namespace], "labelSelectors": labels | target.labels}
    if pods:
        members = {f"{WRITTEN_FOR}-{number}": member for number, member in enumerate(target.members)}
        names = [members.get(name, name) for listed in pods.values() for name in listed]
        if strangers := set(names) - set(target.members):
            raise _refusal(target, f"it selects the pod {min(strangers)}")
        selector["pods"] = {namespace: names}
    return selector


def _refusal(target: Target, reason: str) -> RunError:
    return RunError(
        f"An experiment may hit only the members of {target.statefulset} in the namespace {target.kubectl.namespace}, "
        f"but {reason}. Nothing was applied."
    )


def _check_every_member(templates: list[Resource], target: Target) -> None:
    """Replaces the checks of the three members with one for each of the target's."""
    written = [each for each in templates if MEMBER_HOST.search(_http_of(each).get("url", ""))]
    if not written:
        return
    checks = []
    for number, member in enumerate(target.members):
        check = copy.deepcopy(written[0]) | {"name": f"member-{number}"}
        host = f"//{member}.{target.spec['serviceName']}.{target.kubectl.namespace}.svc:"
        _http_of(check)["url"] = MEMBER_HOST.sub(host, _http_of(check)["url"])
        checks.append(check)
    names = [each["name"] for each in written]
    templates[:] = [each for each in templates if each not in written] + checks
    for template in templates:
        if template.get("children") == names:
            template["children"] = [each["name"] for each in checks]


def _http_of(template: Resource) -> Resource:
    http: Resource = template.get("statusCheck", {}).get("http", {})
    return http


def faults_of(document: Resource) -> dict[str, tuple[str, Resource]]:
    """Returns the kind and the spec of each fault, by the name of its step. Raises RunError."""
    kind, name, spec = document["kind"], document["metadata"]["name"], document["spec"]
    if kind == "Workflow":
        others = ("Serial", "Parallel", "Suspend", "StatusCheck", "Task")
        steps = [each for each in spec["templates"] if each["templateType"] not in others]
        faults = {step["name"]: _embedded(step["templateType"], step) for step in steps}
    else:
        faults = {name: _embedded(spec["type"], spec) if kind == "Schedule" else (kind, spec)}
    if not faults or not all(kind.endswith("Chaos") for kind, _ in faults.values()):
        raise RunError(f"The injection of {name} can't be proved. Use a fault, or a Workflow or Schedule of faults.")
    return faults


def _embedded(kind: str, holder: Resource) -> tuple[str, Resource]:
    return kind, next((value for field, value in holder.items() if field.lower() == kind.lower()), {})
