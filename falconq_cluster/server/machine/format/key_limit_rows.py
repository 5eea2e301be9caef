"""The stored limits of one partition key (machine/delivery/key_limits.py). The rules of `rows.py` apply."""

from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate


class KeyLimitRow(Row, frozen=True):
    key: str
    in_flight_max: int = 0
    """With 0, the topic's `maxInFlightPerKey` applies."""
    rate: Rate = NO_RATE
    """With `NO_RATE`, each consumer's `ratePerKey` applies."""


NO_KEY_LIMIT = KeyLimitRow("")
