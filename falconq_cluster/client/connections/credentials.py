"""The client's access token, and the certificates that it trusts."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from falconq_cluster.text import check_pem_files, read_text


@dataclass(frozen=True)
class Credentials:
    """An access token and a certificate authority."""

    token: str | Path | None = field(default=None, repr=False)
    """A file is read for each request, because Kubernetes renews tokens. Only its first word is used, because a node's
    file has two admin tokens during a rotation. While the file is empty or missing, the last token is used."""
    ca_file: str | None = None
    """A file of PEM certificates. None trusts the system's authorities."""
    _last_read: dict[str, str] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers for a request. Raises: ValueError if the token is invalid or cannot be read."""
        if not isinstance(self.token, Path):
            return self._fixed
        try:
            words = read_text(self.token).split()
        except OSError as error:
            if not self._last_read:
                raise ValueError(f"the token in {self.token} can't be read: {error.strerror}") from error
            words = []
        if words or not self._last_read:
            self._last_read.update(_header(words[0] if words else ""))
        return dict(self._last_read)

    @cached_property
    def _fixed(self) -> Mapping[str, str]:
        return _header(self.token) if isinstance(self.token, str) else {}

    @cached_property
    def tls(self) -> ssl.SSLContext:
        """The context for https addresses. Raises: OSError if `ca_file` can't be read."""
        check_pem_files(self.ca_file)
        return ssl.create_default_context(cafile=self.ca_file)


def _header(token: str) -> Mapping[str, str]:
    if not token.isascii() or not token.isprintable() or " " in token or not token:
        raise ValueError("the token has characters that no token has; check where it comes from")
    return {"Authorization": f"Bearer {token}"}
