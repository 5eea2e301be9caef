"""Signing in as in production, and what a token with few roles is shown."""

import base64
import hashlib
import time

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.async_api import async_playwright, expect

from falconq_cluster.client import AsyncClient
from tests.certificates import Authority
from tests.cluster.support.nginx import nginx
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.deploy.tools import tool
from tests.e2e.browser import ARGUMENTS, LOCAL_NAME, browsing, findings, opened, shared_loop
from tests.e2e.visits import ADMIN, confirm
from tests.issuer import ISSUER, Issuer

pytestmark = shared_loop

PROXY = """
listen 127.0.0.1:{port} ssl;
ssl_certificate {tls}/tls.crt;
ssl_certificate_key {tls}/tls.key;
location /mq/ {{
    proxy_pass https://127.0.0.1:{node_port}/;
    proxy_set_header Host $http_host;
    proxy_ssl_verify on;
    proxy_ssl_name {name};
    proxy_ssl_trusted_certificate {tls}/ca.crt;
}}
"""


async def sign_in(page, token):
    await page.get_by_label("Token").fill(token)
    await page.keyboard.press("Enter")


def trusting(certificate_file):
    """Returns the argument with which Chromium accepts this one certificate."""
    key = x509.load_pem_x509_certificate(certificate_file.read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return f"--ignore-certificate-errors-spki-list={base64.b64encode(digest).decode()}"


async def test_a_web_token_signs_in_over_tls_behind_a_path_prefix(tmp_path):
    tls, issuer, (port, node_port) = tmp_path / "tls", Issuer(tmp_path / "keys.json"), free_ports(2)
    Authority().write(tls, LOCAL_NAME, "127.0.0.1")
    settings = {
        "http_cert_file": tls / "tls.crt",
        "http_key_file": tls / "tls.key",
        "http_hosts": LOCAL_NAME,
        "jwt_issuer": ISSUER,
        "jwt_keys": issuer.file,
        "jwt_roles": "sub=app -> manage:shop-* publish:shop-* consume:shop-*",
    }
    now_ms, url = time.time_ns() // 1_000_000, f"https://{LOCAL_NAME}:{port}/mq"
    node, token = Node("n1", tmp_path, node_port, 0, settings=settings), issuer.token(now_ms)
    arguments = [*ARGUMENTS, trusting(tls / "tls.crt")]
    node.start()
    try:
        with nginx(tmp_path, [], PROXY.format(port=port, node_port=node_port, tls=tls, name=LOCAL_NAME)):
            async with (
                AsyncClient(
                    f"https://127.0.0.1:{node_port}", token=token, ca_file=tls / "ca.crt", timeout_s=DEADLINE_SECONDS
                ) as client,
                async_playwright() as playwright,
                await playwright.chromium.launch(executable_path=tool("chromium"), args=arguments) as browser,
                browsing(browser, url) as (page, complaints),
            ):
                await client.topics(fresh=True)
                await opened(page, url, "#/topics")
                for refused in (issuer.token(now_ms - 7_200_000), token[:40] + "…"):
                    await sign_in(page, refused)
                    await expect(page.locator("#refused")).to_contain_text("The token is unknown")
                await sign_in(page, token)
                await page.get_by_role("button", name="Create topic").click()
                await page.get_by_label("Name", exact=True).fill("shop-orders")
                await confirm(page, "Created topic shop-orders.")
                await page.get_by_role("button", name="Publish").click()
                await page.get_by_label("Message, as JSON").fill("17")
                await confirm(page, "Published message")
                assert page.url == f"{url}/dashboard#/topics/shop-orders"
                assert [each.message for each in await client.pull("shop-orders")] == [17]
    finally:
        node.kill()
    assert [text for text in complaints.console if "status of 401" not in text] == []
    assert complaints.elsewhere == []


async def test_a_token_is_shown_no_figure_that_it_cannot_know_and_follows_its_roles(browser, tmp_path):
    secret = "a-secret-of-the-web-shop-0123456789"
    with single_node(tmp_path, token=ADMIN, admin_token=ADMIN) as node:
        async with AsyncClient(node.url, token=ADMIN) as admin, browsing(browser, node.url) as (page, _):
            await admin.put_consumer("orders", "c")
            await admin.publish_batch("orders", [{"message": 1}] * 15)
            await admin.create_token("web", ["publish:orders"], secret=secret)
            await opened(page, node.url)
            await sign_in(page, secret)
            figures = page.locator(".tile > b")
            for view in ("#/", "#/topics/orders"):
                await opened(page, node.url, view)
                await expect(figures).to_have_text(["–", "–", "–", "0", "0", "15"])
                await expect(page.get_by_role("region", name="Backlog")).to_have_count(0)
            assert await findings(page) == []

            await admin.create_token("web", ["consume:orders"], secret=secret, replace=True)
            await expect(page.get_by_role("button", name="Publish")).to_have_count(0)
            await expect(page.locator(".tile[data-key=Backlog] > b")).to_have_text("15")
            await admin.create_token("web", ["publish:orders"], secret=secret, replace=True)
            await page.get_by_role("button", name="Publish").click()
            await expect(page.locator("dialog[open]")).to_have_count(1)
            await admin.revoke_token("web")
            await expect(page.get_by_role("heading", level=1)).to_have_text("Sign in")
            await expect(page.locator("dialog[open]")).to_have_count(0)
