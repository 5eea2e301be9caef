"""A withdrawn token can be revoked, and a token's roles can change while all else stays."""

import shlex
import subprocess
import sys

import pytest

from falconq_cluster.client import Client, errors
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node

ADMIN, LEAKED = "a" * 32, "l" * 32


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as started:
        yield started


@pytest.fixture
def admin(node):
    with Client(node.url, token=ADMIN) as made:
        yield made


def falconq(node, line):
    command = [sys.executable, "-m", "falconq_cluster", *shlex.split(line), "--url", node.url]
    environment = node_environment({"token": ADMIN})
    return subprocess.run(command, capture_output=True, text=True, env=environment, timeout=60, check=False)


def test_a_token_that_was_withdrawn_and_then_revoked_does_not_return_with_a_rollback(node, admin):
    def declare():
        admin.create_token("leaked", ["publish"], secret=LEAKED, replace=True, token_set="release")

    declare()
    admin.withdraw_token("leaked")
    assert falconq(node, "token revoke leaked").returncode == 0
    with pytest.raises(errors.SecretRevoked):
        declare()


def test_a_token_gains_and_loses_roles_and_keeps_its_secret_expiry_and_quotas(node, admin):
    made = admin.create_token("billing", ["publish:orders"], ttl_ms="90d", quotas={"requests": 7})
    with Client(node.url, token=made.token) as billing:
        job = billing.publish("orders", 1, keep_outcome_ms="1h")
        with pytest.raises(errors.Forbidden):
            billing.job("orders", job.id)
        assert "publish:orders track:orders" in falconq(node, "token grant billing track:orders").stdout
        assert billing.job("orders", job.id).id == job.id
        assert falconq(node, "token ungrant billing publish:orders").returncode == 0
        with pytest.raises(errors.Forbidden):
            billing.publish("orders", 2)
    (listed,) = (each for each in admin.tokens() if each.name == "billing")
    assert (listed.roles, listed.expires_at, listed.quotas) == (["track:orders"], made.expires_at, {"requests": 7})


@pytest.mark.parametrize(
    ("roles", "ungranted", "reason"),
    [
        (["consume"], "consume:orders", "through its role 'consume'"),
        (["consume:orders.*", "consume:orders.eu"], "consume:orders.eu", "through its role 'consume:orders.*'"),
        (["admin", "metrics"], "metrics", "through its role 'admin'"),
        (["track"], "track", "no role left"),
    ],
)
def test_a_role_that_the_token_would_keep_or_its_last_one_cannot_be_ungranted(admin, roles, ungranted, reason):
    admin.create_token("wide", roles, replace=True)
    with pytest.raises(errors.PreconditionFailed) as refusal:
        admin.change_token_roles("wide", ungrant=[ungranted])
    assert reason in refusal.value.message
