"""A new setting changes no stored byte until it is used, and a member that does not know it refuses it."""

import msgspec
import pytest

from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings
from falconq_cluster.server.machine.versions import WORK_QUEUES_VERSION


class OfNextRelease(LaterTopicSettings, frozen=True):
    colour: str | None = None


def test_a_setting_that_is_not_used_changes_no_byte():
    encoded = msgspec.msgpack.encode(OfNextRelease(is_work_queue=True))
    assert encoded == msgspec.msgpack.encode(LaterTopicSettings(is_work_queue=True))


def test_an_unknown_setting_is_never_ignored():
    with pytest.raises(msgspec.ValidationError, match="colour"):
        msgspec.msgpack.decode(msgspec.msgpack.encode(OfNextRelease(colour="red")), type=LaterTopicSettings)


def test_only_a_value_other_than_the_default_needs_the_version_of_its_setting():
    before = WORK_QUEUES_VERSION - 1
    assert LATER_TOPIC_DEFAULTS.without_defaults(before).since == before
    assert LaterTopicSettings(keep_outcome_ms=1).without_defaults(before).since == WORK_QUEUES_VERSION


def test_a_number_out_of_its_range_is_named_as_in_a_request():
    [(name, text)] = LaterTopicSettings(keep_outcome_ms=-1).range_mistakes()
    assert name == "keepOutcomeMs"
    assert "must be from 0 to" in text
