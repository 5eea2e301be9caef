"""Keys of an issuer over https: who is asked, what is shown to them, and what is not followed."""

import asyncio
import json
import threading
from pathlib import Path

import pytest
from jwt.algorithms import ECAlgorithm
from structlog.testing import capture_logs

from falconq_cluster.server.auth import jwks as issuer_keys
from falconq_cluster.server.auth.jwks import IssuerKeys, keys_in
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.config.jwt import WebTokenSettings, read_rules
from falconq_cluster.server.tls import Tls
from tests.certificates import Authority
from tests.issuer import Issuer


@pytest.mark.parametrize(
    ("status", "trusts", "reason"),
    [
        ("200 OK", True, ""),
        ("302 Found\r\nLocation: https://other.example/", True, "the response has status 302"),
        ("200 OK", False, "CERTIFICATE_VERIFY_FAILED"),
    ],
)
async def test_keys_come_from_the_server_that_is_named_and_from_no_other(
    tmp_path: Path, status: str, reason: str, *, trusts: bool
) -> None:
    issuer, heads = Issuer(tmp_path / "keys.json"), []
    files = Authority().write(tmp_path / "server", "127.0.0.1")
    assert files.ca_file is not None
    (tmp_path / "token").write_text("of-the-node\n")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        body = issuer.file.read_bytes()
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        writer.close()

    context = Tls(type(files)(files.cert_file, files.key_file), lambda: 0).server()
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    settings = WebTokenSettings(
        issuer="i",
        audience="a",
        keys=f"https://127.0.0.1:{port}/keys?v=1",
        rules=("any",),  # type: ignore[arg-type]  # Not read here.
        ca_file=files.ca_file if trusts else None,
        token_file=tmp_path / "token",
    )
    keys = IssuerKeys(settings, LoopClock(asyncio.get_running_loop()))
    with capture_logs() as logs:
        found = await asyncio.gather(*(keys.find("k1") for _ in range(20)))
    server.close()
    assert {key is not None for key in found} == {not reason}
    assert len(heads) == trusts, "all wait for one answer"
    if trusts:
        assert heads[0].startswith("GET /keys?v=1 HTTP/1.1\r\n")
        assert "Accept: application/jwk-set+json, application/json\r\n" in heads[0], "Kubernetes serves no other type"
        assert "Authorization: Bearer of-the-node\r\n" in heads[0]
    assert [reason in line["reason"] for line in logs] == ([True] if reason else [])


@pytest.mark.parametrize("change", [{"alg": "none"}, {"alg": ["ES256"]}, {"x": 1}, {"d": None}])
def test_a_key_that_is_no_use_leaves_the_others_in_use(tmp_path: Path, change: dict[str, object]) -> None:
    issuer = Issuer(tmp_path / "keys.json")
    [key] = json.loads(issuer.file.read_bytes())["keys"]
    private = json.loads(ECAlgorithm.to_jwk(issuer.keys["k1"]))
    other = {**key, "kid": "other"} | (private if "d" in change else change)
    assert [*keys_in(json.dumps({"keys": [other, key]}).encode())] == ["k1"]
    with pytest.raises(ValueError, match="there are no public keys"):
        keys_in(json.dumps({"keys": [other]}).encode())


async def test_nobody_waits_for_an_issuer_that_does_not_come_to_an_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()
    monkeypatch.setattr(issuer_keys, "FETCH_SECONDS", 0.01)
    monkeypatch.setattr(IssuerKeys, "_read", lambda _: ended.wait(60))
    settings = WebTokenSettings("i", "a", str(Issuer(tmp_path / "keys.json").file), read_rules("sub=a -> publish"))
    keys = IssuerKeys(settings, LoopClock(asyncio.get_running_loop()))
    try:
        async with asyncio.timeout(10):
            assert await keys.find("k1") is None
    finally:
        ended.set()
