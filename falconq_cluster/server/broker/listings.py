"""Makes a paged list of messages end where it ended when its first page was read.

A reader can extend the list that it follows, as when it retries dead jobs that die again. So each page's token carries
the list's end, which is the first part of the highest id at that time, and messages with later ids are left out.
"""

from falconq_cluster.server.broker.engine import BrokerEngine


def present_end(engine: BrokerEngine) -> int:
    """Returns the end for a list whose first page is read now: the first part of the highest message id so far."""
    return engine.machine.id_index


def is_beyond(message_id: str, end: int | None) -> bool:
    return end is not None and int(message_id.partition(".")[0]) > end
