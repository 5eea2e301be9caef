"""The pauses of a consumer and of its keys, as people read them."""

from itertools import islice

import msgspec

from falconq_cluster.server.machine.delivery.key_queues import key_hash
from falconq_cluster.server.machine.delivery.rates import key_usage
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import KeyUsageRow, Pause
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.storage.store import Reader

EXAMINED_MAX = 500
"""At most this many rows are read to find the paused keys. Keys that only have a rate's usage have such rows too."""


class PauseView(msgspec.Struct, frozen=True, gc=False):
    until_ms: int
    """This is a log time."""
    reason: str
    key: str | None
    """It is None for a pause of the whole consumer."""


class PauseViews(msgspec.Struct, frozen=True, gc=False):
    """Reads the pauses that last beyond an elapsed time."""

    reader: Reader
    elapsed_ms: int
    ahead_ms: int

    def of_consumer(self, consumer: ConsumerState) -> PauseView | None:
        return self._shown(consumer.pause, is_of_key=False)

    def of_key(self, topic: TopicState, consumer: ConsumerState, key: str | None) -> PauseView | None:
        if key is None or consumer.keys_paused_ms <= self.elapsed_ms:
            return None
        return self._shown(key_usage(BufferedRows(self.reader), topic, consumer, key_hash(key.encode())).pause)

    def of_keys(self, topic: TopicState, consumer: ConsumerState) -> tuple[list[PauseView], bool]:
        """Returns the pauses of keys, the longest first, and whether these are all."""
        if consumer.keys_paused_ms <= self.elapsed_ms:
            return [], True
        rows = self.reader.scan(*keys.consumer_range(keys.KEY_USAGE, topic.number, consumer.number))
        shown = [self._shown(decode_row(value, KeyUsageRow).pause) for _, value in islice(rows, EXAMINED_MAX)]
        return sorted(filter(None, shown), key=lambda each: -each.until_ms), len(shown) < EXAMINED_MAX

    def _shown(self, pause: Pause | None, *, is_of_key: bool = True) -> PauseView | None:
        if pause is None or pause.until_ms <= self.elapsed_ms:
            return None
        return PauseView(pause.until_ms + self.ahead_ms, pause.reason, pause.key if is_of_key else None)
