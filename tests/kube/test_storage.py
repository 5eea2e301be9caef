"""A Helm release is backed up to a real S3 server and deleted with its volumes, and a new one begins from there."""

import os

import pytest
import yaml

from tests.cluster.support.object_storage import KEY, SECRET, object_storage
from tests.kube.guides import block
from tests.kube.kubectl import items, kubectl, until

pytestmark = pytest.mark.xdist_group("storage")

GUIDE = "operate/helm.md"
INSTALL = "helm install falconq k8s/chart -n falconq -f values.yaml --wait --timeout=15m"


@pytest.fixture
def storage(tmp_path_factory):
    """It listens on the node's address, within the network namespace of the tests' own cluster."""
    if not os.environ.get("KUBE_TEST_IS_OWN"):
        pytest.skip("The pods of another cluster can't reach a server on this machine.")
    (node,) = items("default", "nodes")
    (address,) = [each["address"] for each in node["status"]["addresses"] if each["type"] == "InternalIP"]
    with object_storage(tmp_path_factory.mktemp("storage"), address) as running:
        yield running


def test_a_new_release_has_every_message_of_the_backup_and_a_member_without_its_volume_joins_it(reader, storage):
    bucket = storage.new_bucket()
    values = yaml.safe_load(block(GUIDE, "s3://", "objectStorage").replace("acme-backups", bucket))
    values["objectStorage"]["endpoint"] = storage.endpoint
    values["tls"] = {"enabled": True}
    disabled = [{"name": "AWS_EC2_METADATA_DISABLED", "value": "true"}]
    job = {"spec": {"template": {"spec": {"containers": [{"name": "backup", "env": disabled}]}}}}
    values |= {
        "extraEnv": disabled,
        "patches": [{"target": {"kind": "CronJob"}, "patch": {"spec": {"jobTemplate": job}}}],
    }

    def install(**more):
        kubectl("create", "namespace", reader.namespace)
        reader.run(block(GUIDE, "generic falconq-storage"), AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)
        reader.write_values("values.yaml", **values, **more)
        reader.run(INSTALL)

    install()
    messages = [f"order {number}" for number in range(500)]
    reader.k("exec", "-i", "falconq-0", "--", "falconq", "publish", "orders", "--text", stdin="\n".join(messages))
    reader.run("\n".join(block(GUIDE, "--from=cronjob").splitlines()[:2]))
    (address,) = storage.addresses(bucket)
    assert address in reader.k("logs", "job/backup-now")
    assert "backup" not in reader.k("get", "pvc", "-o", "name")
    reader.k("delete", "statefulset/falconq", "--cascade=orphan")
    reader.k("delete", "pods", "--all", "--grace-period=1")
    kubectl("delete", "namespace", reader.namespace)

    install(restoreFrom=address)
    assert sorted(reader.messages("orders", pod="falconq-2")) == sorted(messages)

    reader.falconq("publish", "orders", "later")
    reader.k("delete", "pvc/data-falconq-0", "--wait=false")
    reader.k("delete", "pod/falconq-0")
    until("the member is back", lambda: "falconq-0" in reader.containers())
    assert "joins it" in reader.k("logs", "falconq-0", "-c", "restore")
    assert sorted(reader.messages("orders")) == sorted([*messages, "later"])
