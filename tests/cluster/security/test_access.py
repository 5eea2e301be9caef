"""Tokens and TLS on real nodes: what one node decides holds on all, over kills of the leader."""

import asyncio
import json
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.client import Client, ProblemError
from tests.certificates import Authority
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import SECRET as CLUSTER_SECRET
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import until, wait_for
from tests.issuer import ISSUER, Issuer

SECRET = "the-admin-token-of-these-tests"


@pytest.fixture
def authority() -> Authority:
    return Authority()


def secured(make_cluster: Callable[..., Cluster], authority: Authority, directory: Path) -> Cluster:
    """Three nodes with access control, and TLS for clients and among each other."""
    cluster = make_cluster(admin_token=SECRET)
    http = authority.write(directory / "http", "127.0.0.1", "localhost")
    for node in cluster.nodes.values():
        own = authority.write(directory / node.name, node.name)
        node.settings |= {
            "http_cert_file": http.cert_file,
            "http_key_file": http.key_file,
            "raft_cert_file": own.cert_file,
            "raft_key_file": own.key_file,
            "raft_ca_file": own.ca_file,
        }
    cluster.start()
    return cluster


@contextmanager
def client(cluster: Cluster, directory: Path, token: str, *names: str) -> Iterator[Client]:
    urls = [f"https://127.0.0.1:{cluster[name].http_port}" for name in (names or cluster.members)]
    with Client(urls, token=token, ca_file=str(directory / "http" / "ca.crt"), timeout_s=60) as made:
        yield made


def code_of(ask: Callable[[], object]) -> str:
    with pytest.raises(ProblemError) as caught:
        ask()
    return caught.value.code.code


def test_a_token_made_through_one_node_holds_on_all_until_it_is_revoked(
    make_cluster: Callable[..., Cluster], authority: Authority, tmp_path: Path
) -> None:
    cluster = secured(make_cluster, authority, tmp_path)
    with client(cluster, tmp_path, SECRET) as admin:
        token = admin.create_token("app", ["publish:orders", "consume:orders"]).token
        with client(cluster, tmp_path, token, "n1") as one, client(cluster, tmp_path, token, "n3") as three:
            one.publish("orders", "a")
            # As soon as the publish is known there, the token is.
            assert [message.message for message in three.pull("orders", "c", wait_ms=10_000)] == ["a"]
            assert code_of(lambda: one.publish("bills", "b")) == "forbidden"
            leader = admin.cluster().leader
            assert leader is not None
            cluster[leader].kill()
            with client(cluster, tmp_path, token) as any_node:
                any_node.publish("orders", "b")
            cluster.start(leader)
            admin.revoke_token("app")
            assert code_of(lambda: admin.create_token("app", ["write"])) == "bad_request"
            assert admin.tokens() == []
            for name in cluster.members:
                with client(cluster, tmp_path, token, name) as former:
                    # A node that was just started may still catch up.
                    while code_of_publish(former) != "unauthenticated":
                        pass
    secrets = (SECRET, CLUSTER_SECRET, token, (tmp_path / "http/tls.key").read_text().splitlines()[1])
    texts = [text for node in cluster.nodes.values() for text in told_by(node, tmp_path, revoked=token)]
    assert not [text for text in texts if any(secret in text for secret in secrets)]


def test_a_token_with_a_secret_of_its_own_can_be_declared_again_but_shares_it_with_no_other(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(count=1, admin_token=SECRET)
    cluster.start()
    url, own = cluster["n1"].url, "a-secret-from-a-store"
    command = [sys.executable, "-m", "falconq_cluster", "token", "create", "app", "--role=publish", "--secret-file=-"]
    environment = os.environ | {"FALCONQ_URL": url, "FALCONQ_TOKEN": SECRET}
    with Client(url, token=SECRET, timeout_s=60) as admin, Client(url, token=own) as app:
        assert admin.tokens() == []
        assert own not in subprocess.check_output(command, input=f"{own}\r\n", env=environment, text=True)
        assert admin.create_token("app", ["publish"], secret=own).token == own
        app.publish("orders", 1)
        for other in ({"roles": ["admin"]}, {"quotas": {"requests": 1}}, {"ttl_ms": 9000}, {"secret": own * 2}):
            asked = {"roles": ["publish"], "secret": own} | other
            assert code_of(lambda asked=asked: admin.create_token("app", **asked)) == "already_exists"
        for secret in (own, SECRET, "", "short", "with spaces in the middle", "x" * 513):
            assert code_of(lambda secret=secret: admin.create_token("b", ["consume"], secret=secret)) == "bad_request"
        assert [(token.name, token.roles) for token in admin.tokens()] == [("app", ["publish"])]


def test_large_requests_of_many_clients_at_once_stay_apart_under_tls(
    make_cluster: Callable[..., Cluster], authority: Authority, tmp_path: Path
) -> None:
    files = authority.write(tmp_path / "http", "127.0.0.1")
    cluster = make_cluster(count=1, admin_token=SECRET, http_cert_file=files.cert_file, http_key_file=files.key_file)
    cluster.start()

    def comes_back(number: int) -> bool:
        sent = os.urandom(60_000 * number + 1).hex()
        with client(cluster, tmp_path, SECRET) as own:
            own.publish(f"t{number}", sent)
            return [each.message for each in own.pull(f"t{number}", "c", wait_ms=10_000)] == [sent]

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(comes_back, range(8)))


def told_by(node: Node, directory: Path, *, revoked: str) -> Iterator[str]:
    """Its errors, metrics and views, its line in the list of processes, and its log."""
    trusted = ssl.create_default_context(cafile=directory / "http" / "ca.crt")
    asked = [("/topics", revoked, 401), ("/topics", f"{SECRET}x", 401), ("/topics", f"{SECRET}\x01", 400)]
    asked += [("/topics", SECRET * 400, 400)]
    asked += [(path, SECRET, 200) for path in ("/metrics", "/v1/cluster", "/v1/cluster/events")]
    for path, token, status in asked:
        with closing(HTTPSConnection("127.0.0.1", node.http_port, context=trusted, timeout=60)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            answer = connection.getresponse()
            assert answer.status == status
            yield f"{answer.headers}{answer.read().decode()}"
    assert node.process is not None
    yield Path(f"/proc/{node.process.pid}/cmdline").read_text()
    yield node.log.read_text()


def code_of_publish(former: Client) -> str:
    try:
        former.publish("orders", "c")
    except ProblemError as error:
        return error.code.code
    return ""


def test_commands_take_their_token_from_the_environment(
    make_cluster: Callable[..., Cluster], authority: Authority, tmp_path: Path
) -> None:
    cluster = secured(make_cluster, authority, tmp_path)
    with client(cluster, tmp_path, SECRET) as admin:
        admin.put_topic("orders")
    (tmp_path / "token").write_text(f"{SECRET}\n")
    urls = ",".join(f"https://localhost:{node.http_port}" for node in cluster.nodes.values())
    shared = {"FALCONQ_URL": urls, "FALCONQ_CA_FILE": str(tmp_path / "http" / "ca.crt")}

    def run(*words: str, **own: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "falconq_cluster", *words]
        environment = node_environment({}) | shared | own
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)

    admin_token = {"FALCONQ_TOKEN_FILE": str(tmp_path / "token")}
    made = run("token", "create", "app", "--role", "publish:orders", "--role", "metrics", "--days", "1", **admin_token)
    assert made.returncode == 0, made.stderr
    assert run("publish", "orders", "hello", FALCONQ_TOKEN=made.stdout.strip()).returncode == 0
    refused = run("topic", "delete", "orders", "--yes", FALCONQ_TOKEN=made.stdout.strip())
    assert (refused.returncode, "lacks the role 'manage'" in refused.stderr) == (os.EX_DATAERR, True), refused
    quotas = "--stored-bytes", "10", "--remembered-keys", "2", "--in-flight", "3"
    small = run("token", "create", "small", "--role", "publish", *quotas, **admin_token).stdout.strip()
    full = run("publish", "orders", "hello", "--timeout", "1", FALCONQ_TOKEN=small)
    assert "token 'small' has used up its quota storedBytes, which is 10" in full.stderr
    assert {"app", "rememberedKeys=2", "inFlight=3"} <= set(run("token", "list", **admin_token).stdout.split())
    assert run("token", "revoke", "app", **admin_token).returncode == 0
    assert "unauthenticated" not in run("topic", "list", **admin_token).stderr
    assert "requires a token; set FALCONQ_TOKEN" in run("topic", "list").stderr


async def test_a_node_without_a_certificate_of_the_cluster_does_not_get_in(
    make_cluster: Callable[..., Cluster], authority: Authority, tmp_path: Path, http: Http
) -> None:
    del http
    cluster = secured(make_cluster, authority, tmp_path)
    impostor = Authority().write(tmp_path / "impostor", "n3")
    with client(cluster, tmp_path, SECRET, "n1", "n2") as admin:  # The impostor would say that it is there.
        await asyncio.to_thread(admin.put_topic, "orders")
        cluster["n3"].kill()
        cluster["n3"].settings |= {"raft_cert_file": impostor.cert_file, "raft_key_file": impostor.key_file}
        cluster.start("n3")

        async def is_refused() -> bool:
            return "CERTIFICATE_VERIFY_FAILED" in cluster["n1"].log.read_text() + cluster["n2"].log.read_text()

        await until("the impostor is refused", is_refused)
        seen = {node.id: node.state for node in (await asyncio.to_thread(admin.cluster)).nodes}
        assert seen["n3"] == "unreachable"
        await asyncio.to_thread(admin.publish, "orders", "without n3")


def test_a_node_with_an_address_for_operators_lets_clients_publish_and_not_manage(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    operators_url = f"http://127.0.0.1:{port}"
    with (
        single_node(tmp_path, admin_address=f"127.0.0.1:{port}") as node,
        Client(node.url, timeout_s=60) as clients,
        Client(operators_url, timeout_s=60) as operators,
    ):
        clients.publish("orders", 1)
        assert code_of(lambda: clients.delete_topic("orders")) == "route_not_found"
        operators.delete_topic("orders")
        assert '"access":"anyone"' in node.log.read_text().replace(": ", ":")
        assert f'"admin":"{operators_url[7:]}"' in node.log.read_text().replace(": ", ":")


def test_a_node_that_stops_has_logged_or_counted_every_refusal(tmp_path: Path) -> None:
    with (
        single_node(tmp_path, token=SECRET, admin_token=SECRET, refusal_lines_max=1) as node,
        Client(node.url, timeout_s=60) as anybody,
    ):
        assert {code_of_publish(anybody) for _ in range(10)} == {"unauthenticated"}
        assert node.terminate() == 0
    lines = [json.loads(line) for line in node.log.read_text().splitlines()]
    unlogged_count = sum(line["count"] for line in lines if line["event"] == "access_refusals_unlogged")
    assert [line["event"] for line in lines].count("access_refused") == 10 - unlogged_count < 10


async def test_a_node_with_an_issuer_and_no_admin_token_wants_web_tokens(tmp_path: Path, http: Http) -> None:
    issuer = Issuer(tmp_path / "keys.json")
    token = issuer.token(time.time_ns() // 1_000_000)
    settings = {"jwt_issuer": ISSUER, "jwt_keys": issuer.file, "jwt_roles": "sub=app -> publish:orders"}
    with single_node(tmp_path, token=token, **settings) as node:
        bearer = {"Authorization": f"Bearer {token}"}
        for topic, headers, status in (("orders", {}, 401), ("orders", bearer, 201), ("bills", bearer, 403)):
            url = f"{node.url}/v1/topics/{topic}/messages"
            assert (await http.call("POST", url, json={"message": 1}, headers=headers)).status == status
    lines = [json.loads(line) for line in node.log.read_text().splitlines()]
    assert [line["access"] for line in lines if line["event"] == "node_started"] == ["tokens"]


def test_a_token_is_replaced_in_one_step_and_its_revoked_secret_stays_refused(tmp_path):
    secret = "a-secret-from-a-secret-store"
    with (
        single_node(tmp_path, token=SECRET, admin_token=SECRET) as node,
        Client(node.url, token=SECRET) as admin,
        Client(node.url, token=secret) as billing,
        ThreadPoolExecutor() as pool,
    ):
        admin.create_token("billing", ["consume", "publish"], secret=secret)
        admin.put_topic("kept")
        admin.put_topic("taken")
        pulls = [pool.submit(billing.pull, topic, "c", wait_ms=20_000) for topic in ("kept", "taken")]
        wait_for("both pulls wait", lambda: admin.consumers("kept") and admin.consumers("taken"))
        admin.create_token("billing", ["consume:kept"], secret=secret, replace=True)
        for topic in ("kept", "taken"):
            admin.publish(topic, 1)
        assert len(pulls[0].result()) == 1
        assert code_of(pulls[1].result) in {"unauthenticated", "forbidden"}

        admin.revoke_token("billing")
        node.kill()
        node.start()
        for options in ({}, {"replace": True}):
            declare = partial(admin.create_token, "billing", ["consume:kept"], secret=secret, **options)
            assert code_of(declare) == "secret_revoked"
        assert code_of(billing.topics) == "unauthenticated"
        admin.create_token("billing", ["consume:kept"], secret=secret, reinstate=True)

        old = admin.create_token("app", ["publish"], ttl_ms="90d", quotas={"requests": 5})
        words = ["token", "create", "app", "--role", "publish", "--replace", "--url", node.url]
        changes = CliRunner().invoke(app, words, env={"FALCONQ_TOKEN": SECRET}).stderr.splitlines()
        assert changes == [f'    expires: "{old.expires_at}" -> "never"', '    quotas: {"requests":5} -> {}']
        assert len(billing.topics()) == 1


def test_a_token_joins_a_set_only_by_its_creation_or_replacement_and_may_return_after_a_withdrawal(tmp_path):
    with single_node(tmp_path, token=SECRET, admin_token=SECRET) as node, Client(node.url, token=SECRET) as admin:
        create = partial(admin.create_token, "billing", ["consume"], secret="the-secret-of-billing")
        assert create().token_set is None
        assert code_of(partial(create, token_set="shop")) == "already_exists"
        for wrong in ("", "a b", "x" * 201):
            assert code_of(partial(create, token_set=wrong, replace=True)) == "bad_request"
        assert create(token_set="shop", replace=True).token_set == create(replace=True).token_set == "shop"
        admin.withdraw_token("billing")
        assert (admin.tokens(), code_of(partial(admin.withdraw_token, "billing"))) == ([], "token_not_found")
        assert create(token_set="shop").token_set == "shop"
        admin.revoke_token("billing")
        assert code_of(partial(create, token_set="shop")) == "secret_revoked"
