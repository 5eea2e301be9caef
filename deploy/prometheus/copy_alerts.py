"""Writes the rules where others read them: in one resource for the chart, and as Markdown."""

import re
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
RULES = [ROOT / "deploy/prometheus/alerts.yaml", ROOT / "deploy/prometheus/slo.yaml"]
RULE = ROOT / "k8s/chart/files/alerts/prometheusrule.yaml"
VARIABLE = re.compile(r"\{\{ \$(?:labels\.(\w+)|value).*?\}\}")
QUERIED = re.compile(r" \{\{- range .*\{\{ end \}\}")
"""The part of a description that Prometheus fills from a query when the alert fires."""
LEGEND = """\
"Warning after 5m" means that the alert has the severity `warning`, and fires once its condition has held for
five minutes. Words in italics stand for the names and numbers that Prometheus fills in.
"""
RULE_HEAD = """\
# Made by deploy/prometheus/copy_alerts.py from alerts.yaml and slo.yaml: a chart can read only its own files.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: falconq
  labels:
    app.kubernetes.io/name: falconq
spec:
"""


def source() -> str:
    """All groups, as one file."""
    return "groups:\n" + "".join(path.read_text().partition("groups:\n")[2] for path in RULES)


def prometheus_rule(rules: str) -> str:
    """The resource with these groups."""
    return RULE_HEAD + "".join(f"  {line}".rstrip() + "\n" for line in rules.splitlines())


def text_of(rule: dict[str, Any]) -> str:
    """What an alert means and what to do, as Markdown."""
    notes, waits = rule["annotations"], rule.get("for")
    when = f"`{rule['expr']}`" + (f", for {waits}" if waits else "")
    severity = rule["labels"]["severity"].capitalize()
    return f"{severity}: {when}.\n\n{_description(rule)}\n\n**Do:** {notes['runbook']}\n"


def _description(rule: dict[str, Any]) -> str:
    return QUERIED.sub("", rule["annotations"]["description"])


def section_of(rule: dict[str, Any]) -> str:
    """An alert's section in the guide: its summary, its threshold with the reason, and what to do."""
    notes, waits = rule["annotations"], rule.get("for")
    summary = VARIABLE.sub(lambda found: f"*{found[1] or 'N'}*", notes["summary"])
    severity = rule["labels"]["severity"].capitalize() + (f" after {waits}" if waits else "")
    return f"## {rule['alert']}\n\n**{severity}.** {summary} {_description(rule)}\n\n{notes['runbook']}\n"


def sections() -> str:
    """The sections of all alerts, which `make site` writes to the guide."""
    rules = [rule for group in yaml.safe_load(source())["groups"] for rule in group["rules"]]
    return "\n".join([LEGEND, *(section_of(rule) for rule in rules if "alert" in rule)])


if __name__ == "__main__":
    RULE.write_text(prometheus_rule(source()))
