"""Asks the node what a change would remove, so that a command can say so before it makes the change."""

import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.connections.exchange import Call


def is_interactive() -> bool:
    """Whether a person can answer a question. A script is not asked about a seek or a setting."""
    return sys.stdin.isatty()


def dry_run(client: Client, call: Call[Any]) -> dict[str, Any]:
    """Sends a call that has no query with `dryRun`, and returns the response."""
    from falconq_cluster.client.calls.building import as_dictionary

    return client.ask(as_dictionary(replace(call, target=f"{call.target}?dryRun=true")))
