"""Raises a log's ids above those that another log has issued under the same topic names (P14)."""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.machine.commands.base import Done, Refused
from falconq_cluster.machine.commands.cluster import RaiseIds
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.operations.preamble import expired
from falconq_cluster.machine.transaction import Transaction

RAISED_INDEX_MAX = 9 * 10**12
"""This leaves 10^12 entries until ids outgrow the 13 digits that they have in the sequence numbers of SQS."""


def raise_ids(tx: Transaction, operation: RaiseIds) -> Done | Refused:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if operation.id_index > RAISED_INDEX_MAX:
        return Refused("precondition_failed", f"ids can't be raised to {operation.id_index}, beyond {RAISED_INDEX_MAX}")
    if operation.id_index > tx.id_index:
        tx.id_index = operation.id_index
        tx.state.imports = replace(tx.state.imports, id_shift=tx.id_index - tx.index)
        tx.put(keys.IMPORTS, tx.state.imports)
    return Done()
