"""No page of another site may act, under no name; programs are never in the way of this."""

from collections.abc import Mapping
from typing import Any

import pytest
from aiohttp import ClientResponse

from falconq_cluster.server.assembly import page_rules
from falconq_cluster.server.config.settings import load_settings
from falconq_cluster.server.gateway.http.origins import KNOWN_MAX, Origins, PageRules
from falconq_cluster.server.gateway.routes.openapi import each_operation
from tests.unit.server.gateway.rig import Rig, running_gateway

FIREFOX = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"
EVIL = "http://evil.example:8081"
APP = "https://app.example"
OWN = "{own}"
"""Stands for the node's host and port."""

PAGES_OF_OTHERS: list[dict[str, str]] = [
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},  # Another port of localhost.
    {"Sec-Fetch-Site": "something-new"},
    {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors", "Sec-Fetch-Dest": "image"},
    {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "iframe"},
    {"Sec-Fetch-Site": "none", "Origin": EVIL},
    {"Origin": EVIL},
    {"Origin": EVIL, "Sec-Fetch-Site": "same-origin"},
    {"Origin": "https://evil.example", "Sec-Fetch-Site": "same-site"},
    {"Origin": "http://127.0.0.1.evil.example", "Sec-Fetch-Site": "same-origin"},
    {"Origin": "null"},  # A sandboxed frame, or a page that wants no referrer.
    {"Origin": ""},
    {"Origin": "http://"},
    {"Origin": "http://127.0.0.1"},  # Another port.
    {"Origin": f"http://{OWN}.evil.example"},
    {"Origin": f"ftp://{OWN}"},
    {"Origin": "chrome-extension://abcdefgh"},
]
REBOUND: list[dict[str, str]] = [
    {"Host": "evil.example:8081"},
    {"Host": "evil.example:8081", "User-Agent": FIREFOX},
    {"Host": "evil.example:8081", "Origin": EVIL},
    {"Host": "evil.example:8081", "Sec-Fetch-Site": "same-origin"},
    {"Host": "EVIL.example.", "Origin": "http://EVIL.example."},
    {"Host": "localhost.evil.example"},
    {"Host": "127.0.0.1.evil.example"},
    {"Host": "n1.evil.example"},
    {"Host": ""},
]
LET_IN: list[dict[str, str]] = [
    {},
    {"User-Agent": "curl/8.5.0", "Accept-Language": "en", "Referer": EVIL},
    {"Sec-Fetch-Mode": "cors", "User-Agent": "node"},  # What fetch of Node.js says of itself.
    {"User-Agent": FIREFOX, "Sec-Fetch-Site": "none", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"},
    {"User-Agent": FIREFOX, "Sec-Fetch-Site": "same-origin"},
    {"User-Agent": FIREFOX, "Sec-Fetch-Site": "same-origin", "Origin": f"http://{OWN}"},
    {"User-Agent": FIREFOX, "Origin": f"https://{OWN}"},  # TLS ends before the node.
    {"User-Agent": FIREFOX, "Host": "localhost:8081", "Origin": "http://localhost:8081"},
    {"User-Agent": FIREFOX, "Host": "LOCALHOST", "Origin": "http://localhost"},
    {"User-Agent": FIREFOX, "Host": "broker.localhost:80", "Origin": "http://broker.localhost"},
    {"User-Agent": FIREFOX, "Host": "[::1]:8081", "Origin": "http://[::1]:8081"},
    {"User-Agent": FIREFOX, "Host": "10.1.2.3", "Origin": "http://10.1.2.3"},
    {"User-Agent": FIREFOX, "Sec-Fetch-Site": "same-origin", "Origin": APP},  # A proxy replaces Host.
    {"User-Agent": FIREFOX, "Sec-Fetch-Site": "same-origin", "Host": "localhost", "Origin": "http://localhost:8443"},
    {"Host": "127.1:8081"},
    {"Host": "n1:8081"},
]


@pytest.fixture(autouse=True)
def empty_document(monkeypatch: pytest.MonkeyPatch) -> None:
    """Building the OpenAPI document for each gateway would take half the time of these tests."""
    monkeypatch.setattr("falconq_cluster.server.gateway.routes.docs.document", lambda routes: {})


async def ask(
    rig: Rig, method: str, path: str, headers: Mapping[str, str], **more: Any
) -> tuple[ClientResponse, dict[str, Any]]:
    """The answer, and its code when it is a problem."""
    own = str(rig.address)
    sent = {name: value.replace(OWN, own) for name, value in headers.items()}
    async with rig.session.request(method, rig.url + path, headers=sent, allow_redirects=False, **more) as response:
        is_problem = response.content_type == "application/problem+json" and method != "HEAD"
        return response, await response.json(content_type=None) if is_problem else {}


def path_of(pattern: str) -> str:
    return "/".join("orders" if part.startswith("{") else part for part in pattern.split("/"))


@pytest.mark.parametrize("headers", PAGES_OF_OTHERS)
async def test_a_page_of_another_site_is_refused_on_every_route_but_the_probes(
    rig: Rig, headers: dict[str, str]
) -> None:
    await refused_on_every_route(rig, headers, "foreign_page")


@pytest.mark.parametrize("headers", REBOUND)
async def test_a_rebound_name_is_refused_on_every_route_but_the_probes(rig: Rig, headers: dict[str, str]) -> None:
    await refused_on_every_route(rig, headers, "unknown_host")


async def refused_on_every_route(rig: Rig, headers: dict[str, str], code: str) -> None:
    for route, method, operation in each_operation(rig.gateway.router.routes):
        response, problem = await ask(rig, method, path_of(route.pattern), headers)
        if operation.is_open:
            assert response.status == 200, (method, route.pattern)
            continue
        is_script = operation.id == "getDashboardFile" and "Origin" in headers
        if is_script and code == "foreign_page" and response.status != 403:
            assert "Access-Control-Allow-Origin" not in response.headers
            continue
        assert response.status == 403, (method, route.pattern, problem)
        assert method == "HEAD" or problem["code"] == code, (method, route.pattern, problem)
        assert "Access-Control-Allow-Origin" not in response.headers
    assert (rig.service.requests, rig.service.confirmed_count) == ([], 0)


async def test_the_routes_that_answer_everybody_are_the_probes_of_health(rig: Rig) -> None:
    is_open = {route.pattern for route, _, operation in each_operation(rig.gateway.router.routes) if operation.is_open}
    assert is_open == {"/livez", "/readyz", "/v1/health/quorum-critical"}


@pytest.mark.parametrize("headers", LET_IN)
async def test_programs_own_pages_and_typed_addresses_are_let_in_on_every_route(
    rig: Rig, headers: dict[str, str]
) -> None:
    for route, method, _ in each_operation(rig.gateway.router.routes):
        response, problem = await ask(rig, method, path_of(route.pattern), headers)
        assert response.status != 403, (method, route.pattern, problem)


async def test_the_gets_that_change_something_are_known(rig: Rig) -> None:
    changing = {
        route.pattern
        for route, method, operation in each_operation(rig.gateway.router.routes)
        if method in ("GET", "HEAD") and operation.changes
    }
    assert changing == {"/topic/{topic}/consume", "/v1/topics/{topic}/consumers/{consumer}/events"}


@pytest.mark.parametrize("path", ["/topic/orders/consume?consumerID=c", "/v1/topics/orders/consumers/c/events"])
@pytest.mark.parametrize("referrer", ["", f"{EVIL}/page", "http://10.0.0.7:8081", "about:client"])
async def test_a_browser_that_does_not_say_whose_page_it_shows_takes_no_messages(
    rig: Rig, path: str, referrer: str
) -> None:
    """Over plain HTTP to an address beyond the machine, an image of any page sends no more than this."""
    headers = {"Host": "10.0.0.7:8080", "User-Agent": FIREFOX, "Referer": referrer}
    _, problem = await ask(rig, "GET", path, headers)
    assert problem["code"] == "foreign_page"
    assert rig.service.requests == []
    response, _ = await ask(rig, "GET", path, headers | {"Referer": "http://10.0.0.7:8080/v1/docs"})
    assert response.status == 200


async def test_a_browser_that_says_nothing_may_look_and_may_post(rig: Rig) -> None:
    headers = {"Host": "10.0.0.7:8080", "User-Agent": FIREFOX}
    for method, path in (
        ("GET", "/v1/docs"),
        ("GET", "/topic/orders/peek"),
        ("POST", "/topic/orders/consume?consumerID=c"),  # A browser would say its origin.
    ):
        response, problem = await ask(rig, method, path, headers)
        assert response.status == 200, problem


async def test_a_link_leads_to_the_reference_and_to_nothing_else(rig: Rig) -> None:
    link = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}
    for route, method, operation in each_operation(rig.gateway.router.routes):
        if method == "GET" and not operation.is_open:
            response, _ = await ask(rig, method, path_of(route.pattern), link)
            assert (response.status == 200) == (route.pattern in ("/", "/dashboard", "/v1/docs")), route.pattern


async def test_a_refusal_says_what_came_and_which_setting_lets_it_in(rig: Rig) -> None:
    for headers, words in (
        ({"Origin": EVIL}, (EVIL, "cors_origins", "a program")),
        ({"Sec-Fetch-Site": "cross-site"}, ("cross-site", "cors_origins", "a program")),
        ({"Host": "evil.example"}, ("'evil.example'", "http_hosts", "localhost")),
        ({"User-Agent": FIREFOX}, ("User-Agent", "POST", "a program")),
    ):
        _, problem = await ask(rig, "GET", "/topic/orders/consume?consumerID=c", headers)
        assert not [word for word in words if word not in problem["detail"]], problem["detail"]


EXPOSED = {"http_address": "0.0.0.0:8080", "insecure": True, "peers": "n1=n1.raft:7000,n2=n2.raft:7000"}


@pytest.fixture(autouse=True)
def secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FALCONQ_CLUSTER_SECRET", "of-these-tests-and-nothing-else")


def rules(**settings: object) -> PageRules:
    return page_rules(load_settings(settings))


SERVICE = {"Host": "falconq.falconq.svc:8080", "User-Agent": "curl/8.5.0"}


async def test_an_exposed_node_is_reached_under_its_names_and_with_tokens_under_any() -> None:
    async with running_gateway(pages=rules(**EXPOSED)) as rig:
        for headers in (*REBOUND, SERVICE):
            await refused_on_every_route(rig, headers, "unknown_host")
        for host in ("n2", "n1.raft:8080", "N2.raft", "a-container:8080"):
            headers = {"Host": host, "Origin": f"http://{host.lower()}", "User-Agent": FIREFOX}
            rig.service.add_topic("orders")
            response, problem = await ask(rig, "DELETE", "/v1/topics/orders", headers)
            assert response.status == 200, problem
        rig.tokens.give("app-1", "publish")
        for route, method, _ in each_operation(rig.gateway.router.routes):
            response, problem = await ask(rig, method, path_of(route.pattern), SERVICE)
            assert response.status != 403, (method, route.pattern, problem)


async def test_names_that_are_set_are_known_to_pages_and_are_then_all_there_are() -> None:
    names = "falconq.example, *.falconq.svc"
    for address in (EXPOSED, {"http_address": "127.0.0.1:8080"}):
        async with running_gateway(pages=rules(**address, http_hosts=names)) as rig:
            for host in ("falconq.example", "FalconQ.example:80", "falconq.falconq.svc", "a.b.falconq.svc:1"):
                _, problem = await ask(rig, "GET", "/topics", {"Host": host, "Origin": f"http://{host}"})
                assert not problem
            rig.tokens.give("app-1", "publish")  # A list that is set holds with tokens too.
            for host in ("falconq.svc", "other.example", "notfalconq.example", "evilfalconq.svc"):
                _, problem = await ask(rig, "GET", "/topics", {"Host": host, "User-Agent": "curl/8.5.0"})
                assert problem["code"] == "unknown_host"


async def test_any_name_can_be_known() -> None:
    async with running_gateway(pages=rules(http_hosts="*")) as rig:
        for headers in ({"Host": "any.example"}, {"Host": "any.example", "Origin": "http://any.example"}):
            response, _ = await ask(rig, "GET", "/topics", headers)
            assert response.status == 200
        _, problem = await ask(rig, "GET", "/topics", {"Host": "any.example", "Origin": EVIL})
        assert problem["code"] == "foreign_page"


async def test_a_page_that_is_let_in_may_do_everything_and_read_it() -> None:
    async with running_gateway(pages=rules(cors_origins=f"{APP}, http://localhost:3000")) as rig:
        for route, method, _ in each_operation(rig.gateway.router.routes):
            headers = {"Origin": APP, "Sec-Fetch-Site": "cross-site", "User-Agent": FIREFOX}
            response, problem = await ask(rig, method, path_of(route.pattern), headers)
            assert response.status != 403, (method, route.pattern, problem)
            assert response.headers["Access-Control-Allow-Origin"] == APP
            assert "Origin" in response.headers.getall("Vary")
            readable = response.headers["Access-Control-Expose-Headers"].split(", ")
            unreadable = {name for name in response.headers if name.startswith("FalconQ-")} - {*readable}
            assert not unreadable
        response, problem = await ask(rig, "GET", "/nowhere", {"Origin": APP})
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (404, APP)


async def test_a_preflight_allows_what_the_route_answers() -> None:
    async with running_gateway(pages=rules(cors_origins=APP)) as rig:
        for route in rig.gateway.router.routes:
            asked = {
                "Origin": APP,
                "Access-Control-Request-Method": "POST",
                "Access-Control-Request-Headers": "content-type,falconq-min-index, ce-id",
            }
            response, _ = await ask(rig, "OPTIONS", path_of(route.pattern), asked)
            assert response.status == 204, route.pattern
            assert response.headers["Access-Control-Allow-Origin"] == APP
            assert response.headers["Access-Control-Allow-Methods"] == ", ".join(route.methods)
            assert response.headers["Access-Control-Allow-Headers"] == asked["Access-Control-Request-Headers"]
            assert "Origin" in response.headers.getall("Vary")
        response, _ = await ask(rig, "OPTIONS", "/topics", {"Origin": APP, "Access-Control-Request-Headers": "a: b"})
        assert "Access-Control-Allow-Headers" not in response.headers


async def test_a_preflight_of_a_page_that_is_not_let_in_is_refused(rig: Rig) -> None:
    for route in rig.gateway.router.routes:
        asked = {"Origin": EVIL, "Access-Control-Request-Method": "POST"}
        response, problem = await ask(rig, "OPTIONS", path_of(route.pattern), asked)
        assert (response.status, problem["code"]) == (403, "foreign_page")
        response, problem = await ask(rig, "OPTIONS", path_of(route.pattern), {})
        assert (response.status, problem["code"]) == (405, "method_not_allowed")


async def test_an_answer_says_that_it_depends_on_the_origin_where_it_does() -> None:
    async with running_gateway(pages=rules(cors_origins=APP)) as rig:
        for headers in ({}, {"Origin": EVIL}):
            response, _ = await ask(rig, "GET", "/topics", headers)
            assert "Origin" in response.headers.getall("Vary")
            assert "Access-Control-Allow-Origin" not in response.headers
    async with running_gateway(pages=rules(cors_origins="*")) as rig:
        response, _ = await ask(rig, "GET", "/topics", {"Origin": EVIL, "Sec-Fetch-Site": "cross-site"})
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, "*")
        assert "Vary" not in response.headers
        response, _ = await ask(rig, "GET", "/topics", {"Origin": "null"})
        assert response.status == 200
        _, problem = await ask(rig, "GET", "/topic/orders/consume?consumerID=c", {"Sec-Fetch-Site": "cross-site"})
        assert problem["code"] == "foreign_page"  # An image, a form or a link: it could not read what it took.


@pytest.mark.slow
async def test_a_page_that_is_not_on_the_list_is_refused_beside_one_that_is() -> None:
    async with running_gateway(pages=rules(cors_origins=APP)) as rig:
        for headers in PAGES_OF_OTHERS:
            await refused_on_every_route(rig, headers, "foreign_page")


async def test_hosts_that_clients_make_up_take_no_memory() -> None:
    origins = Origins(rules(**EXPOSED), lambda: False)
    for number in range(3 * KNOWN_MAX):
        origins._knows(f"{number}.example")
    assert len(origins._known) <= KNOWN_MAX


async def test_a_page_behind_a_proxy_that_drops_the_port_gets_its_scripts_and_is_told_what_to_change(rig: Rig) -> None:
    """Over plain HTTP to another machine, nothing tells this page from one on another port of that machine."""
    headers = {"User-Agent": FIREFOX, "Host": "10.1.2.3", "Origin": "http://10.1.2.3:8443"}
    response, _ = await ask(rig, "GET", "/dashboard/main.js", headers)
    assert response.status == 200
    _, problem = await ask(rig, "POST", "/v1/topics/orders/purge", headers)
    assert "proxy_set_header Host $http_host" in problem["detail"]
