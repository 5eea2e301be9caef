"""`falconq ready` and `falconq may-stop` check the node on this machine, for orchestrators and scripts."""

from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.shell.options import duration_option
from falconq_cluster.cli.shell.output import echo, stop
from falconq_cluster.common.errors import EXIT_CONFIGURATION, ConfigurationError

if TYPE_CHECKING:
    from falconq_cluster.server.config.probe import ProbeSettings

HttpAddress = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Address of the node. Defaults to that of 'falconq serve'.")
]


def ready(*, http_address: HttpAddress = None) -> None:
    """Check whether the local node accepts requests.

    If it does not, the reasons are printed and the exit code is 1.

    Examples:
        falconq ready --http-address 127.0.0.1:8081
    """
    from falconq_cluster.server.node import probe

    node = _local_node(http_address)
    result = probe.is_ready(node.http_address, has_tls=node.http_cert_file is not None)
    echo(*["ready"] if result.holds else result.reasons)
    raise typer.Exit(0 if result.holds else 1)


def may_stop(
    *,
    http_address: HttpAddress = None,
    wait_s: Annotated[float, duration_option("--wait-s", "Wait up to this long for the other nodes.")] = 0,
    serve_on_s: Annotated[
        float, duration_option("--serve-on-s", "Wait at least this long, so that clients can move to other nodes.")
    ] = 0,
) -> None:
    """Check whether the cluster can do without the local node.

    If it can't, the reasons are printed and the exit code is 1.

    Examples:
        falconq may-stop --wait-s 2m
    """
    from falconq_cluster.server.node import probe

    node = _local_node(http_address)
    has_tls = node.http_cert_file is not None
    result = probe.may_stop(node.http_address, has_tls=has_tls, serve_on_s=serve_on_s, wait_s=wait_s)
    echo(*["it may be stopped"] if result.holds else result.reasons)
    raise typer.Exit(0 if result.holds else 1)


def _local_node(http_address: str | None) -> ProbeSettings:
    from falconq_cluster.server.config.probe import load_probe_settings

    try:
        return load_probe_settings({"http_address": http_address})
    except ConfigurationError as error:
        raise stop(str(error), EXIT_CONFIGURATION) from error
