"""Running clients follow a change of their CA's file."""

import asyncio
import os

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.connections.credentials import Credentials
from tests.certificates import Authority
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_running_client_trusts_the_new_authority(tmp_path, kind):
    old, new, ca_file = Authority(), Authority(), tmp_path / "trusted.crt"
    files = old.write(tmp_path / "tls", "127.0.0.1")
    settings = {"http_cert_file": files.cert_file, "http_key_file": files.key_file}
    node = Node("n1", tmp_path, *free_ports(1), 0, settings=settings)
    client = kind(f"https://127.0.0.1:{node.http_port}", ca_file=str(ca_file), timeout_s=DEADLINE_SECONDS)

    async def publish():
        return await (asyncio.to_thread(client.publish, "jobs", "x") if kind is Client else client.publish("jobs", "x"))

    ca_file.write_bytes(old.pem)
    node.start()
    try:
        await publish()
        node.kill()
        new.write(tmp_path / "tls", "127.0.0.1")
        node.start()
        ca_file.write_bytes(new.pem)
        await publish()
    finally:
        node.kill()
        client.close() if kind is Client else await client.close()


def test_the_last_authority_stays_while_its_file_is_unchanged_empty_or_missing(tmp_path):
    (ca_file := tmp_path / "ca.crt").write_bytes(Authority().pem)
    credentials = Credentials(ca_file=str(ca_file))
    first = credentials.tls
    assert credentials.tls is first
    ca_file.write_text("")
    assert credentials.tls is first
    ca_file.unlink()
    assert credentials.tls is first
    ca_file.write_bytes(Authority().pem)
    (trusted,) = credentials.tls.get_ca_certs()
    assert trusted not in first.get_ca_certs()


def test_a_pipe_is_read_only_once():
    reading, writing = os.pipe()
    os.write(writing, Authority().pem)
    os.close(writing)
    credentials = Credentials(ca_file=f"/dev/fd/{reading}")
    try:
        assert credentials.tls is credentials.tls
    finally:
        os.close(reading)
