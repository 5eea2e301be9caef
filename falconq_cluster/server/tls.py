"""TLS for all connections of a node: certificates that are reloaded when their files change, and a read buffer.

Rules:
- New connections get the new certificate, and open ones keep theirs: nothing restarts for a rotation.
- Files that are being replaced, or do not fit together, leave the old certificate in use.
"""

import asyncio
import math
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import structlog

from falconq_cluster.common.text import loading_pem_files
from falconq_cluster.common.trust import VERIFY_FLAGS

log = structlog.get_logger(__name__)

LOOK_MS = 1000
"""How often the files are looked at, at most."""
BUFFER_BYTES = 256 * 1024
"""As much as the loop reads from a socket at a time."""
RECORD_BYTES = 16 * 1024
"""The largest TLS record has this much plain text."""
READ_COPIES = 3
"""The loop's TLS layer keeps buffers of up to this many times a connection's largest read, until it closes."""


class TlsFiles(msgspec.Struct, frozen=True):
    """A certificate with its key, and who signs those of the other side; all in PEM form."""

    cert_file: Path
    key_file: Path
    ca_file: Path | None = None
    """One or more certificates; if given, the other side must show one that they have signed."""


def _first_expiry_s(file: Path) -> float:
    """Returns the Unix time at which the first of the file's certificates expires, or infinity if that is unknown."""
    from cryptography import x509  # noqa: PLC0415 (It is slow to import, and only a node with TLS needs it.)

    try:
        certificates = x509.load_pem_x509_certificates(file.read_bytes())
    except (ValueError, x509.InvalidVersion) as error:  # OpenSSL accepts more, and has accepted this file.
        log.warning("certificate_expiry_unknown", file=str(file), reason=str(error))
        return math.inf
    return min(each.not_valid_after_utc for each in certificates).timestamp()


class _DirectContext(ssl.SSLContext):
    """Its connections call OpenSSL without the methods of `ssl.SSLObject` in between, four for each request."""

    def wrap_bio(self, *args: Any, **names: Any) -> ssl.SSLObject:
        wrapped = super().wrap_bio(*args, **names)
        inner = getattr(wrapped, "_sslobj", None)  # Private: without it, connections are only slower.
        if inner is not None:
            vars(wrapped).update(read=inner.read, write=inner.write, pending=inner.pending)
        return wrapped


class Tls:
    """Contexts for new connections."""

    def __init__(self, files: TlsFiles, now_ms: Callable[[], int]) -> None:
        """Raises: OSError (ssl.SSLError is one): the files can't be used."""
        self._files = files
        self._now_ms = now_ms
        self._versions = self._look()
        self._server, self._client, self._expiry_s = self._read()
        self._looked_ms = now_ms()

    def server(self) -> ssl.SSLContext:
        """For a connection that was accepted."""
        self._follow()
        return self._server

    def client(self) -> ssl.SSLContext:
        """For a connection to a node that `ca_file` vouches for. Its name is not checked here."""
        self._follow()
        return self._client

    def expiry_s(self) -> float:
        """Returns the Unix time at which the first of the certificates in use expires."""
        self._follow()
        return self._expiry_s

    def _look(self) -> list[tuple[int, int, int]]:
        files = (self._files.cert_file, self._files.key_file, self._files.ca_file)
        found = [file.stat() for file in files if file is not None]
        return [(each.st_mtime_ns, each.st_size, each.st_ino) for each in found]

    def _read(self) -> tuple[ssl.SSLContext, ssl.SSLContext, float]:
        files = self._files
        contexts = _DirectContext(ssl.PROTOCOL_TLS_SERVER), _DirectContext(ssl.PROTOCOL_TLS_CLIENT)
        contexts[1].check_hostname = False
        for context in contexts:
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.verify_flags = VERIFY_FLAGS
            with loading_pem_files(files.cert_file, files.key_file, files.ca_file):
                context.load_cert_chain(files.cert_file, files.key_file)
                if files.ca_file is not None:
                    context.load_verify_locations(files.ca_file)
                    context.verify_mode = ssl.CERT_REQUIRED
        used = filter(None, (files.cert_file, files.ca_file))
        return *contexts, min(map(_first_expiry_s, used))

    def _follow(self) -> None:
        now_ms = self._now_ms()
        if now_ms - self._looked_ms < LOOK_MS:
            return
        self._looked_ms = now_ms
        try:
            versions = self._look()
            if versions == self._versions:
                return
            self._server, self._client, self._expiry_s = self._read()
        except OSError as error:
            log.warning("certificate_not_read", file=str(self._files.cert_file), reason=str(error))
            return
        self._versions = versions
        log.info("certificate_read", file=str(self._files.cert_file))


class TlsReadBuffer(asyncio.BufferedProtocol):
    """Stands between a TLS transport and a plain protocol, and has the bytes decrypted into a reused buffer.

    For a plain protocol the loop allocates 256 KiB for each read, which can cost more than the decryption.
    """

    def __init__(self, protocol: asyncio.Protocol, buffer: memoryview) -> None:
        """Connections of one loop may share the buffer: it is filled and copied within one callback."""
        self._protocol = protocol
        self._buffer = buffer

    def get_buffer(self, sizehint: int) -> memoryview:
        del sizehint
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._protocol.data_received(self._buffer[:nbytes].tobytes())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._protocol.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


def reader_for(protocol: asyncio.Protocol, *, has_tls: bool) -> asyncio.BaseProtocol:
    """What reads for the protocol, on one of a few connections: with TLS, each has a buffer of its own."""
    return TlsReadBuffer(protocol, memoryview(bytearray(BUFFER_BYTES))) if has_tls else protocol
