"""A CA that the user has named is trusted, and nothing else is."""

import asyncio
import ssl
from pathlib import Path

import pytest
import trustme

from falconq_cluster.common.trust import client_context
from falconq_cluster.server.tls import Tls, TlsFiles
from tests.certificates import Authority, OpensslAuthority

ROOT = Path(__file__).parents[3]


async def connect(files, context, name="n1", *, is_mutual=False):
    """Exchanges a line with a server that has these files. Raises OSError if one side refuses the other."""

    def greet(_reader, writer):
        writer.write(b"hello\n")
        writer.close()

    served = files if is_mutual else TlsFiles(files.cert_file, files.key_file)
    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=Tls(served, lambda: 0).server()) as server:
        reader, writer = await asyncio.open_connection(
            *server.sockets[0].getsockname(), ssl=context, server_hostname=name
        )
        try:
            assert await reader.readline() == b"hello\n"
        finally:
            writer.close()


@pytest.mark.needs("openssl")
async def test_a_ca_with_the_defaults_of_openssl_is_trusted_wherever_it_is_named(tmp_path, monkeypatch):
    files = OpensslAuthority(tmp_path / "ca").issue("n1")
    with pytest.raises(ssl.SSLCertVerificationError, match="key usage"):
        await connect(files, ssl.create_default_context(cafile=files.ca_file))
    await connect(files, client_context(files.ca_file))
    await connect(files, Tls(files, lambda: 0).client(), is_mutual=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(files.ca_file))
    await connect(files, client_context(None))


async def test_an_intermediate_ca_is_trusted_without_its_root(tmp_path):
    intermediate = trustme.CA().create_child_ca()
    files = TlsFiles(tmp_path / "pair.pem", tmp_path / "pair.pem", tmp_path / "ca.crt")
    intermediate.issue_cert("n1").private_key_and_cert_chain_pem.write_to_path(files.cert_file)
    intermediate.cert_pem.write_to_path(files.ca_file)
    await connect(files, client_context(files.ca_file))
    await connect(files, Tls(files, lambda: 0).client(), is_mutual=True)


async def test_another_name_and_another_ca_are_refused(tmp_path, monkeypatch):
    files, other = (Authority().write(tmp_path / name, "n1") for name in ("own", "other"))
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        await connect(files, client_context(files.ca_file), "n2")
    monkeypatch.setenv("SSL_CERT_FILE", str(files.ca_file))  # A named file replaces the system's CAs.
    with pytest.raises(ssl.SSLCertVerificationError):
        await connect(files, client_context(other.ca_file))


def test_only_one_module_asks_for_pythons_default_context():
    files = [path for folder in ("falconq_cluster", "chaos") for path in (ROOT / folder).rglob("*.py")]
    assert [path.name for path in files if "create_default_context" in path.read_text()] == ["trust.py"]
