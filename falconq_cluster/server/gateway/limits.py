"""Limits of a node's HTTP server."""

from dataclasses import dataclass

from falconq_cluster.server.machine.stored_settings import Quotas


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayLimits:
    """Limits on clients; docs/reference/configuration.md has meanings and defaults."""

    body_bytes_max: int
    batch_bytes_max: int
    json_depth_max: int
    request_line_bytes_max: int
    header_bytes_max: int
    request_timeout_ms: int
    long_poll_ms_max: int
    connections_max: int
    requests_max: int
    client_probes_per_second: int
    publishes_max: int
    publish_wait_ms_max: int
    heavy_requests_max: int
    request_buffer_bytes_max: int
    keepalive_ms: int
    slow_request_ms: int
    watchers_max: int
    token_publishes_per_second: int
    token_bytes_per_second: int
    token_requests_max: int
    token_connections_max: int
    token_stored_bytes_max: int
    token_remembered_keys_max: int
    token_in_flight_max: int
    token_polls_max: int

    @property
    def token_quotas(self) -> Quotas:
        """The default quotas, which apply where a token sets none of its own."""
        return Quotas(
            publishes_per_second=self.token_publishes_per_second,
            bytes_per_second=self.token_bytes_per_second,
            requests=self.token_requests_max,
            stored_bytes=self.token_stored_bytes_max,
            remembered_keys=self.token_remembered_keys_max,
            in_flight=self.token_in_flight_max,
        )

    @property
    def forward_bytes_max(self) -> int:
        """A forward may be as large as a batch, and as any other request."""
        return max(self.body_bytes_max, self.batch_bytes_max)
