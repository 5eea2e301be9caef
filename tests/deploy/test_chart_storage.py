"""The chart's values for backups in object storage, and for a cluster that begins from one."""

import json

import pytest
import yaml

from tests.deploy.chart import RefusedError, template
from tests.deploy.test_manifests import validate
from tests.deploy.tools import only
from tests.kube.guides import block

GUIDE = "operate/helm.md"
BACKUPS = yaml.safe_load(block(GUIDE, "s3://", "objectStorage"))
RESTORE = yaml.safe_load(block(GUIDE, "restoreFrom:"))
ROLE = {"eks.amazonaws.com/role-arn": "arn:aws:iam::111122223333:role/backups"}


def backup_pod(resources):
    return only(resources, "CronJob", "falconq-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def open_ports(resources, name):
    """Returns the ports that the policy's pods may reach at any address."""
    rules = only(resources, "NetworkPolicy", name)["spec"]["egress"]
    return {port["port"] for rule in rules if "to" not in rule for port in rule["ports"]}


@pytest.mark.parametrize("has_tokens", [True, False])
def test_the_job_writes_to_the_bucket_without_a_volume_and_only_it_gets_the_keys(tmp_path, has_tokens):
    resources = template(BACKUPS | {"tokens": {"enabled": has_tokens}}, existing=[])
    validate(resources, tmp_path)
    (container,) = backup_pod(resources)["containers"]
    assert container["args"] == ["cluster", "backup", "s3://acme-backups/falconq/", "--keep", "$(KEEP)"]
    assert {"AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} <= {
        each["name"] for each in container["env"]
    }
    assert (
        "persistentvolumeclaim" not in json.dumps([backup_pod(resources), [each["kind"] for each in resources]]).lower()
    )
    assert "AWS_" not in json.dumps([each for each in resources if each["kind"] != "CronJob"])
    assert (open_ports(resources, "falconq-backup"), open_ports(resources, "falconq")) == ({443}, {53})


@pytest.mark.parametrize(
    ("endpoint", "port"), [("http://s3.storage", 80), ("http://s3.storage:8333/", 8333), ("", 443)]
)
def test_the_policy_opens_the_port_of_the_endpoint(endpoint, port):
    resources = template(BACKUPS | RESTORE | {"objectStorage": {"endpoint": endpoint, "existingSecret": "keys"}})
    assert (open_ports(resources, "falconq-backup"), open_ports(resources, "falconq")) == ({port}, {53, port})


@pytest.mark.parametrize("restore", [{}, RESTORE])
def test_the_nodes_get_the_role_of_the_job_only_to_restore(restore):
    resources = template(BACKUPS | restore | {"objectStorage": {"serviceAccountAnnotations": ROLE}})
    assert (
        only(resources, "ServiceAccount", backup_pod(resources)["serviceAccountName"])["metadata"]["annotations"]
        == ROLE
    )
    assert only(resources, "ServiceAccount")["metadata"].get("annotations") == (ROLE if restore else None)


def test_the_first_member_asks_every_other_one_and_the_node_never_sees_the_keys(tmp_path):
    resources = template(BACKUPS | RESTORE | {"members": 5, "tls": {"enabled": True}})
    validate(resources, tmp_path)
    pod = only(resources, "StatefulSet")["spec"]["template"]["spec"]
    (restore,) = pod["initContainers"]
    others = [f"https://falconq-{number}.falconq-peers.falconq.svc:8080" for number in range(1, 5)]
    assert restore["args"] == [RESTORE["restoreFrom"], *others]
    assert "$(" not in restore["command"][2], "Kubernetes would expand it"
    assert "AWS_" not in json.dumps(pod["containers"])


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"backup": {"url": "s3://b/"}}, "backup.enabled"),
        ({"backup": {"enabled": True, "url": "s3://b/", "existingClaim": "mine"}}, "not both"),
        ({"backup": {"enabled": True, "url": "https://b/"}}, "url"),
        ({"restoreFrom": "s3://b/folder/"}, "restoreFrom"),
        ({"objectStorage": {"endpoint": "s3.example"}}, "endpoint"),
        (RESTORE | {"shards": {"count": 2}}, "one shard"),
    ],
)
def test_values_that_would_not_work_are_refused(values, reason):
    with pytest.raises(RefusedError, match=reason):
        template(values)
