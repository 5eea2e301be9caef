"""The Helm guide's commands: installing, scaling, several clusters in one namespace, and the subchart."""

from __future__ import annotations

import pytest
import yaml

from tests.kube.guides import block
from tests.kube.kubectl import image

pytestmark = pytest.mark.xdist_group("installing")

GUIDE = "helm.md"


def write_values(reader, name, **values):
    """Writes values for the test's image and for a single machine, and returns them."""
    repository, _, tag = image().rpartition(":")
    values |= {"image": {"repository": repository, "tag": tag}, "placement": {"oneMachine": True}}
    (reader.directory / name).write_text(yaml.safe_dump(values))
    return values


def secrets_of(reader):
    return reader.k("get", "secrets", "--field-selector=type!=helm.sh/release.v1", "-o", "jsonpath={.items[*].data}")


def test_one_command_gives_a_first_message_and_only_the_script_changes_the_members(reader):
    write_values(reader, "values.yaml")
    install = f"{block(GUIDE, 'helm upgrade --install').strip()} -f values.yaml"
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


def test_two_releases_and_a_subchart_share_a_namespace_and_nothing_else(reader):
    topics = {"orders": {"consumers": {"billing": {"leaseMs": "2m"}}}}
    write_values(reader, "one.yaml", members=1, topics=topics, tls={"enabled": True}, shards={"count": 2})
    plain = write_values(reader, "two.yaml", members=1, topics=topics)
    (reader.directory / "falconq-cluster").symlink_to(".")
    parent = reader.directory / "shop"
    parent.mkdir()
    (parent / "Chart.yaml").write_text(f"apiVersion: v2\nname: shop\nversion: 1.0.0\n{block(GUIDE, 'dependencies:')}")
    (parent / "values.yaml").write_text(yaml.safe_dump({"falconq": plain}))

    install_two = "helm install two k8s/chart -n falconq -f two.yaml --wait"
    reader.run("helm install one k8s/chart -n falconq --create-namespace -f one.yaml --wait")
    reader.run(install_two)
    reader.run("helm dependency build shop --skip-refresh && helm install shop ./shop -n falconq")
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
