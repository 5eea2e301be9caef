"""Reads messages in flight from the store: all at once, or for a moving topic over several entries."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import islice

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow, LeaseRunRow
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.lease_runs import LeaseRun
from falconq_cluster.server.machine.state.leases_in_flight import InFlight, InFlightCount
from falconq_cluster.server.storage.store import Reader

LEASE_TABLES = (keys.LEASE, keys.LEASE_RUN)


def read_leases(pairs: Iterable[tuple[bytes, bytes]], in_flight_of: Callable[[int, int], InFlight | None]) -> None:
    """Adds stored rows of `LEASE_TABLES` to their consumers' messages in flight.

    `in_flight_of` takes the numbers of a topic and a consumer. If it returns None, the row is skipped.
    """
    for key, value in pairs:
        topic, consumer, partition, offset = keys.read_lease_key(key)
        if (in_flight := in_flight_of(topic, consumer)) is None:
            continue
        if key.startswith(keys.LEASE):
            in_flight.put(partition, offset, decode_row(value, InFlightRow))
        else:
            in_flight.put_run(LeaseRun.of_row(partition, offset, decode_row(value, LeaseRunRow)))


class PreloadedLeases:
    """The leases of a topic that is moving to this shard, which are read in parts before the topic itself is loaded.

    This is only a cache, and no total counts its messages. A node that restarts reads them again, with the same result.
    """

    def __init__(self, topic: int) -> None:
        self.topic = topic
        self.by_consumer: defaultdict[int, InFlight] = defaultdict(lambda: InFlight(InFlightCount()))
        self._unread = [keys.topic_range(table, topic) for table in LEASE_TABLES]

    def read(self, reader: Reader, count_max: int | None = None) -> None:
        """Reads up to this many further rows of each table, or all of them."""
        for position, (start, stop) in enumerate(self._unread):
            if pairs := list(islice(reader.scan(start, stop), count_max)):
                read_leases(pairs, lambda _, consumer: self.by_consumer[consumer])
                self._unread[position] = pairs[-1][0] + b"\0", stop
