"""The data directory remembers that its cluster has required tokens, whichever way it has learned that."""

import errno

import pytest

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.config.settings import load_settings
from falconq_cluster.server.node.disk.token_requirement import TokenRequirement
from falconq_cluster.server.storage.files import RealFileSystem
from tests.unit.server.broker.manual_clock import ManualClock

ADMIN = {"admin_token": "the-admin-token-of-these-tests"}
ISSUER = {"jwt_issuer": "https://login.example", "jwt_keys": "https://login.example/keys", "jwt_roles": "a=b -> admin"}
WAYS = {"admin token": ADMIN, "issuer": ISSUER, "stored token": {"has_stored": True}, "peer": {"peer": "n2"}}


@pytest.fixture
def start(tmp_path):
    def start_node(*, has_stored=False, peer=None, is_repairing=False, **settings):
        requirement = TokenRequirement(
            load_settings({"data_dir": tmp_path, **settings}),
            RealFileSystem(),
            ManualClock(),
            has_stored_tokens=lambda: has_stored,
            peer_with_tokens=lambda: peer,
        )
        requirement.check_start(is_repairing=is_repairing)
        requirement.start()
        return requirement

    return start_node


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_only_the_explicit_option_turns_tokens_off(start, way):
    assert start().source() is None
    start(**way)
    with pytest.raises(ConfigurationError, match="--allow-anonymous"):
        start(insecure=True)
    assert start(allow_anonymous=True).source() is None
    assert start().source() is None


def test_a_node_with_the_option_waits_for_its_peers_and_notes_nothing(start):
    assert start(allow_anonymous=True, peer="n2").source() == "n2"
    assert start().source() is None


def test_the_option_has_no_effect_beside_an_admin_token(start):
    assert start(allow_anonymous=True, **ADMIN).is_noted


def test_a_node_that_repairs_its_store_starts_but_lets_nobody_in(start):
    start(has_stored=True)
    assert start(is_repairing=True).source() == "its data"


def test_a_full_disk_neither_stops_nor_opens_the_node(start, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(RealFileSystem, "replace_file", fail)
    assert start(has_stored=True).source() == "its data"
