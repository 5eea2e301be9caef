"""Refuses to listen on a public address without TLS and authentication."""

from falconq_cluster.common.addresses import Address


def check_for_clients(setting: str, address: Address | None, *, has_tls: bool, has_tokens: bool) -> None:
    """Checks an address for clients. Raises ValueError, which says what is missing."""
    missing = [] if has_tls else ["TLS (http_cert_file, http_key_file)"]
    missing += [] if has_tokens else ["access control (admin_token_file)"]
    if missing and address is not None and not address.is_loopback:
        raise ValueError(
            f"{setting} is {address}, which other machines can reach, and there is no {' and no '.join(missing)}: "
            "set that, bind to 127.0.0.1, or pass --insecure if the network is trusted"
        )


def check_for_nodes(address: Address, *, is_trusted: bool, has_secret: bool, setting: str = "raft_address") -> None:
    """Checks an address at which nodes connect without TLS. Raises ValueError, which says what is missing."""
    if address.is_loopback:
        return
    if not is_trusted:
        raise ValueError(
            f"{setting} is {address}, which other machines can reach, and there is no TLS between nodes "
            "(raft_cert_file, raft_key_file, raft_ca_file): set that, bind to 127.0.0.1, or pass --insecure if "
            "the network is trusted"
        )
    if not has_secret:
        raise ValueError(
            f"{setting} is {address}, which other machines can reach: set FALCONQ_CLUSTER_SECRET or "
            "FALCONQ_CLUSTER_SECRET_FILE to the same secret on all nodes, so that only they can join"
        )
