"""A revoked secret becomes valid again only if somebody says so."""

import pytest
from msgspec.structs import asdict, replace

from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateToken,
    DeclareToken,
    RevokeToken,
    SetToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.directory import CopiedToken, CopyDirectory, CopyState
from falconq_cluster.server.machine.operations.access import CHANGE_MS_MAX
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS
from tests.unit.server.machine.helpers import node_of_version, problems_of
from tests.unit.server.machine.retention import refused

DAY_MS = 86_400_000
LEAKED, FRESH = b"a" * 32, b"b" * 32
CREATE, REVOKE = CreateToken(0, "billing", LEAKED, ("consume",), 0), RevokeToken(0, "billing")


def set_token(digest=LEAKED, roles=("consume",), *, may_replace=True, may_reinstate=False):
    options = {"may_replace": may_replace, "may_reinstate": may_reinstate}
    return SetToken(0, "billing", digest, roles, 0, quotas=NO_QUOTAS, **options)


@pytest.fixture
def node():
    made = node_of_version()
    made.command(CREATE)
    return made


@pytest.mark.parametrize(
    "again", [CREATE, replace(CREATE, name="other", roles=("admin",)), set_token(roles=("admin",))]
)
def test_a_declaration_does_not_bring_a_revoked_secret_back(node, again):
    assert refused(node.command(REVOKE, again).results[1]) == "secret_revoked"
    node.reload()
    assert refused(node.result(again)) == "secret_revoked"
    assert node.machine.state.tokens == {}
    assert problems_of(node) == []


@pytest.mark.parametrize(("waited_ms", "is_refused"), [(5000, True), (DAY_MS, False)])
def test_the_same_lifetime_is_no_change_unless_the_token_had_expired(waited_ms, is_refused):
    node = node_of_version()
    node.command(replace(CREATE, expires_ms=node.now_ms + DAY_MS))
    node.now_ms += waited_ms
    node.command(REVOKE, replace(CREATE, expires_ms=node.now_ms + DAY_MS - 30))
    assert ("billing" not in node.machine.state.tokens) == is_refused


def test_a_revoked_secret_can_be_reinstated(node):
    node.command(REVOKE)
    assert node.command(set_token(may_reinstate=True), CREATE, set_token(roles=("admin",))).results == [Done()] * 3


def test_a_replacement_keeps_the_secret_or_revokes_it(node):
    created_ms = node.machine.state.tokens["billing"].created_ms
    node.now_ms += 1
    assert node.result(set_token(roles=("publish",))) == Done()
    token = node.machine.state.tokens["billing"]
    assert (token.roles, token.created_ms) == (("publish",), created_ms)
    assert refused(node.result(set_token(FRESH, may_replace=False))) == "already_exists"
    assert node.result(set_token(FRESH)) == Done()
    assert refused(node.result(set_token(LEAKED))) == "secret_revoked"
    assert node.machine.state.tokens["billing"].digest == FRESH


@pytest.mark.parametrize("change", [{"roles": ("publish",)}, {"expires_ms": 1 << 50}])
def test_a_script_that_revokes_a_token_in_order_to_change_it_keeps_working(node, change):
    assert node.command(REVOKE, replace(CREATE, **change)).results == [Done(), Done()]
    node.command(REVOKE)
    node.now_ms += CHANGE_MS_MAX + 1
    assert refused(node.result(CREATE)) == "secret_revoked"


@pytest.mark.parametrize("copied", [None, CopiedToken(FRESH, ("consume",), 0, 0, NO_QUOTAS)])
def test_restored_data_learns_of_a_revocation_from_another_shard(node, copied):
    node.command(CopyDirectory(0, CopyState(1), (), {"billing": copied}))
    assert refused(node.result(set_token())) == "secret_revoked"
    node.command(CopyDirectory(0, CopyState(2), (), {"billing": CopiedToken(LEAKED, ("consume",), 0, 0, NO_QUOTAS)}))
    assert node.result(set_token(roles=("publish",))) == Done()
    assert problems_of(node) == []


def test_a_declaration_brings_a_withdrawn_token_back_but_no_revoked_one(node):
    declaration = DeclareToken(**asdict(set_token()), token_set="release")
    node.command(declaration, set_token(roles=("admin",)))
    node.reload()
    assert node.machine.state.tokens["billing"].token_set == "release"
    node.command(WithdrawToken(0, "billing"))
    assert node.machine.state.tokens == {}
    assert node.result(declaration) == Done()
    assert refused(node.command(REVOKE, declaration).results[1]) == "secret_revoked"
    assert problems_of(node) == []


def test_a_withdrawn_token_can_be_revoked_and_then_stays_refused(node):
    node.command(WithdrawToken(0, "billing"))
    node.reload()
    assert (node.result(REVOKE), refused(node.result(REVOKE))) == (Done(), "token_not_found")
    assert refused(node.result(set_token())) == "secret_revoked"
    assert problems_of(node) == []


def test_a_withdrawn_secret_is_revoked_when_its_name_gets_another_one(node):
    node.command(WithdrawToken(0, "billing"), set_token(FRESH), REVOKE)
    assert refused(node.result(set_token())) == "secret_revoked"


def test_revoking_a_withdrawn_token_names_the_token_that_has_its_secret_now(node):
    node.command(WithdrawToken(0, "billing"), replace(CREATE, name="invoices"))
    refusal = node.result(REVOKE)
    assert (refusal.code, "'invoices'" in refusal.detail) == ("precondition_failed", True)


def test_a_change_of_roles_keeps_all_else_and_at_least_one_role(node):
    before = node.machine.state.tokens["billing"]
    assert node.result(ChangeRoles(0, "billing", ("track", "publish"), ("consume",))) == Done()
    node.reload()
    assert node.machine.state.tokens["billing"] == replace(before, roles=("track", "publish"))
    assert refused(node.result(ChangeRoles(0, "billing", (), ("track", "publish")))) == "precondition_failed"
