"""Text is read the same way, whichever tool saved it."""

import codecs

import pytest

from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.config.secret import read_secrets
from falconq_cluster.text import EncodingError, decode, to_utf8, utf8_chunks

TEXT = '{"name": "Zoë 🦅"}\r\n'
ENCODINGS = ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_byte_order_mark_selects_the_encoding_and_is_dropped(encoding):
    data = f"\ufeff{TEXT}".encode(encoding)
    assert decode(data) == TEXT
    assert to_utf8(data) == TEXT.encode()
    assert b"".join(utf8_chunks((bytes([byte]) for byte in data), "stdin")) == TEXT.encode()


@pytest.mark.parametrize("data", [b"", b"\xef", b"\0", TEXT.encode(), b"a" + codecs.BOM_UTF8])
def test_input_without_a_mark_is_not_touched(data):
    assert to_utf8(data) is data
    assert b"".join(utf8_chunks([data], "stdin")) == data


def test_a_short_first_line_is_yielded_without_waiting_for_more():
    chunks = iter([b"1\n", b"2\n"])
    assert next(utf8_chunks(chunks, "stdin")) == b"1\n"
    assert list(chunks) == [b"2\n"]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("a\nZoë\n".encode("latin-1"), r"not UTF-8 \(byte 0xeb on line 2\)"),
        (TEXT.encode("utf-16")[:-1], "not valid UTF-16"),
        (TEXT.encode("utf-16-le"), "UTF-16 without a byte order mark"),
        (TEXT.encode("utf-16-be"), "UTF-16 without a byte order mark"),
    ],
)
def test_unreadable_input_is_named_with_its_cause(data, reason):
    with pytest.raises(EncodingError, match=rf"^orders\.json .*{reason}"):
        decode(data, "orders.json")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_nodes_and_clients_read_the_same_token_from_a_file(tmp_path, encoding):
    file = tmp_path / "token"
    file.write_bytes("example-token-not-a-secret\r\n".encode(encoding))
    assert read_secrets("admin_token", "", file) == ("example-token-not-a-secret",)
    assert Credentials(file).headers == {"Authorization": "Bearer example-token-not-a-secret"}


def test_a_certificate_file_in_utf_16_is_named(tmp_path):
    file = tmp_path / "ca.crt"
    file.write_text("-----BEGIN CERTIFICATE-----\n", encoding="utf-16")
    with pytest.raises(OSError, match=r"ca\.crt is UTF-16"):
        _ = Credentials(ca_file=str(file)).tls
