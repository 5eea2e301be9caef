"""The experiments are what Chaos Mesh takes, and what the local runner takes."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from chaos import ROLE
from chaos.durations import duration
from chaos.experiment import Fault, load, paced
from tests.deploy.crds import DEFINITIONS, mistakes
from tests.deploy.tools import shipped

ROOT = Path(__file__).parents[3]
MESH = ROOT / "chaos" / "mesh"
FILES = sorted(MESH.glob("*.yaml"))
OWN_FILES = [path for each in ("disk", "gray", "controls") for path in sorted((ROOT / "chaos" / each).glob("*.yaml"))]
by_file = pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)


def parts(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        for part in value.values():
            yield from parts(part)
    elif isinstance(value, list):
        for part in value:
            yield from parts(part)


@by_file
def test_the_custom_resources_are_valid_by_their_definitions(path: Path) -> None:
    for resource in yaml.safe_load_all(path.read_text()):
        assert mistakes(resource, DEFINITIONS / "chaos-mesh") == []


def test_a_field_that_the_definitions_do_not_name_is_a_mistake() -> None:
    resource = yaml.safe_load((ROOT / "chaos" / "mesh" / "pod-kill.yaml").read_text())
    resource["spec"]["actoin"] = resource["spec"].pop("action")
    assert len(mistakes(resource, DEFINITIONS / "chaos-mesh")) == 2, "one is missing, one is not known"


@by_file
def test_the_webhooks_rules_hold(path: Path) -> None:
    for part in parts(yaml.safe_load(path.read_text())):
        for name in ("duration", "deadline", "latency", "jitter", "timeOffset"):
            if name in part:
                duration(part[name])
        for name in ("loss", "corrupt", "duplicate", "correlation"):
            if isinstance(part.get(name), str):
                float(part[name])
        if part.get("direction") in {"from", "both"}:
            assert "target" in part
        if str(part.get("mode", "")).startswith("fixed"):
            assert re.fullmatch("[0-9]+", part["value"])
        if part.get("action") == "fault":
            assert part["errno"] != 0
        for stressor in part.get("stressors", {}).values():
            assert stressor["workers"] > 0


@pytest.mark.parametrize("path", FILES + OWN_FILES, ids=lambda path: path.stem)
def test_each_experiment_can_be_performed_in_the_time_that_is_given(path: Path) -> None:
    experiment = load(path)
    for seconds in (6.0, 120.0):
        steps = list(paced(experiment, seconds))
        faults = [step for _, step in steps if isinstance(step, Fault)]
        assert faults
        assert all(begin + (step.seconds if isinstance(step, Fault) else 0) <= seconds for begin, step in steps)


def test_what_nothing_performs_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "dns.yaml"
    path.write_text("kind: DNSChaos\nspec: {}\n")
    with pytest.raises(ValueError, match="does not support DNSChaos"):
        load(path)
    path.write_text("kind: DiskChaos\nspec: {action: melt, mode: all}\n")
    with pytest.raises(ValueError, match="'melt' is not an action"):
        load(path)
    for selection, reason in (("one, selector: {pods: {falconq: [falconq-0]}}", "not by pods"), ("fixed", "not fixed")):
        path.write_text(f"kind: PodChaos\nspec: {{action: pod-kill, mode: {selection}}}\n")
        with pytest.raises(ValueError, match=reason):
            load(path)


@pytest.mark.parametrize("text", ["", "5", "5 s", "s", "1x"])
def test_what_is_no_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        duration(text)


def test_the_labeller_may_only_patch_the_pods_of_members() -> None:
    documents = list(yaml.safe_load_all((ROOT / "chaos" / "mesh" / "judge" / "labeller.yaml").read_text()))
    (rule,) = next(document for document in documents if document["kind"] == "Role")["rules"]
    assert (rule["apiGroups"], rule["resources"], rule["verbs"]) == ([""], ["pods"], ["patch"])
    assert {"falconq-0", "falconq-4", "falconq-shard-2-2"} <= set(rule["resourceNames"])
    assert all(re.fullmatch(r"falconq(-shard-\d)?-\d", name) for name in rule["resourceNames"])


@by_file
def test_each_selector_matches_a_member_of_the_generated_file_and_a_file_names_what_it_needs(path: Path) -> None:
    (members,) = [each for each in shipped() if each["kind"] == "StatefulSet"]
    comment = path.read_text().partition("apiVersion:")[0]
    is_labelled = "kubectl apply -f chaos/mesh/judge/labeller.yaml" in comment
    assert is_labelled == (ROLE in path.read_text())
    labels = members["spec"]["template"]["metadata"]["labels"]
    pods = [labels | {ROLE: role} for role in ("leader", "follower")] if is_labelled else [labels]
    selectors = [part["selector"] for part in parts(yaml.safe_load(path.read_text())) if "selector" in part]
    assert selectors
    for selector in selectors:
        assert selector.keys() == {"namespaces", "labelSelectors"}
        assert selector["namespaces"] == [members["metadata"]["namespace"]]
        assert any(selector["labelSelectors"].items() <= pod.items() for pod in pods), selector


def test_the_guide_says_of_each_experiment_what_it_costs() -> None:
    guide = (ROOT / "docs" / "internals/chaos.md").read_text()
    rows = "".join(line.split("|")[1] for line in guide.splitlines() if line.startswith("| `"))
    for path in FILES:
        assert f"`{path.name}`" in rows, path.name
