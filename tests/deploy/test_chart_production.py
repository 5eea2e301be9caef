"""The production files for Kubernetes fit each other, and say the same as those for systemd."""

from __future__ import annotations

import json
import re
import subprocess
import tomllib

import pytest
import yaml

from tests.cluster.support.processes import free_ports
from tests.deploy.chart import template, write_job
from tests.deploy.tools import ROOT, only, run, tool

FILES = ROOT / "deploy/production"
VALUES = yaml.safe_load((FILES / "values.yaml").read_text()) | yaml.safe_load((FILES / "topics.yaml").read_text())


def test_the_chart_and_systemd_get_the_same_topic_defaults_and_tokens():
    defaults = tomllib.loads((FILES / "falconq.toml").read_text())["topic_defaults"]
    plan = json.loads(only(template(VALUES), "ConfigMap", "falconq-setup")["data"]["plan.json"])
    assert json.loads(plan["settings"]["FALCONQ_TOPIC_DEFAULTS"]) == defaults
    lines = re.findall(r"^token (\w+) (.*)", (FILES / "tokens.sh").read_text(), re.MULTILINE)
    roles = {name: {"roles": flags.split()[1::2]} for name, flags in lines}
    page = (ROOT / "docs/operate/production.md").read_text()
    for name, token in roles.items():
        assert f"| `{name}` | {', '.join(f'`{role}`' for role in token['roles'])} |" in page
    del roles["deploy"]  # The chart applies the topic file itself.
    assert VALUES["tokens"]["declared"] == roles


@pytest.mark.parametrize("priority", ["normal", "urgent"])
def test_the_chart_s_check_takes_the_files_and_refuses_wrong_topic_defaults(tmp_path, priority):
    defaults = VALUES["settings"]["topic_defaults"] | {"defaultPriority": priority}
    command = write_job(VALUES | {"settings": {"topic_defaults": defaults}}, tmp_path)
    environment = {"FALCONQ_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    done = subprocess.run(
        [*command, "check", "--seconds=1"], env=environment, capture_output=True, text=True, check=False
    )
    assert ("topic_defaults" in done.stdout + done.stderr, done.returncode != 0) == (priority == "urgent",) * 2, done


def test_the_workers_and_their_autoscaler_use_secrets_that_the_chart_creates(tmp_path):
    deployment, authentication, _ = yaml.safe_load_all((FILES / "workers.yaml").read_text())
    (file := tmp_path / "deployment.yaml").write_text(yaml.safe_dump(deployment))
    run(tool("kubernetes-validate"), "--strict", "-k", "1.32", file)
    pod = deployment["spec"]["template"]["spec"]
    [volume] = pod["volumes"]
    used = [
        *authentication["spec"]["secretTargetRef"],
        *(each["valueFrom"]["secretKeyRef"] for each in pod["containers"][0]["env"] if "valueFrom" in each),
        *({"name": volume["secret"]["secretName"], "key": each["key"]} for each in volume["secret"]["items"]),
    ]
    resources = template(VALUES | {"monitoring": {"enabled": False}}, existing=[])  # The stand-in has no operator.
    for each in used:
        secret = only(resources, "Secret", each["name"])
        assert each["key"] in secret.get("data", {}) | secret.get("stringData", {})
