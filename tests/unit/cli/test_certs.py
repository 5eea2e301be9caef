"""`falconq certs`: certificates that are good for what they say, and keys that nobody else reads."""

import json
import socket
import ssl
import stat
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from falconq_cluster.cli.main import app
from falconq_cluster.server.tls import Tls, TlsFiles


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def certs(*words: str, code: int = 0) -> Result:
    done = CliRunner().invoke(app, ["certs", *words], env={"NO_COLOR": "1", "TERM": "dumb"})
    assert done.exit_code == code, done.output
    return done


def shown(*files: str) -> list[dict[str, Any]]:
    return [json.loads(text) for text in certs("show", *files, "--json").stdout.splitlines()]


def test_two_nodes_with_issued_certificates_trust_each_other_and_strangers_do_not() -> None:
    certs("init")
    for name in ("n1", "n2"):
        certs("issue", name, "--host", "127.0.0.1")
    one, two = (
        Tls(TlsFiles(Path(f"certs/{name}.crt"), Path(f"certs/{name}.key"), Path("certs/ca.crt")), lambda: 0)
        for name in ("n1", "n2")
    )
    stranger = ssl.create_default_context(cafile="certs/ca.crt")
    assert handshake(one.server(), two.client()) == (("DNS", "n2"), ("IP Address", "127.0.0.1"))
    with pytest.raises(ssl.SSLError):
        handshake(one.server(), stranger)


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> object:
    """What the server learns of the client; both ends are in memory."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        server.wrap_bio(to_server, to_client, server_side=True),
        client.wrap_bio(to_client, to_server, server_hostname="127.0.0.1"),
    )
    for _ in range(4):
        for end in reversed(ends):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return (ends[0].getpeercert() or {})["subjectAltName"]


def test_a_client_has_no_names_by_which_nodes_would_take_it_for_one_of_them() -> None:
    certs("init", "--days", "30")
    certs("issue", "n1", "--client")
    certs("issue", "n2", "--host", "node.example", "--host", "::1")
    client, node, authority = shown("certs/n1.crt", "certs/n2.crt", "certs/ca.crt")
    assert (client["subject"], client["names"], client["goodFor"]) == ("CN=n1", [], "a client")
    assert (node["names"], node["goodFor"]) == (["n2", "node.example", "::1"], "a node: clients and other nodes")
    assert authority["goodFor"] == "signing the certificates of others"
    assert node["expiresAt"] == authority["expiresAt"], "a certificate outlives its authority"
    text = certs("show", "certs/n2.crt").stdout
    assert "CN=n2, signed by CN=FalconQ authority" in text
    assert "in 29 days" in text


def test_a_key_is_for_its_owner_alone_and_nothing_is_replaced_unless_asked_for() -> None:
    certs("init")
    certs("issue", "n1")
    files = {file: file.read_bytes() for file in Path("certs").iterdir()}
    assert {file.name for file in files} == {"ca.crt", "ca.key", "n1.crt", "n1.key"}
    for words in (("init",), ("issue", "n1"), ("issue", "n1", "--client")):
        assert "nothing was changed" in certs(*words, code=2).stderr
    assert {file: file.read_bytes() for file in Path("certs").iterdir()} == files
    certs("issue", "n1", "--force")
    assert Path("certs/n1.key").read_bytes() != files[Path("certs/n1.key")]
    for file in Path("certs").iterdir():
        assert stat.S_IMODE(file.stat().st_mode) & 0o077 == (0 if file.suffix == ".key" else 0o044)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["issue", "n1"], "certs init' creates an authority"),
        (["issue", "../n1"], "can't be the name of a certificate"),
        (["issue", "ca"], "can't be the name of a certificate"),
        (["issue", "n1", "--client", "--host", "a"], "--host is only for nodes"),
        (["show", "missing.crt"], "missing.crt does not exist"),
        (["show", "text"], "has no certificate"),
    ],
)
def test_what_cannot_be_made_or_read_is_refused_in_one_sentence(words: list[str], said: str) -> None:
    Path("text").write_text(f"{socket.gethostname()} is no certificate")
    assert said in certs(*words, code=2).stderr


def test_a_key_of_another_authority_signs_nothing() -> None:
    certs("init")
    certs("init", "--dir", "other")
    Path("other/ca.key").replace("certs/ca.key")
    assert "is not the key of ca.crt" in certs("issue", "n1", code=2).stderr


def test_the_authority_that_has_the_key_signs_while_an_old_one_is_still_trusted() -> None:
    certs("init")
    certs("init", "--dir", "old")
    trusted = Path("certs/ca.crt")
    trusted.write_text(Path("old/ca.crt").read_text() + trusted.read_text())
    certs("issue", "n1")
    assert Path("certs/n1.crt").exists()


def test_a_renewal_names_the_hosts_that_it_drops() -> None:
    certs("init")
    certs("issue", "n1", "--host", "10.0.0.1", "--host", "queue.example")
    assert certs("issue", "n1", "--force", "--host", "10.0.0.1", "--host", "queue.example").stderr == ""
    assert "--host 10.0.0.1 --host queue.example" in certs("issue", "n1", "--force").stderr


@pytest.mark.parametrize("days", ["30", "20000"], ids=["before 2050", "after 2050"])
def test_a_node_knows_when_its_first_certificate_expires(days: str) -> None:
    certs("init", "--days", "30000")
    certs("issue", "n1", "--days", days)
    tls = Tls(TlsFiles(Path("certs/n1.crt"), Path("certs/n1.key"), Path("certs/ca.crt")), lambda: 0)
    assert tls.expiry_s() == datetime.fromisoformat(shown("certs/n1.crt")[0]["expiresAt"]).timestamp()


def test_a_file_that_only_openssl_can_read_is_used_and_left_out_of_the_expiry() -> None:
    certs("init", "--days", "30")
    certs("issue", "n1", "--days", "10")
    Path("trusted.crt").write_text(Path("certs/ca.crt").read_text().replace("CERTIFICATE", "TRUSTED CERTIFICATE"))
    tls = Tls(TlsFiles(Path("certs/n1.crt"), Path("certs/n1.key"), Path("trusted.crt")), lambda: 0)
    assert tls.expiry_s() == datetime.fromisoformat(shown("certs/n1.crt")[0]["expiresAt"]).timestamp()
