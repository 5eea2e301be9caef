"""Finds the node whose settings are in this command's environment, as inside a node's container.

The node's admin token is sent only to the address in the same settings.
"""

import socket
from contextlib import suppress
from dataclasses import replace
from urllib.parse import urlsplit

from falconq_cluster.cli.shell.discovery import RESPONSE_S
from falconq_cluster.cli.shell.targets import Target
from falconq_cluster.common.environment import variable
from falconq_cluster.common.errors import ConfigurationError

MARKS = ("FALCONQ_HTTP_ADDRESS", "FALCONQ_CONFIG")
"""Either variable shows that the environment describes a node."""


def find_own_node(given: Target) -> Target | None:
    """Returns the node as a target, or None if the environment describes none.

    A token or a CA file in `given` takes precedence over the node's.
    """
    if not any(map(variable, MARKS)):
        return None
    from falconq_cluster.server.config.probe import load_access_settings

    try:
        node = load_access_settings()
    except ConfigurationError:
        return None
    token = given.token
    with suppress(ValueError):  # A user who may not read the node's token gets the usual refusal.
        token = token or node.read_admin_token()
    ca_file = given.ca_file or (str(node.raft_ca_file) if node.http_cert_file and node.raft_ca_file else None)
    *preferred, last = node.urls
    url = next((each for each in preferred if not _lacks_name(each, ca_file)), last)
    # Direct requests are off, because network policies keep a node from reaching the HTTP ports of other shards.
    return replace(given, url=url, token=token, ca_file=ca_file, source="the node's settings", is_direct=False)


def _lacks_name(url: str, ca_file: str | None) -> bool:
    """Whether the node's certificate fails verification at this URL, as when it lacks the URL's host name.

    Any other failure gives False, because the command's real request will report it.
    """
    import ssl

    from falconq_cluster.common.trust import client_context

    parts = urlsplit(url)
    try:
        context = client_context(ca_file)
        with socket.create_connection((parts.hostname, parts.port or 0), RESPONSE_S) as connection:
            context.wrap_socket(connection, server_hostname=parts.hostname).close()
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)
    return False
