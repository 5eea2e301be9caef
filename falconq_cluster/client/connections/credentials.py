"""The client's access token, and the certificates that it trusts."""

import contextvars
import inspect
import ssl
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from falconq_cluster.common.text import read_text
from falconq_cluster.common.trust import client_context

Token = str | Path | Callable[[], str]


@dataclass(frozen=True)
class Credentials:
    """An access token and a certificate authority."""

    token: Token | None = field(default=None, repr=False)
    """A file is read for each request, because Kubernetes renews tokens. Only its first word is used, because a node's
    file has two admin tokens during a rotation. While the file is empty or missing, the last token is used.
    A function is called for each request."""
    ca_file: str | None = None
    """A file of PEM certificates. None trusts the system's authorities. New connections use a changed file, and the
    last certificates while the file is empty or missing."""
    _last_read: dict[str, str] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if inspect.iscoroutinefunction(self.token):
            raise TypeError("a token function must be a plain one; it runs in a thread, so it may block")

    def call_function(self) -> Future[Mapping[str, str] | OSError]:
        """Calls the token function in a thread that may hang, and returns the headers or why there are none."""
        result: Future[Mapping[str, str] | OSError] = Future()
        result.set_running_or_notify_cancel()

        def call() -> None:
            assert callable(self.token)
            try:
                token = self.token()
                if not isinstance(token, str):
                    raise TypeError(f"it returned {type(token).__name__}, not a string")
                self._last_read.update(headers := _header(token))
                result.set_result(headers)
            except BaseException as error:  # noqa: BLE001 (the request fails, and is retried)
                result.set_result(OSError(f"the token function failed: {error!r}"))

        threading.Thread(target=contextvars.copy_context().run, args=(call,), name="falconq-token", daemon=True).start()
        return result

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers for a token that is a string or a file. Raises: ValueError if it is invalid or cannot be read."""
        if not isinstance(self.token, Path):
            return self._fixed
        try:
            words = read_text(self.token).split()
        except OSError as error:
            if not self._last_read:
                raise ValueError(f"the token in {self.token} can't be read: {error.strerror}") from error
            words = []
        if words:
            self._last_read.update(_header(words[0]))
        elif not self._last_read:
            raise ValueError(f"the token file {self.token} is empty")
        return dict(self._last_read)

    @property
    def last_token(self) -> str | None:
        """A fixed token, or the one that the file or the function has last given."""
        if isinstance(self.token, str):
            return self.token
        return self._last_read.get("Authorization", "").removeprefix("Bearer ") or None

    @cached_property
    def _fixed(self) -> Mapping[str, str]:
        return _header(self.token) if isinstance(self.token, str) else {}

    @property
    def tls(self) -> ssl.SSLContext:
        """The context for a new connection to an https address. Raises: OSError if `ca_file` was never readable."""
        return self._authorities.context()

    @cached_property
    def _authorities(self) -> _Authorities:
        return _Authorities(self.ca_file)


class _Authorities:
    """Builds a TLS context again only when its file has changed, because that takes milliseconds."""

    def __init__(self, ca_file: str | None) -> None:
        self._ca_file = ca_file
        self._loaded = self._version(), client_context(ca_file)

    def context(self) -> ssl.SSLContext:
        with suppress(OSError):
            if (version := self._version()) not in (None, self._loaded[0]):
                self._loaded = version, client_context(self._ca_file)
        return self._loaded[1]

    def _version(self) -> tuple[int, int, int] | None:
        """It is None without a regular file, because a pipe can be read only once."""
        if not self._ca_file or not (path := Path(self._ca_file)).is_file():
            return None
        status = path.stat()
        return status.st_mtime_ns, status.st_size, status.st_ino


def headers_of(called: Future[Mapping[str, str] | OSError]) -> Mapping[str, str]:
    """Returns the headers from `call_function`. Raises: OSError if the token function has failed or still runs."""
    headers = called.result() if called.done() else OSError("the token function did not return in time")
    if isinstance(headers, OSError):
        raise headers
    return headers


def _header(token: str) -> Mapping[str, str]:
    if not token:
        raise ValueError("the token is empty; check where it comes from")
    if not token.isascii() or not token.isprintable() or " " in token:
        raise ValueError("the token has characters that no token has; check where it comes from")
    return {"Authorization": f"Bearer {token}"}
