"""Text is read the same way, whichever tool saved it."""

import pytest

from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.common.text import EncodingError, decode
from falconq_cluster.server.config.secret import read_secrets

TEXT = '{"name": "Zoë 🦅"}\r\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_is_dropped(encoding):
    assert decode(TEXT.encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("data", "place"),
    [
        ("a\nZoë\n".encode("cp1252"), "byte 0xeb on line 2"),
        (b"\xef\xbb\xbfa\n\xeb", "byte 0xeb on line 2"),
        ("\ufeffa".encode("utf-16-le"), "byte 0xff"),
        ("\ufeffa\n".encode("utf-16-be"), "byte 0xfe on line 1"),
    ],
)
def test_any_other_encoding_gets_one_error(data, place):
    with pytest.raises(EncodingError) as refusal:
        decode(data, "orders.json")
    assert str(refusal.value) == f"orders.json is not UTF-8 ({place}); save it as UTF-8"


def test_nodes_and_clients_read_the_same_token_from_a_file(tmp_path):
    file = tmp_path / "token"
    file.write_bytes("example-token-not-a-secret\r\n".encode("utf-8-sig"))
    assert read_secrets("admin_token", "", file) == ("example-token-not-a-secret",)
    assert Credentials(file).headers == {"Authorization": "Bearer example-token-not-a-secret"}


def test_a_secret_in_another_encoding_is_refused_with_its_remedy(tmp_path):
    file = tmp_path / "token"
    file.write_text("example-token-not-a-secret", encoding="utf-16")
    with pytest.raises(ValueError, match="save it as UTF-8"):
        read_secrets("admin_token", "", file)


@pytest.mark.parametrize(
    "data", ["-----BEGIN CERTIFICATE-----\n".encode("utf-16"), b"", b"\x30\x82\x01"], ids=["UTF-16", "empty", "DER"]
)
def test_a_certificate_file_that_is_not_pem_is_named(tmp_path, data):
    file = tmp_path / "ca.crt"
    file.write_bytes(data)
    with pytest.raises(OSError, match=r"ca\.crt has no certificate or key in PEM form; .* save it as UTF-8"):
        _ = Credentials(ca_file=str(file)).tls
