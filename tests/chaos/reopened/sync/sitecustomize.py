"""A node that started with this on its path answers before its journal is synced: it never syncs what it appends."""

from typing import Any

from falconq_cluster.server.node import node
from falconq_cluster.server.raft.journal.segments import JournalWriter

with_sync = JournalWriter.append


def forgetful(writer: JournalWriter, *arguments: Any, **named: Any) -> Any:
    steps, number, positions = with_sync(writer, *arguments, **named)
    return steps[:-1], number, positions


JournalWriter.append = forgetful  # type: ignore[method-assign, assignment]
# Else the node finds its journal empty and refuses to start, and the judge never sees the loss.
node.refuse_lost_journal = lambda *_: None
