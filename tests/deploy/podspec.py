"""What a rendered StatefulSet says about one of its pods.

Rules: references are resolved as Kubernetes does it; one that leads nowhere raises what the pod's events would say.
"""

import re
from dataclasses import dataclass
from typing import Any

from tests.deploy.tools import only

VARIABLE = re.compile(r"\$\(([A-Za-z_][A-Za-z0-9_]*)\)")
Resources = list[dict[str, Any]]


class ConfigError(Exception):
    """CreateContainerConfigError: the container can't be started, and why."""


@dataclass(frozen=True, slots=True)
class Probe:
    """An HTTP probe with its defaults filled in."""

    path: str
    port: int
    scheme: str
    period_seconds: float
    timeout_seconds: float
    failure_threshold: int
    grace_seconds: float


@dataclass(frozen=True, slots=True)
class PodSpec:
    """One pod, resolved."""

    name: str
    command: list[str]
    environment: dict[str, str]
    ports: dict[str, int]
    mount: str
    secrets: dict[str, dict[str, str]]
    """By the directory in which they are files."""
    grace_seconds: float
    pre_stop: list[str]
    probes: dict[str, Probe]
    """By startup, liveness, readiness."""

    @property
    def serve_on_seconds(self) -> float:
        """How long at least it serves after it was told to end."""
        return float(self.pre_stop[self.pre_stop.index("--serve-on-s") + 1])


def pod_spec(resources: Resources, name: str, *, secrets: dict[str, dict[str, str]], address: str) -> PodSpec:
    """The pod of this name. Raises: ConfigError."""
    stateful = only(resources, "StatefulSet")
    pod = stateful["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    fields = {"metadata.name": name, "metadata.namespace": stateful["metadata"]["namespace"], "status.podIP": address}
    fields["spec.nodeName"] = f"machine-of-{name}"
    ports = {port["name"]: int(port["containerPort"]) for port in container["ports"]}
    grace = float(pod["terminationGracePeriodSeconds"])
    return PodSpec(
        name=name,
        command=[*container["command"], *container["args"]],
        environment=_environment(container, fields),
        ports=ports,
        mount=mounts["data"],
        secrets={
            mounts[each["name"]]: _files(each["secret"], secrets) for each in pod.get("volumes", ()) if "secret" in each
        },
        grace_seconds=grace,
        pre_stop=container["lifecycle"]["preStop"]["exec"]["command"],
        probes={kind: _probe(container[f"{kind}Probe"], ports, grace) for kind in ("startup", "liveness", "readiness")},
    )


def _probe(probe: dict[str, Any], ports: dict[str, int], grace: float) -> Probe:
    port = probe["httpGet"]["port"]
    return Probe(
        path=probe["httpGet"]["path"],
        port=ports[port] if isinstance(port, str) else port,
        scheme=probe["httpGet"].get("scheme", "HTTP").lower(),
        period_seconds=probe.get("periodSeconds", 10),
        timeout_seconds=probe.get("timeoutSeconds", 1),
        failure_threshold=probe.get("failureThreshold", 3),
        grace_seconds=probe.get("terminationGracePeriodSeconds", grace),
    )


def _files(volume: dict[str, Any], secrets: dict[str, dict[str, str]]) -> dict[str, str]:
    if volume["secretName"] not in secrets:
        raise ConfigError(f'secret "{volume["secretName"]}" not found')
    secret = secrets[volume["secretName"]]
    return {item["path"]: secret[item["key"]] for item in volume["items"]} if "items" in volume else secret


def _environment(container: dict[str, Any], fields: dict[str, str]) -> dict[str, str]:
    environment: dict[str, str] = {}
    for variable in container.get("env", []):
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            value = fields[source["fieldRef"]["fieldPath"]]
        else:
            value = VARIABLE.sub(lambda found: environment.get(found[1], found[0]), variable["value"])
        environment[variable["name"]] = value
    return environment
