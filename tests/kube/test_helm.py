"""The Helm guide's commands: installing, scaling, several clusters in one namespace, and the subchart."""

import json
import re

import pytest
import yaml

from tests.history import LAST_RELEASE, export
from tests.kube.guides import block
from tests.kube.kubectl import image, kubectl

pytestmark = pytest.mark.xdist_group("helm")

GUIDE = "operate/helm.md"
WORKER = """\
from pathlib import Path
from falconq_cluster.client import Client

worker = Client.from_env().worker("orders", "billing")

@worker.handler
def handle(order):
    print("handled", order.message)
    Path("/tmp/handled").touch()

worker.run()
"""


def write_parent(reader, values):
    """Writes the chart `shop`, with these values for its subchart."""
    (reader.directory / "falconq-cluster").symlink_to(".")
    parent = reader.directory / "shop"
    parent.mkdir()
    (parent / "Chart.yaml").write_text(f"apiVersion: v2\nname: shop\nversion: 1.0.0\n{block(GUIDE, 'dependencies:')}")
    (parent / "values.yaml").write_text(yaml.safe_dump({"falconq": values}))
    reader.run("helm dependency build shop --skip-refresh")
    return parent


def secrets_of(reader):
    return reader.k("get", "secrets", "--field-selector=type!=helm.sh/release.v1", "-o", "jsonpath={.items[*].data}")


def test_one_command_gives_a_first_message_and_only_the_script_changes_the_members(reader):
    reader.write_values("values.yaml")
    install = f"{block(GUIDE, '--set image.repository').strip()} -f values.yaml"
    assert "Published and read a test message" in reader.run(install)
    output = reader.run(block(GUIDE, "falconq peek hello"))
    assert "world" in output
    assert "Published and read a test message" in output

    before = secrets_of(reader)
    assert "scale.sh 5 helm upgrade" in reader.run(f"{install} --set members=5", fails=True)
    reader.connect_client()
    with reader.under_load("scaling"):
        assert "5 members serve" in reader.run(block(GUIDE, "scale.sh"))
    assert secrets_of(reader) == before


def test_what_a_release_no_longer_declares_ends_and_a_rollback_brings_it_back(reader):
    def names():
        tokens = json.loads(reader.falconq("token", "list", "--json"))
        has_schedule = "hourly" in reader.falconq("schedule", "list", "apps")
        return {token["name"] for token in tokens} | ({"hourly"} if has_schedule else set())

    topics = {"apps": {"schedules": {"hourly": {"everyMs": "1h", "message": "report"}}}}
    reader.write_values("all.yaml", members=1, topics=topics, tokens={"declared": {"deploy": {"roles": ["manage"]}}})
    reader.write_values("none.yaml", members=1)
    # The last release has declared them, and the upgraded one must still know them as its own.
    old = export(LAST_RELEASE, reader.directory / "old", "k8s/chart")
    old_image = "image.repository={0},image.tag={2}".format(*image("OLD_IMAGE").rpartition(":"))
    reader.run(f"helm install falconq {old}/k8s/chart -n falconq --create-namespace -f all.yaml --set {old_image}")
    reader.falconq("token", "create", "own", "--role", "publish")
    reader.run("helm upgrade falconq k8s/chart -n falconq -f all.yaml")

    output = reader.run("helm upgrade falconq k8s/chart -n falconq -f none.yaml --wait")
    assert ("- token deploy" in output, "- schedule apps/hourly" in output, "no changes" in output) == (
        True,
        True,
        False,
    )
    assert names() == {"own"}
    assert "+ token deploy" in reader.run("helm rollback falconq -n falconq --wait --wait-for-jobs")
    assert names() == {"own", "deploy", "hourly"}


def test_the_scripts_read_the_claim_that_the_backups_have_moved_to_as_the_nodes_user(reader):
    def back_up(name):
        reader.falconq("publish", "orders", name)
        reader.k("create", "job", "--from=cronjob/falconq-backup", name)
        reader.k("wait", "--for=condition=complete", f"job/{name}", "--timeout=10m")

    user = {"runAsUser": 20002, "runAsGroup": 20002, "fsGroup": 20002}
    reader.write_values("values.yaml", members=1, backup={"enabled": True}, podSecurityContext=user)
    reader.run("helm install falconq k8s/chart -n falconq --create-namespace -f values.yaml")
    back_up("old")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "larger"}, "spec": spec}
    reader.k("create", "-f", "-", stdin=json.dumps(claim))
    reader.run("helm upgrade falconq k8s/chart -n falconq -f values.yaml --set backup.existingClaim=larger")
    back_up("new")

    newest = re.search(r"falconq-\d{8}T\d{6}Z", reader.k("logs", "job/new"))[0]
    assert newest in reader.run("k8s/scripts/backups.sh drill")
    assert newest in reader.run("git init --quiet; k8s/scripts/backups.sh fetch copies")
    assert (reader.directory / "copies/shard-0.backup").exists()
    assert "copies" not in reader.run("git status --porcelain")


def test_two_releases_and_a_subchart_share_a_namespace_and_nothing_else(reader):
    topics = {"orders": {"consumers": {"billing": {"leaseMs": "2m"}}}}
    reader.write_values("one.yaml", members=1, topics=topics, tls={"enabled": True}, shards={"count": 2})
    plain = reader.write_values("two.yaml", members=1, topics=topics)
    write_parent(reader, plain)

    install_two = "helm install two k8s/chart -n falconq -f two.yaml --wait"
    reader.run("helm install one k8s/chart -n falconq --create-namespace -f one.yaml --wait")
    reader.run(install_two)
    reader.run("helm install shop ./shop -n falconq")
    names = ["one-falconq", "two-falconq", "shop-falconq"]
    for name in names:
        assert "billing" in reader.falconq("consumer", "list", "orders", pod=f"{name}-0")
        reader.falconq("publish", "orders", name, pod=f"{name}-0")
    assert len({reader.secret(f"{name}-admin-token", "token") for name in names}) == len(names)

    before = secrets_of(reader)
    reader.run(block(GUIDE, "helm uninstall").replace("uninstall falconq", "uninstall two"))
    reader.run(install_two)
    assert [reader.messages("orders", f"{name}-0") for name in names] == [[name] for name in names]
    assert secrets_of(reader) == before


def test_a_parent_charts_worker_handles_a_message_with_its_own_token_after_one_install(reader):
    """The namespace has a quota, and the worker is ready only once its token works, which `--wait` waits for."""
    values = yaml.safe_load(block(GUIDE, "declared:"))["falconq"]
    limits = {"limits": {"cpu": 1}}
    values |= reader.write_values("values.yaml", members=1, resources=limits)
    values["topics"]["orders"]["schedules"] = {"often": {"everyMs": "2s", "message": "scheduled"}}
    parent = write_parent(reader, values)
    container = yaml.safe_load(block(GUIDE, "secretKeyRef")) | {
        "name": "worker",
        "image": image(),
        "command": ["python", "-uc", WORKER],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/handled"]}, "periodSeconds": 2},
        "resources": limits | {"requests": {"cpu": "20m"}},
    }
    labels = {"app": "worker", "falconq.io/client": "true"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [container], "terminationGracePeriodSeconds": 1}}
    spec = {"selector": {"matchLabels": labels}, "template": pod}
    (parent / "templates").mkdir()
    (parent / "templates/worker.yaml").write_text(
        yaml.safe_dump({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "worker"}, "spec": spec})
    )
    reader.run(f"kubectl create namespace {reader.namespace}; kubectl -n falconq create quota cpu --hard=limits.cpu=20")
    reader.run("helm install shop ./shop -n falconq --wait --timeout=10m")
    assert "handled scheduled" in reader.k("logs", "deploy/worker")
    assert "lacks the role" in reader.k("exec", "deploy/worker", "--", "sh", "-c", "falconq token list 2>&1 || true")
    assert "uploads" in reader.falconq("topic", "list", pod="shop-falconq-0")

    def roles():
        tokens = json.loads(reader.falconq("token", "list", "--json", pod="shop-falconq-0"))
        return {token["name"]: token["roles"] for token in tokens}

    before, secret = roles(), reader.secret("shop-falconq-billing-token", "token")
    added = "falconq.topics.orders.schedules.added"
    changes = f"falconq.tokens.declared.billing.roles={{consume}},{added}.everyMs=1h,{added}.message=new"
    reader.run(f"helm upgrade shop ./shop -n falconq --set '{changes}'")
    assert roles() == before | {"billing": ["consume"]}
    assert "added" in reader.falconq("schedule", "list", "orders", pod="shop-falconq-0")
    reader.run("helm rollback shop -n falconq --wait --wait-for-jobs")
    assert (roles(), reader.secret("shop-falconq-billing-token", "token")) == (before, secret)
    assert "added" not in reader.falconq("schedule", "list", "orders", pod="shop-falconq-0")


def test_with_an_admin_port_the_jobs_use_it_and_clients_cannot_manage(reader):
    reader.write_values("values.yaml", members=1, adminPort=True, topics={"orders": {}})
    assert "Published and read a test message" in reader.run(
        f"{block(GUIDE, '--set image.repository').strip()} -f values.yaml"
    )
    assert "orders" in reader.falconq("topic", "list")
    reader.connect_client(token=reader.secret("falconq-admin-token", "token"))
    script = "falconq publish orders hello && ! falconq topic delete orders --yes"
    kubectl(*reader.in_client("sh", "-ec", script))
    assert reader.messages("orders") == ["hello"]
