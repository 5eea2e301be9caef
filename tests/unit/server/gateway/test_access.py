"""Who may do what: tokens, their roles and topics, on both ways that requests take."""

import re
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.routes.openapi import each_operation
from tests.unit.server.gateway.rig import Rig, exchange
from tests.unit.server.gateway.token_requests import ADMIN, SECRET, Ask, asked, status

MESSAGE = {"message": 1}
PUBLISH = "/v1/topics/orders/messages"


async def test_without_a_valid_token_nothing_but_probes_and_the_contract_is_answered(guarded: Rig) -> None:
    for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": f"Basic {SECRET}"}, {"Authorization": ""}):
        code, body = await asked(guarded, "POST", PUBLISH, headers, MESSAGE)
        assert (code, body["code"]) == (401, "unauthenticated")
        for path in ("/livez", "/readyz", "/dashboard", "/v1/docs", "/v1/openapi.json"):
            assert (await asked(guarded, "GET", path, headers))[0] == 200
    assert not guarded.service.requests
    assert await status(guarded, ("POST", PUBLISH, MESSAGE), ADMIN) == 201
    assert await status(guarded, ("POST", PUBLISH, MESSAGE), {"authorization": f"bearer  {SECRET} "}) == 201


LET_IN = {
    "cancelFlow": ("manage",),
    "getTopic": ("metrics",),
    "listKeyLimits": ("limit", "manage"),
    "limitKey": ("manage",),
    **dict.fromkeys(
        ("getMessage", "getUniqueJob", "getJobSteps", "getFlowProgress", "answerFlow", "listFlows"), ("track",)
    ),
}
"""These roles are enough too, at least for some jobs."""


async def test_every_route_says_who_may_use_it_and_refuses_others(guarded: Rig) -> None:
    """Each operation is asked with a token of every role but the needed one."""
    headers = {
        role: guarded.tokens.give(f"{role}-token", role)
        for role in ("publish", "consume", "track", "limit", "manage", "metrics")
    }
    for route, method, operation in each_operation(guarded.gateway.router.routes):
        if method == "HEAD":
            continue  # As GET.
        path = route.pattern.replace("{id}", "9.0").replace("{", "").replace("}", "")
        path += "?key=k" * path.endswith("/unique")
        refused = {role for role, own in headers.items() if (await asked_raw(guarded, method, path, own)) in (401, 403)}
        match operation.role:
            case Role.EVERYBODY | Role.ANY:
                wanted = {"metrics"} if operation.role == Role.ANY and "{topic}" in route.pattern else set()
            case role:
                # A schedule also needs `publish`, and a publish that waits also needs `track` or `consume`.
                needs_two = operation.id in ("putSchedule", "resumeSchedule", "runSchedule", "createMessageAndWait")
                wanted = set(headers) if needs_two else headers.keys() - {str(role)}
        assert refused == wanted - set(LET_IN.get(operation.id, ())), f"{method} {route.pattern}"


async def test_the_routes_that_need_no_token_are_those_that_the_security_guide_names(guarded: Rig) -> None:
    open_to_all = {
        route.pattern
        for route, _, operation in each_operation(guarded.gateway.router.routes)
        if operation.role == Role.EVERYBODY
    }
    text = (Path(__file__).parents[4] / "docs/operate/security.md").read_text()
    sentence = text[text.index("on every route but") :].partition("The line")[0]
    assert open_to_all == set(re.findall(r"`([^`]+)`", sentence))


async def asked_raw(rig: Rig, method: str, path: str, headers: dict[str, str]) -> int:
    async with rig.session.request(method, rig.url + path, headers=headers, allow_redirects=False) as response:
        return response.status


@pytest.mark.parametrize(
    ("role", "topic", "may"),
    [
        ("publish", "orders", True),
        ("publish:orders", "orders", True),
        ("publish:orders", "orders.eu", False),
        ("publish:orders.*", "orders.eu", True),
        ("publish:orders.*", "orders", False),
        ("publish:*", "orders", True),
        ("consume", "orders", False),
        ("manage", "orders", False),
        ("admin", "orders", True),
    ],
)
async def test_a_role_may_be_limited_to_topics(guarded: Rig, role: str, topic: str, *, may: bool) -> None:
    headers = guarded.tokens.give("app-1", role)
    code, body = await asked(guarded, "POST", f"/v1/topics/{topic}/messages", headers, MESSAGE)
    assert code == (201 if may else 403)
    if not may:
        assert (body["code"], body["details"]) == ("forbidden", {"role": "publish", "topic": topic})
        assert "the token 'app' lacks the role 'publish'" in body["detail"]


async def test_a_list_shows_no_topics_that_a_token_may_not_use(guarded: Rig) -> None:
    headers = guarded.tokens.give("app-1", "consume:ord*", "publish:b")
    assert (await asked(guarded, "GET", "/topics", ADMIN))[1]["topics"] == ["a", "b", "orders"]
    assert (await asked(guarded, "GET", "/topics", headers))[1]["topics"] == ["b", "orders"]
    shown = (await asked(guarded, "GET", "/v1/topics", headers))[1]["topics"]
    assert [topic["topic"] for topic in shown] == ["b", "orders"]


async def test_a_token_ends_when_it_expires_or_is_revoked(guarded: Rig) -> None:
    headers = guarded.tokens.give("app-1", "publish", ttl_ms=1000)
    ask: Ask = ("POST", PUBLISH, MESSAGE)
    guarded.tokens.time_ms += 999
    assert await status(guarded, ask, headers) == 201
    guarded.tokens.time_ms += 1
    assert await status(guarded, ask, headers) == 401
    headers = guarded.tokens.give("other-1", "publish")
    assert await status(guarded, ask, headers) == 201
    assert await status(guarded, ("DELETE", "/v1/tokens/other", None), ADMIN) == 200
    assert await status(guarded, ask, headers) == 401


async def test_a_token_that_another_node_created_a_moment_ago_is_known(guarded: Rig) -> None:
    guarded.tokens.late = [guarded.tokens.token("app-1", "publish")]
    assert await status(guarded, ("POST", PUBLISH, MESSAGE), {"Authorization": "Bearer app-1"}) == 201
    assert guarded.tokens.fresh_count == 1
    assert await status(guarded, ("POST", PUBLISH, MESSAGE), {}) == 401
    assert guarded.tokens.fresh_count == 1


async def test_a_node_that_may_be_behind_sends_a_token_that_it_does_not_know_to_other_nodes(guarded: Rig) -> None:
    guarded.tokens.is_cut_off = True
    code, body = await asked(guarded, "POST", PUBLISH, {"Authorization": "Bearer app-1"}, MESSAGE)
    assert (code, body["code"]) == (503, "not_ready")
    assert await status(guarded, ("POST", PUBLISH, MESSAGE), {}) == 401
    assert not guarded.service.requests


@pytest.mark.parametrize("wait", ["wait_index", "confirm_read"])
async def test_a_read_is_refused_if_the_node_learns_of_the_revocation_while_it_catches_up(
    guarded: Rig, wait: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = guarded.tokens.give("app-1", "consume") | {"FalconQ-Min-Index": "1"}
    monkeypatch.setattr(guarded.service, wait, lambda *_: guarded.tokens.revoke_token("app", deadline_ms=0))
    consistency = "local" if wait == "wait_index" else "linearizable"
    assert await status(guarded, ("GET", f"/topic/orders/peek?consistency={consistency}", None), headers) == 401


async def test_tokens_are_created_listed_and_revoked(guarded: Rig) -> None:
    body = {"name": "app", "roles": ["publish:orders.*", "metrics"], "ttlMs": 60_000}
    code, created = await asked(guarded, "POST", "/v1/tokens", ADMIN, body)
    assert (code, created["name"], created["roles"]) == (201, "app", body["roles"])
    secret = created.pop("token")
    assert secret.startswith("fq_")
    assert len(secret) > 40
    code, listed = await asked(guarded, "GET", "/v1/tokens", ADMIN)
    assert (code, listed) == (200, {"tokens": [created]})
    assert await status(guarded, ("GET", "/metrics", None), {"Authorization": f"Bearer {secret}"}) == 200
    assert (await asked(guarded, "POST", "/v1/tokens", ADMIN, body))[1]["code"] == "already_exists"
    assert (await asked(guarded, "DELETE", "/v1/tokens/nobody", ADMIN))[1]["code"] == "token_not_found"


@pytest.mark.parametrize(
    ("roles", "said"),
    [
        ([], "has 0 entries"),
        (["write"], "'write' is no role; there are publish, consume, track, limit, manage, metrics, admin"),
        (["any"], "'any' is no role"),
        (["everybody"], "'everybody' is no role"),
        (["admin:orders"], "is not limited to topics"),
        (["publish:"], "does not name topics"),
        (["publish:a*b"], "does not name topics"),
        (["publish:a/b"], "does not name topics"),
        (["publish\n"], "is no role"),
    ],
)
async def test_a_role_that_means_nothing_is_refused(guarded: Rig, roles: list[str], said: str) -> None:
    code, body = await asked(guarded, "POST", "/v1/tokens", ADMIN, {"name": "app", "roles": roles})
    assert (code, body["code"]) == (400, "bad_request")
    assert said in body["detail"]


async def test_while_access_control_is_off_anybody_may_do_all_but_create_tokens(rig: Rig) -> None:
    assert await status(rig, ("POST", PUBLISH, MESSAGE), {}) == 201
    assert await status(rig, ("POST", PUBLISH, MESSAGE), {"Authorization": "Bearer of-another-service"}) == 201
    code, body = await asked(rig, "POST", "/v1/tokens", {}, {"name": "app", "roles": ["publish"]})
    assert (code, body["code"]) == (412, "precondition_failed")
    # A token that the cluster has turns it on, on nodes without an admin token too.
    rig.tokens.give("app-1", "publish")
    assert await status(rig, ("POST", PUBLISH, MESSAGE), {}) == 401


async def test_refusals_and_administrative_requests_are_logged_without_secrets(guarded: Rig) -> None:
    headers = guarded.tokens.give("app-secret", "publish:orders")
    with capture_logs() as logs:
        await status(guarded, ("DELETE", "/v1/topics/orders", None), ADMIN)
        await status(guarded, ("DELETE", "/v1/topics/orders", None), headers)
        await status(guarded, ("POST", PUBLISH, MESSAGE), headers)
        await status(guarded, ("GET", "/v1/cluster/backup", None), {"Authorization": "Bearer guess-1"})
        code, created = await asked(guarded, "POST", "/v1/tokens", ADMIN, {"name": "n", "roles": ["admin"]})
    assert code == 201
    done = [line for line in logs if line["event"] == "administrative_request"]
    assert [(line["request"], line["caller"], line["status"]) for line in done] == [
        ("deleteTopic", "admin_token", 200),
        ("createToken", "admin_token", 201),
    ]
    assert (done[0]["topic"], done[0]["address"]) == ("orders", "127.0.0.1")
    refused = [line for line in logs if line["event"] == "access_refused"]
    assert (refused[0]["request"], refused[0]["caller"], refused[0]["code"]) == ("deleteTopic", "app", "forbidden")
    text = repr(logs)
    assert not [secret for secret in (SECRET, "app-secret", "guess-1", created["token"]) if secret in text]


async def test_a_token_of_any_bytes_is_refused_like_others(guarded: Rig) -> None:
    for token in (b"\xff\xfe", b"eyJ\xff.a.b", "ä".encode()):
        answer = await exchange(
            guarded.address,
            b"GET /v1/topics HTTP/1.1\r\nHost: h\r\nConnection: close\r\nAuthorization: Bearer " + token + b"\r\n\r\n",
        )
        assert answer.startswith(b"HTTP/1.1 401 "), answer


async def test_a_page_may_ask_with_a_token_of_its_own_only(guarded: Rig) -> None:
    """A browser adds no bearer token by itself, so a foreign page has none."""
    answer = await exchange(
        guarded.address,
        b"POST /v1/topics/orders/messages HTTP/1.1\r\nHost: h\r\nConnection: close\r\nOrigin: http://other.example\r\n"
        b"Content-Type: application/json\r\nContent-Length: 13\r\n\r\n" + b'{"message":1}',
    )
    assert answer.startswith(b"HTTP/1.1 403 ")


def test_a_caller_remembers_no_names_that_clients_choose() -> None:
    caller = Caller("app", ["publish:t*"])
    for number in range(25_000):
        assert caller.may(Role.PUBLISH, f"t{number}")
        assert not caller.may(Role.PUBLISH, f"s{number}")
    assert len(caller._allowed) == 1


@pytest.mark.parametrize(
    "ask",
    [
        ("POST", "/v1/tokens", {"name": "heir", "roles": ["admin"]}),
        ("DELETE", "/v1/tokens/other", None),
        ("POST", "/v1/cluster/members", {"id": "n4", "address": "there:7000"}),
        ("DELETE", "/v1/cluster/members/n2", None),
    ],
)
async def test_a_token_that_turns_out_to_be_revoked_changes_neither_tokens_nor_members(
    guarded: Rig, ask: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = guarded.tokens.give("stolen-1", "admin")
    guarded.tokens.give("other-1", "publish")

    async def catch_up(_deadline_ms: int) -> None:
        await guarded.tokens.revoke_token("stolen", deadline_ms=0)

    monkeypatch.setattr(guarded.service, "confirm_read", catch_up)
    assert await status(guarded, ask, headers) == 401
    assert list(guarded.tokens.tokens()) == ["other"]


async def test_a_secret_that_is_revoked_in_place_of_its_name_is_not_repeated(guarded: Rig) -> None:
    code, body = await asked(guarded, "DELETE", "/v1/tokens/fq_s3cret", ADMIN)
    assert (code, "s3cret" in body["detail"]) == (404, False)
