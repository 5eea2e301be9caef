"""What the log says of administrative requests and of refused access."""

from typing import Any

import pytest
from structlog.testing import capture_logs

from falconq_cluster.common.errors import FalconQError
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.observed_broker import LEASE
from tests.unit.server.gateway.rig import Rig
from tests.unit.server.gateway.token_requests import ADMIN, SECRET, Ask, asked, status

OF_EVERY_LINE = ("event", "log_level", "request", "caller", "address", "status")
FORWARD = {"ack": [LEASE], "topic": "bills", "messages": [{"message": 1}]}


async def audited(rig: Rig, ask: Ask) -> tuple[int, dict[str, Any]]:
    """The status in the line of an administrator's request, and the fields that name its object."""
    with capture_logs() as logs:
        await status(rig, ask, ADMIN)
    [line] = [line for line in logs if line["event"] == "administrative_request"]
    return line["status"], {name: value for name, value in line.items() if value != "" and name not in OF_EVERY_LINE}


@pytest.mark.parametrize(
    ("ask", "named"),
    [
        (
            ("POST", "/v1/tokens", {"name": "new", "roles": ["publish:a", "metrics"]}),
            {"token_name": "new", "roles": ["publish:a", "metrics"]},
        ),
        (("DELETE", "/v1/tokens/app", None), {"token_name": "app"}),
        (("DELETE", "/v1/tokens/app?mode=withdraw", None), {"token_name": "app", "mode": "withdraw"}),
        (
            ("POST", "/v1/cluster/members", {"id": "n4", "address": "10.0.0.4:7000", "replaces": "n3"}),
            {"member": "n4", "member_address": "10.0.0.4:7000", "replaces": "n3"},
        ),
        (("DELETE", "/v1/cluster/members/n3", None), {"member": "n3"}),
        (("POST", "/v1/cluster/leader", {"to": "n2"}), {"member": "n2"}),
        (("POST", "/v1/topics/orders/consumers/billing/pause", None), {"topic": "orders", "consumer": "billing"}),
    ],
)
async def test_an_administrative_request_is_logged_with_its_object(guarded: Rig, ask: Ask, named: object) -> None:
    guarded.tokens.give("app-1", "publish")
    assert (await audited(guarded, ask))[1] == named
    assert await audited(guarded, ("GET", "/v1/tokens", None)) == (200, {})


async def test_a_request_with_an_unknown_outcome_is_logged_with_its_object(
    guarded: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: object, **__: object) -> None:
        raise FalconQError("unknown_outcome", "the outcome is unknown")

    guarded.tokens.give("app-1", "publish")
    monkeypatch.setattr(guarded.tokens, "create_token", time_out)
    monkeypatch.setattr(guarded.tokens, "revoke_token", time_out)
    create = ("POST", "/v1/tokens", {"name": "new", "roles": ["admin"]})
    assert await audited(guarded, create) == (504, {"token_name": "new", "roles": ["admin"]})
    assert await audited(guarded, ("DELETE", "/v1/tokens/app", None)) == (504, {"token_name": "app"})


async def test_a_secret_that_is_sent_in_place_of_a_name_is_not_logged(guarded: Rig) -> None:
    assert await audited(guarded, ("DELETE", f"/v1/tokens/{SECRET}", None)) == (404, {})


async def test_a_forward_needs_the_role_publish_for_its_target(guarded: Rig) -> None:
    path = "/v1/topics/orders/consumers/c/forward"
    headers = guarded.tokens.give("app-1", "consume", "publish:orders", "publish:invoices")
    code, body = await asked(guarded, "POST", path, headers, FORWARD)
    assert (code, body["code"], body["details"]) == (403, "forbidden", {"role": "publish", "topic": "bills"})
    assert not guarded.service.batches
    guarded.service.store()
    await status(guarded, ("POST", path.replace("forward", "pull"), None), headers)
    assert await status(guarded, ("POST", path, FORWARD | {"topic": "invoices"}), headers) == 200


@pytest.mark.parametrize(
    ("ask", "operation", "topic"),
    [
        (("POST", "/v1/topics/orders/consumers/c/forward", FORWARD), "forward", "bills"),
        (("POST", "/v1/pull", {"topics": ["orders", "bills"], "consumer": "c"}), "pullTopics", "bills"),
        (("PUT", "/v1/topics/orders", {"deadLetterTopic": "bills"}), "putTopic", "bills"),
        (("PUT", "/v1/topics/orders", {"quotas": {"storedBytes": 9}}), "putTopic", "orders"),
    ],
)
async def test_a_refusal_for_what_the_body_names_is_logged_once(
    guarded: Rig, ask: Ask, operation: str, topic: str
) -> None:
    headers = guarded.tokens.give("app-1", "consume:orders", "manage:orders")
    with capture_logs() as logs:
        assert await status(guarded, ask, headers) == 403
    [line] = [line for line in logs if line["event"] == "access_refused"]
    assert (line["request"], line["topic"], line["caller"], line["code"]) == (operation, topic, "app", "forbidden")


@pytest.mark.parametrize(("lines_max", "logged", "counts"), [(3, 3, [17]), (20, 20, []), (0, 20, [])])
async def test_refusals_beyond_the_limit_are_counted_at_the_end_of_their_second(
    guarded: Rig, lines_max: int, logged: int, counts: list[int]
) -> None:
    clock = ManualClock()
    guarded.gateway.access.refusals.limit(lines_max, clock)
    for _ in range(2):
        with capture_logs() as logs:
            for _ in range(20):
                assert await status(guarded, ("GET", "/v1/topics", None), {}) == 401
            clock.now_ms += 1000
            clock.run_due()
        assert [line["event"] for line in logs].count("access_refused") == logged
        assert [line["count"] for line in logs if line["event"] == "access_refusals_unlogged"] == counts
