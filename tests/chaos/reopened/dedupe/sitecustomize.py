"""A node that started with this on its path does not recognise a repeat."""

from typing import TYPE_CHECKING

from falconq_cluster.server.machine.operations import dedupe

if TYPE_CHECKING:
    from falconq_cluster.server.machine.commands.append import DedupeId
    from falconq_cluster.server.machine.transaction import Transaction


def forgetful(tx: Transaction, topic: int, dedupe_id: DedupeId) -> None:
    return None


dedupe._remembered = forgetful
