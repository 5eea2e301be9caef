"""Every rule is tested, and made of metrics that a node has; every alert is documented; the operator takes them all."""

import copy
from typing import Any

import pytest
import yaml

from deploy.prometheus import copy_alerts
from tests.deploy import crds
from tests.deploy.chart import template
from tests.deploy.exported_metrics import METRIC, exported
from tests.deploy.tools import only, run, tool

CASES = [path.with_name(f"{path.stem}_test.yaml") for path in copy_alerts.RULES]


def rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(copy_alerts.source())["groups"] for rule in group["rules"]]


def alerts() -> list[dict[str, Any]]:
    return [rule for rule in rules() if "alert" in rule]


@pytest.fixture
def monitored() -> list[dict[str, Any]]:
    return template({"monitoring": {"enabled": True}})


def test_promtool_takes_the_rules_and_each_alert_fires_when_it_must_and_only_then() -> None:
    run(tool("promtool"), "check", "rules", *copy_alerts.RULES)
    run(tool("promtool"), "test", "rules", *CASES)


def test_each_alert_has_a_case_in_which_it_fires_and_each_record_one_with_its_value() -> None:
    cases = "".join(path.read_text() for path in CASES)
    for rule in rules():
        wanted = f'alertname="{rule["alert"]}"' if "alert" in rule else f'record="{rule["record"]}"'
        assert wanted in cases


def test_each_alert_says_what_it_means_and_what_to_do() -> None:
    for rule in alerts():
        assert {"summary", "description", "runbook"} == set(rule["annotations"]), rule["alert"]
        assert rule["labels"]["severity"] in ("critical", "warning"), rule["alert"]


def test_nobody_is_paged_for_what_the_retention_of_a_topic_asks_for() -> None:
    assert {rule["labels"]["severity"] for rule in alerts() if "lost_messages" in rule["expr"]} == {"warning"}


def test_rules_are_made_of_metrics_that_a_node_has_and_of_records_before_them() -> None:
    known = exported()
    for rule in rules():
        for name in METRIC.findall(rule["expr"]):
            assert name in known, f"{rule} asks for {name}"
        known.add(rule.get("record", ""))


def test_the_copies_of_the_rules_are_as_the_rules_are() -> None:
    source = copy_alerts.source()
    how = "run: python deploy/prometheus/copy_alerts.py"
    assert copy_alerts.RULE.read_text() == copy_alerts.prometheus_rule(source), how
    assert yaml.safe_load(copy_alerts.RULE.read_text())["spec"] == yaml.safe_load(source)


def test_the_charts_monitoring_fits_the_definitions_of_the_prometheus_operator(
    monitored: list[dict[str, Any]],
) -> None:
    customs = [resource for resource in monitored if resource["apiVersion"].startswith("monitoring.")]
    assert sorted(resource["kind"] for resource in customs) == ["PrometheusRule", "ServiceMonitor"]
    for resource in customs:
        assert crds.mistakes(resource) == []
        assert resource["metadata"]["namespace"] == "falconq"
        wrong = copy.deepcopy(resource)
        wrong["spec"]["intervall"] = "15s"
        assert crds.mistakes(wrong), "a field that nobody knows is found"


def test_the_monitor_scrapes_all_members_also_those_that_are_not_ready(monitored: list[dict[str, Any]]) -> None:
    spec = only(monitored, "ServiceMonitor")["spec"]
    wanted = spec["selector"]["matchLabels"].items()
    services = [resource for resource in monitored if resource["kind"] == "Service"]
    (service,) = [one for one in services if wanted <= one["metadata"]["labels"].items()]
    assert service["spec"]["publishNotReadyAddresses"] is True
    (endpoint,) = spec["endpoints"]
    assert endpoint["port"] in [port["name"] for port in service["spec"]["ports"]]
