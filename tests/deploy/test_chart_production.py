"""The production files for Kubernetes fit each other, and say the same as those for systemd."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from falconq_cluster.client import Client
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.deploy.chart import template, write_job
from tests.deploy.tools import ROOT, only
from tests.kube.guides import block

FILES = ROOT / "deploy/production"
VALUES = {
    key: value
    for name in ("values.yaml", "topics.yaml", "tokens.yaml")
    for key, value in yaml.safe_load((FILES / name).read_text()).items()
}


def test_the_chart_and_systemd_get_the_same_topic_defaults():
    defaults = tomllib.loads((FILES / "falconq.toml").read_text())["topic_defaults"]
    plan = json.loads(only(template(VALUES), "ConfigMap", "falconq-setup")["data"]["plan.json"])
    assert json.loads(plan["settings"]["FALCONQ_TOPIC_DEFAULTS"]) == defaults


@pytest.mark.parametrize("before", ["", "partitions=4 levels=a,b defaultPriority=b"])
def test_a_new_topic_gets_the_defaults_of_its_release_from_a_node_that_still_has_others(tmp_path, before):
    topics = {"named": VALUES["topics"]["apps"], "bare": {"consumer": {}}, "log": {"retention": "7d"}}
    topics |= {"plain": {"workQueue": False}, "own": {"levels": ["x", "y"], "retention": "1GiB"}}
    command = write_job({"settings": VALUES["settings"], "topics": topics}, tmp_path)
    found = []
    for name, defaults in (("old", before), ("new", json.dumps(VALUES["settings"]["topic_defaults"]))):
        (tmp_path / name).mkdir()
        with single_node(tmp_path / name, topic_defaults=defaults) as node, Client(node.url) as client:
            if name == "old":
                subprocess.run([*command, "apply", "--seconds=120"], env={"FALCONQ_URL": node.url}, check=True)
            else:
                client.apply({"topics": topics})
            found.append({topic: client.topic(topic).settings for topic in topics})
    assert found[0] == found[1]
    assert found[0]["bare"]["workQueue"]


def test_the_test_message_arrives_whatever_the_defaults_say_of_new_consumers(tmp_path):
    with single_node(tmp_path, topic_defaults="autoCreateConsumers=false consumerStart=latest") as node:
        environment = {"FALCONQ_URL": node.url, "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
        subprocess.run(["sh", ROOT / "k8s/chart/files/test-message.sh"], env=environment, check=True)


@pytest.mark.parametrize("priority", ["normal", "urgent"])
def test_the_chart_s_check_takes_the_files_and_refuses_wrong_topic_defaults(tmp_path, priority):
    defaults = VALUES["settings"]["topic_defaults"] | {"defaultPriority": priority}
    command = write_job(VALUES | {"settings": {"topic_defaults": defaults}}, tmp_path)
    environment = {"FALCONQ_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    done = subprocess.run(
        [*command, "check", "--seconds=1"], env=environment, capture_output=True, text=True, check=False
    )
    assert ("topic_defaults" in done.stdout + done.stderr, done.returncode != 0) == (priority == "urgent",) * 2, done


@pytest.mark.parametrize("tokens", ["tokens.yaml", "shop/tokens.yaml"])
def test_the_manifests_use_secrets_that_the_chart_creates_and_the_page_copies(tokens):
    text = "".join(
        (FILES / name).read_text() for name in ("workers.yaml", "first-job.yaml", "relay.yaml", "autoscaler.yaml")
    )
    copied = block("operate/production.md", "workers.yaml").splitlines()[0].split()[2:]
    assert set(re.findall(r"falconq-(\w+)-token", text)) == {*copied}
    values = VALUES | yaml.safe_load((FILES / tokens).read_text())
    resources = template(values | {"monitoring": {"enabled": False}}, existing=[])  # The stand-in has no operator.
    for name in copied:
        only(resources, "Secret", only(resources, "ConfigMap", "falconq-setup")["data"][f"secret-of-{name}"])


def test_only_the_file_of_tokens_declares_tokens_so_that_removing_one_there_ends_it():
    assert "tokens" not in yaml.safe_load((FILES / "values.yaml").read_text())


def test_the_script_for_systemd_ends_a_token_that_the_file_has_lost_and_brings_it_back(tmp_path):
    script, admin = shutil.copy(FILES / "tokens.sh", tmp_path), "the-admin-token-of-this-test"
    quotas = {"publishesPerSecond": 500, "storedBytes": 1 << 30}

    def declare(*names):
        declared = {name: VALUES["tokens"]["declared"][name] | {"quotas": quotas} for name in names}
        (tmp_path / "tokens.yaml").write_text(yaml.safe_dump({"tokens": {"declared": declared}}))
        environment = {"FALCONQ_URL": node.url, "FALCONQ_TOKEN": admin, "PYTHONPATH": ROOT}
        environment["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
        subprocess.run([script], cwd=tmp_path, env=environment, check=True)
        return {token.name for token in client.tokens()}

    with single_node(tmp_path, token=admin, admin_token=admin) as node, Client(node.url, token=admin) as client:
        client.create_token("own", ["publish"])
        assert declare("web", "deploy") == {"own", "backup", "web", "deploy"}
        assert next(token.quotas for token in client.tokens() if token.name == "web") == quotas
        secret = (tmp_path / "deploy.token").read_text().strip()
        assert declare("web") == {"own", "backup", "web"}
        assert declare("deploy") == {"own", "backup", "deploy"}
        with Client(node.url, token=secret) as deployer:
            deployer.apply(FILES / "topics.yaml")
