"""Evaluates the shipped autoscalers and alerts against a running queue, as KEDA, Kubernetes and Prometheus would."""

import json
import ssl
import tempfile
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.deploy.tools import ROOT, run, tool

QUEUE = "apps"
RULES = [str(ROOT / "deploy/prometheus" / name) for name in ("alerts.yaml", "slo.yaml")]
MINUTES = 30
"""Prometheus sees the same scrape for this long, which is longer than any alert about a queue waits."""


def autoscalers():
    """Returns the spec of each shipped autoscaler."""
    files = [*(ROOT / "k8s/examples/workers").glob("*.yaml"), *(ROOT / "deploy/production").glob("*.yaml")]
    documents = [each for file in files for each in yaml.safe_load_all(file.read_text())]
    return [each["spec"] for each in documents if each.get("kind") in ("ScaledObject", "HorizontalPodAutoscaler")]


def keda_has_the_ca():
    """With a bearer token, KEDA ignores a trigger's `ca`. It trusts only what its operator finds in /custom/ca."""
    volumes = yaml.safe_load((ROOT / "deploy/production/keda.yaml").read_text())["volumes"]["keda"]
    mounts = {each["name"]: each["mountPath"] for each in volumes["extraVolumeMounts"]}
    return any(mounts.get(each["name"]) == "/custom/ca" for each in volumes["extraVolumes"])


@dataclass
class Monitoring:
    url: str
    """The address of the cluster, which may be that of a proxy without TLS."""
    nodes: list[str]
    folder: Path | None = None
    """The directory with the tokens and certificates of a production cluster."""

    def _get(self, url, token, *, has_ca=True):
        headers, context = {}, None
        if self.folder is not None:
            headers["Authorization"] = f"Bearer {(self.folder / f'{token}.token').read_text().strip()}"
            context = ssl.create_default_context(cafile=self.folder / "certs/ca.crt" if has_ca else None)
        with build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(Request(url, headers=headers)) as reply:
            return reply.read().decode()

    def scrape(self):
        """Returns the samples of all nodes, with the labels that Prometheus adds."""
        return [
            sample._replace(labels=sample.labels | {"job": "falconq", "instance": node})
            for node in self.nodes
            for family in text_string_to_metric_families(self._get(f"{node}/metrics", "metrics"))
            for sample in family.samples
        ]

    def total(self, metric):
        return sum(each.value for each in self.scrape() if (each.name, each.labels.get("topic")) == (metric, QUEUE))

    def workloads(self):
        """Returns what each KEDA trigger reads that asks a node, both directly and through the proxy."""
        triggers = [each for spec in autoscalers() for each in spec.get("triggers", ())]
        return [
            reduce(getitem, asked["valueLocation"].split("."), json.loads(reply))
            for asked in (each["metadata"] for each in triggers if each["type"] == "metrics-api")
            for url in {address + urlsplit(asked["url"]).path for address in (self.url, self.nodes[0])}
            for reply in [self._get(url, "autoscaler", has_ca=keda_has_the_ca())]
        ]

    def check(self, *, waiting, alerts):
        """Checks that each autoscaler sees this many waiting jobs, and that just these alerts fire for the queue."""
        workloads = self.workloads()
        assert workloads
        assert set(workloads) == {waiting}
        values = {}
        for spec in autoscalers():
            if "metrics" in spec:
                values[" + ".join(_external(each["external"]["metric"]) for each in spec["metrics"])] = waiting
            for trigger in spec.get("triggers", ()):
                if trigger["type"] == "prometheus":
                    values[f"({trigger['metadata']['query']}) > bool 0"] = int(waiting > 0)
        expected = {query: [{"labels": "{}", "value": value}] for query, value in values.items()}
        firing = f'count by (alertname) (ALERTS{{alertstate="firing", topic=~"{QUEUE}.*"}})'
        expected[firing] = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts]
        self._evaluate(expected)

    def _evaluate(self, expected):
        series = [
            {"series": each.name + _selector(each.labels), "values": f"{each.value}+0x{MINUTES}"}
            for each in self.scrape()
            if each.name.startswith("falconq_") and not each.name.endswith("_bucket")
        ]
        cases = [{"expr": each, "eval_time": f"{MINUTES}m", "exp_samples": expected[each]} for each in expected]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": cases}
        with tempfile.NamedTemporaryFile("w") as file:
            json.dump({"rule_files": RULES, "evaluation_interval": "1m", "tests": [test]}, file)
            file.flush()
            run(tool("promtool"), "test", "rules", file.name)


def _external(metric):
    """Kubernetes adds up all series that the selector of an external metric matches."""
    return f"sum({metric['name']}{_selector(metric['selector']['matchLabels'])})"


def _selector(labels):
    return "{" + ", ".join(f"{name}={json.dumps(value)}" for name, value in labels.items()) + "}"
