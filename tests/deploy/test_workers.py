"""Workers that are as many as their messages need: Kubernetes and KEDA take the example, and its metrics exist.

What KEDA asks of a node is tried on one (tests/cluster/walk).
"""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.clients.tools import MODULES
from tests.deploy import crds
from tests.deploy.exported_metrics import METRIC, exported
from tests.deploy.tools import ROOT, leave_out, only, run, tool

EXAMPLE = ROOT / "k8s/examples/workers"
FILES = ROOT / "deploy/production"
MODEL = MODULES.resolve() / "@kubernetes-models/keda/keda.sh/v1alpha1/ScaledObject.js"
JUDGE = "new (require(process.argv[1]).ScaledObject)(JSON.parse(process.argv[2])).validate()"


def read(name: str) -> dict[str, Any]:
    return dict(yaml.safe_load((EXAMPLE / name).read_text()))


def manifests(file: Path) -> list[dict[str, Any]]:
    return [each for each in yaml.safe_load_all(file.read_text()) if "kind" in each]


def judge(scaled: dict[str, Any]) -> None:
    """By the definition of KEDA's resource."""
    if not MODEL.exists():
        leave_out("@kubernetes-models/keda is not installed: see tests/clients/tools.py")
    run(tool("node"), "-e", JUDGE, MODEL, json.dumps(scaled))


def test_kubernetes_and_keda_take_the_example(tmp_path: Path) -> None:
    resources = [each for file in FILES.rglob("*.yaml") for each in manifests(file)]
    resources += [read("hpa.yaml"), read("by-age.yaml")]
    known = tmp_path / "known.yaml"
    known.write_text(yaml.safe_dump_all(each for each in resources if "." not in each["apiVersion"]))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", known)
    assert crds.mistakes(only(resources, "ServiceMonitor", "relay")) == []
    assert crds.mistakes(only(resources, "PrometheusRule", "relay")) == []
    for scaled in (each for each in resources if each["kind"] == "ScaledObject"):
        judge(scaled)
        only(resources, "Deployment", scaled["spec"]["scaleTargetRef"]["name"])
    with pytest.raises(AssertionError, match="must have required property name"):
        judge(scaled | {"spec": scaled["spec"] | {"scaleTargetRef": {}}})


@pytest.mark.parametrize("name", ["by-age.yaml", "hpa.yaml"])
def test_the_autoscaler_asks_prometheus_for_metrics_that_a_node_has(name: str) -> None:
    asked = set(METRIC.findall((EXAMPLE / name).read_text()))
    assert asked
    assert asked <= exported()


def test_scaling_by_age_asks_for_no_more_workers_at_a_rate_or_while_forwards_wait_for_room(tmp_path: Path) -> None:
    own = 'topic="apps", consumer="default"'
    series = {
        f'falconq_consumer_oldest_age_seconds{{{own}, priority="normal"}}': "900 900 900 900",
        f'falconq_consumer_oldest_age_seconds{{{own}, priority="high"}}': "0 0 0 0",
        f"falconq_consumer_is_waiting_for_room{{{own}}}": "_ 0 1 0",
        f"falconq_consumer_is_rate_limited{{{own}}}": "_ 0 0 1",
    }
    cases = [
        {"expr": each["query"], "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": value}]}
        for each in (trigger["metadata"] for trigger in read("by-age.yaml")["spec"]["triggers"])
        for minute, value in enumerate((900, 900, *[int(each["threshold"])] * 2))
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = tmp_path / "cases.yaml"
    file.write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": given, "promql_expr_test": cases}]}))
    run(tool("promtool"), "test", "rules", file)


@pytest.mark.parametrize(
    ("up", "firing"), [("_", [1, 1, 1]), ("1x5", [0, 0, 1]), ("1x1600", [0, 0, 0])], ids=["never", "gone", "running"]
)
def test_the_relays_own_alert_fires_where_the_charts_knows_no_relay(tmp_path: Path, up: str, firing: list[int]) -> None:
    rules = only(manifests(FILES / "relay.yaml"), "PrometheusRule", "relay")["spec"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    query = 'count(ALERTS{alertstate="firing"}) or vector(0)'
    cases = [
        {"expr": query, "eval_time": time, "exp_samples": [{"labels": "{}", "value": count}]}
        for time, count in zip(("10m", "23h", "25h"), firing, strict=True)
    ]
    given = [{"series": 'up{job="falconq-outbox"}', "values": up}]
    test = {"interval": "1m", "input_series": given, "promql_expr_test": cases}
    (tmp_path / "cases.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": [test]}))
    run(tool("promtool"), "test", "rules", tmp_path / "cases.yaml")


def test_the_autoscaler_of_kubernetes_divides_the_jobs_among_workers() -> None:
    assert {each["external"]["target"]["type"] for each in read("hpa.yaml")["spec"]["metrics"]} == {"AverageValue"}
