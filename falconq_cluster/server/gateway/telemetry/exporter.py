"""Sends spans to a collector, over OTLP/HTTP."""

import os
from functools import cache
from typing import Any

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace.export import SpanExporter
from requests import Session
from requests.adapters import HTTPAdapter

from falconq_cluster.common.trust import client_context

SEND_TIMEOUT_S = 5.0
CREDENTIAL_PROVIDERS = (
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER",
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_TRACES_CREDENTIAL_PROVIDER",
)
"""Each of these variables names a plugin that brings its own session."""


def exporter_to(url: str) -> SpanExporter:
    """Returns an OTLP/HTTP exporter. It honours the `OTEL_EXPORTER_OTLP_…` variables, such as those for headers."""
    session = None if any(map(os.environ.get, CREDENTIAL_PROVIDERS)) else _Session()
    return OTLPSpanExporter(endpoint=url, timeout=SEND_TIMEOUT_S, session=session)


class _Session(Session):
    """Trusts the CA that `OTEL_EXPORTER_OTLP_CERTIFICATE` names, which the exporter puts into `verify`."""

    def __init__(self) -> None:
        super().__init__()
        self.mount("https://", _TrustingAdapter())

    def merge_environment_settings(self, url: Any, proxies: Any, stream: Any, verify: Any, cert: Any) -> Any:
        # Without a value here, `REQUESTS_CA_BUNDLE` would take the place of the session's CA.
        return super().merge_environment_settings(url, proxies, stream, verify or self.verify, cert)


class _TrustingAdapter(HTTPAdapter):
    """Verifies the collector with our context, because the one that urllib3 makes refuses many private CAs."""

    def __init__(self) -> None:
        super().__init__()
        self._context_for = cache(client_context)  # Each new context would get its own pool of connections.

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> tuple[Any, Any]:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**pool, "ssl_context": self._context_for(pool.get("ca_certs"))}
