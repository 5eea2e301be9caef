"""HTTP over TLS: the same answers, and certificates that change while the node serves."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from random import Random

import aiohttp
import pytest

from falconq_cluster.server import tls as tls_files
from falconq_cluster.server.tls import Tls
from tests.certificates import Authority
from tests.unit.server.gateway.rig import Rig, exchange, running_gateway

NAMES = ("127.0.0.1", "localhost")


@pytest.fixture
def authority() -> Authority:
    return Authority()


@pytest.fixture
async def secure(authority: Authority, tmp_path: Path) -> AsyncIterator[Rig]:
    files = authority.write(tmp_path / "http", *NAMES)
    # Clients show no certificate.
    async with running_gateway(tls=Tls(tls_files.TlsFiles(files.cert_file, files.key_file), lambda: 0).server) as rig:
        yield rig


def trusting(*authorities: Authority) -> ssl.SSLContext:
    return ssl.create_default_context(cadata="".join(each.pem.decode() for each in authorities))


async def published(rig: Rig, context: ssl.SSLContext) -> int:
    url = f"https://{rig.address}/v1/topics/orders/messages"
    async with aiohttp.ClientSession() as session:
        for _ in range(2):  # The second one on the same connection.
            async with session.post(url, json={"message": "x" * 100_000}, ssl=context) as response:
                assert (await response.json())["topic"] == "orders"
        return response.status


async def test_requests_over_tls_are_answered_alike(secure: Rig, authority: Authority) -> None:
    assert await published(secure, trusting(authority)) == 201
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        await published(secure, ssl.create_default_context())


async def test_a_new_certificate_is_used_without_a_restart(
    secure: Rig, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_files, "LOOK_MS", 0)
    following = Authority()
    assert await published(secure, trusting(authority)) == 201
    following.write(tmp_path / "http", *NAMES)
    assert await published(secure, trusting(following)) == 201


async def test_clear_text_and_clients_that_say_nothing_harm_nobody(secure: Rig, authority: Authority) -> None:
    silent = [await asyncio.open_connection(secure.address.host, secure.address.port) for _ in range(50)]
    assert await exchange(secure.address, b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n") == b""
    assert await published(secure, trusting(authority)) == 201
    for _, writer in silent:
        writer.close()
        await writer.wait_closed()


async def test_requests_that_are_sent_ahead_are_all_answered_although_reading_pauses(
    secure: Rig, authority: Authority
) -> None:
    reader, writer = await asyncio.open_connection(secure.address.host, secure.address.port, ssl=trusting(authority))
    head = b"POST /topic/orders/publish HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    body = b'{"message": "%b"}' % (b"x" * 7000)
    async with asyncio.timeout(30):
        for count in range(1, 60, 3):
            writer.write(count * (head + b"Content-Length: %d\r\n\r\n" % len(body) + body))
            for _ in range(count):
                await reader.readuntil(b"HTTP/1.1 200")
    writer.close()
    await writer.wait_closed()


async def damaged_visit(rig: Rig, context: ssl.SSLContext, chance: Random) -> None:
    """The hello, the end of the handshake or a request breaks off, or has another byte."""
    reader, writer = await asyncio.open_connection(rig.address.host, rig.address.port)
    heard, said = ssl.MemoryBIO(), ssl.MemoryBIO()
    side = context.wrap_bio(heard, said, server_hostname="localhost")
    for step in range(chance.randint(1, 3)):
        if step:
            writer.write(said.read())
        while not said.pending:
            if step == 1:
                heard.write(await reader.read(65_536))
            with suppress(ssl.SSLWantReadError):
                side.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
    data = said.read()
    place = chance.randrange(len(data))
    writer.write(data[:place] + chance.choice([b"", chance.randbytes(1) + data[place + 1 :]]))
    with suppress(OSError):
        writer.write_eof()
        await reader.read()
    writer.close()


@pytest.mark.slow
async def test_damaged_bytes_end_their_connection_and_are_nothing_to_log(secure: Rig, authority: Authority) -> None:
    reported: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    context, chance = trusting(authority), Random(1)
    async with asyncio.timeout(60):
        for _ in range(300):
            await damaged_visit(secure, context, chance)
    assert await published(secure, context) == 201
    assert reported == []
