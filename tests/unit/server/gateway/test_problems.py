"""Whoever is refused for now is told for how long."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.rendering.problems import problem


@pytest.mark.parametrize(
    ("details", "seconds"),
    [({}, "1"), ({"retryAfterMs": 0}, "1"), ({"retryAfterMs": 1001}, "2"), ({"retryAfterMs": 86_400_000}, "86400")],
)
def test_retry_after_is_the_time_until_there_is_room(details: dict[str, object], seconds: str) -> None:
    answer = problem(FalconQError("dedupe_full", "too many keys", details=details))
    assert answer.headers["Retry-After"] == seconds


def test_what_a_repeat_does_not_help_has_no_retry_after() -> None:
    assert "Retry-After" not in problem(FalconQError("bad_request", "no")).headers
