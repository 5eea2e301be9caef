"""Transfer of a whole store to another node, in chunks over the bulk connection (P8).

Rules:
- The number of chunks in flight or waiting to be written is limited, so both sides buffer a bounded number of bytes and
  latency costs little.
- One chunk is read and sent per loop iteration.
- A chunk that does not match the running digest ends the pull; the current store stays unchanged until the whole
  snapshot is verified.
- One pull runs at a time, and a served transfer without requests is closed.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from falconq_cluster.server.raft.frames import Frame, SnapshotChunk, SnapshotFailed, SnapshotFetch
from falconq_cluster.server.raft.snapshots.incoming import IncomingStore
from falconq_cluster.server.storage.store import StoreSnapshot

KEY_SPACE_END = b"\xff" * 64
IDLE_MS = 10_000
"""A transfer without a request or chunk for this long is over."""
WINDOW_CHUNKS = 16
"""Chunks in flight or waiting to be written: 4 MiB, which is 40 MB/s over a round trip of 100 ms."""
CHUNK_PAIRS_MAX = 2_000
"""The receiver may have to check a whole window in one loop iteration, which takes about 30 ms with so many pairs."""
WINDOW_BYTES = 4 * 1024 * 1024
"""Limit for the bytes of all those chunks: a large value makes its chunk larger than usual."""
STILL_HERE_MS = 1000
"""A puller that needs no chunks keeps its transfer open with a request at this interval."""
SILENCE_MS = 2000
"""A missing chunk is requested again after this long, then after twice as long, and so on."""


@dataclass(slots=True)
class Frozen:
    """The content of a transfer: a frozen store."""

    snapshot: StoreSnapshot
    index: int
    term: int
    """Term of the last entry in it."""
    size_bytes: int


@dataclass(slots=True)
class _Serving:
    transfer_id: int
    frozen: Frozen
    pairs: Iterator[tuple[bytes, bytes]]
    last_used_ms: int
    next_number: int = 0
    """Number of the next chunk to read."""
    is_read: bool = False
    """Whether the last chunk has been read."""
    wanted: deque[int] = field(default_factory=deque)
    """Numbers of the requested chunks that are not sent yet."""
    recent: deque[tuple[SnapshotChunk, int]] = field(default_factory=lambda: deque(maxlen=WINDOW_CHUNKS))
    """(chunk, bytes) of the latest chunks, which may be requested again."""
    written_count: int = 0
    """Chunks that the puller has written: it requests one more for each that it writes."""
    is_sending: bool = False
    digest: hashlib.blake2b = field(default_factory=lambda: hashlib.blake2b(digest_size=16))

    @property
    def may_send(self) -> bool:
        """Whether the next requested chunk may be sent now: as a repeat, or because the window has room."""
        in_flight = sum(size for chunk, size in self.recent if chunk.number >= self.written_count)
        return self.wanted[0] < self.next_number or in_flight < WINDOW_BYTES


@dataclass(slots=True)
class _Pin:
    index: int
    size_bytes: int
    last_used_ms: int


class SnapshotServer:
    """Serves frozen stores, one transfer per peer."""

    def __init__(
        self,
        *,
        freeze: Callable[[], Frozen | None],
        send_bulk: Callable[[str, Frame], None],
        now_ms: Callable[[], int],
        soon: Callable[[Callable[[], None]], None],
        chunk_bytes: int,
    ) -> None:
        """`freeze` returns None when this node serves no snapshots; `soon` calls back in the next loop iteration."""
        self._freeze = freeze
        self._send_bulk = send_bulk
        self._now_ms = now_ms
        self._soon = soon
        self._chunk_bytes = chunk_bytes
        self._serving: dict[str, _Serving] = {}
        self._pins: dict[str, _Pin] = {}

    def pinned_index(self, journal_bytes: int) -> int | None:
        """The lowest snapshot index of all transfers whose snapshot is at least as large as the journal.

        A transfer pins its index until IDLE_MS after its last request, so that the puller can install the snapshot and
        get the entries after it: otherwise it would always need another snapshot. A journal larger than the snapshot
        costs more to keep and send than the next snapshot does.
        """
        now = self._now_ms()
        self._pins = {peer: pin for peer, pin in self._pins.items() if now - pin.last_used_ms <= IDLE_MS}
        held = [pin.index for pin in self._pins.values() if journal_bytes <= pin.size_bytes]
        return min(held, default=None)

    def fetch_received(self, peer: str, frame: SnapshotFetch) -> None:
        """Send the requested chunks; a request for chunk 0 of an unknown transfer starts it."""
        serving = self._serving.get(peer)
        if serving is None or serving.transfer_id != frame.transfer_id:
            serving = self._start(peer, frame.transfer_id) if frame.number == 0 and frame.count else None
            if serving is None:
                self._send_bulk(peer, SnapshotFailed(frame.transfer_id, "the transfer is not known here"))
                return
        serving.last_used_ms = self._now_ms()
        self._pins[peer] = _Pin(serving.frozen.index, serving.frozen.size_bytes, serving.last_used_ms)
        serving.written_count = max(serving.written_count, frame.number + frame.count - WINDOW_CHUNKS)
        for number in range(frame.number, frame.number + min(frame.count, WINDOW_CHUNKS)):
            if number not in serving.wanted and len(serving.wanted) < 2 * WINDOW_CHUNKS:
                serving.wanted.append(number)
        self._send_next(peer, serving)

    def peer_lost(self, peer: str) -> None:
        """Close the transfer of a peer whose connection is gone."""
        self._close(peer)

    def close_idle(self) -> None:
        """Close transfers without a request for IDLE_MS."""
        now = self._now_ms()
        for peer in [peer for peer, serving in self._serving.items() if now - serving.last_used_ms > IDLE_MS]:
            self._close(peer)

    def close(self) -> None:
        """Close all transfers, because this node no longer leads or its store was replaced."""
        for peer in list(self._serving):
            self._close(peer)

    def _start(self, peer: str, transfer_id: int) -> _Serving | None:
        self._close(peer)
        frozen = self._freeze()
        if frozen is None:
            return None
        serving = _Serving(transfer_id, frozen, frozen.snapshot.scan(b"", KEY_SPACE_END), self._now_ms())
        self._serving[peer] = serving
        return serving

    def _send_next(self, peer: str, serving: _Serving) -> None:
        if serving.wanted and serving.may_send and not serving.is_sending:
            serving.is_sending = True
            self._soon(lambda: self._send(peer, serving))

    def _send(self, peer: str, serving: _Serving) -> None:
        """Send one chunk; the next one waits for the next loop iteration."""
        serving.is_sending = False
        if self._serving.get(peer) is not serving or not serving.wanted:
            return
        number = serving.wanted.popleft()
        if number == serving.next_number and not serving.is_read:
            serving.recent.append(self._next_chunk(serving))
        for chunk, _size in serving.recent:
            if chunk.number == number:
                self._send_bulk(peer, chunk)
        self._send_next(peer, serving)

    def _next_chunk(self, serving: _Serving) -> tuple[SnapshotChunk, int]:
        """The next chunk and its size in bytes."""
        pairs: list[tuple[bytes, bytes]] = []
        size = 0
        serving.is_read = True
        for key, value in serving.pairs:
            pairs.append((key, value))
            add_to_digest(serving.digest, key, value)
            size += len(key) + len(value)
            if size >= self._chunk_bytes or len(pairs) == CHUNK_PAIRS_MAX:
                serving.is_read = False
                break
        number = serving.next_number
        serving.next_number += 1
        if serving.is_read:
            serving.frozen.snapshot.close()
        frozen, digest = serving.frozen, serving.digest.digest()
        chunk = SnapshotChunk(serving.transfer_id, number, frozen.index, frozen.term, pairs, serving.is_read, digest)
        return replace(chunk, seal=seal_of(chunk)), size

    def _close(self, peer: str) -> None:
        serving = self._serving.pop(peer, None)
        if serving is not None:
            serving.frozen.snapshot.close()


def add_to_digest(digest: hashlib.blake2b, key: bytes, value: bytes) -> None:
    """Add one pair to the digest; lengths separate key and value."""
    digest.update(len(key).to_bytes(4, "little") + key + len(value).to_bytes(4, "little") + value)


def seal_of(chunk: SnapshotChunk) -> bytes:
    """Returns a hash of the chunk's fields that its digest does not cover.

    Without it, one flipped bit could mark any chunk as the last one.
    """
    around = f"{chunk.number} {chunk.index} {chunk.term} {chunk.is_last} ".encode() + chunk.digest
    return hashlib.blake2b(around, digest_size=16).digest()


@dataclass(slots=True)
class SnapshotPull:
    """One snapshot that is being pulled."""

    source: str
    term: int
    """The term of the leader's offer; the snapshot may be installed only in this term and under this leader (S22)."""
    transfer_id: int
    store: IncomingStore
    last_chunk_ms: int
    last_asked_ms: int = 0
    silence_ms: int = SILENCE_MS
    """Missing chunks are requested again after this long without a chunk."""
    next_number: int = 0
    """Number of the next chunk to arrive."""
    asked_to: int = 0
    """All chunks below this number were requested."""
    written_count: int = 0
    index: int = 0
    last_term: int = 0
    pairs_count: int = 0
    size_bytes: int = 0
    digest: hashlib.blake2b = field(default_factory=lambda: hashlib.blake2b(digest_size=16))
    is_whole: bool = False


class SnapshotPuller:
    """Pulls one snapshot at a time into a fresh store."""

    def __init__(
        self,
        *,
        incoming_store: Callable[[], IncomingStore],
        send_bulk: Callable[[str, Frame], None],
        now_ms: Callable[[], int],
        whole: Callable[[SnapshotPull], None],
    ) -> None:
        self._incoming_store = incoming_store
        self._send_bulk = send_bulk
        self._now_ms = now_ms
        self._whole = whole
        self._transfer_id = 0
        self.pull: SnapshotPull | None = None

    def start(self, *, source: str, term: int) -> None:
        """Start a pull from the source, unless it is running; any other pull is abandoned."""
        running = self.pull
        if running is not None and (running.source, running.term) == (source, term):
            return
        self.give_up()
        self._transfer_id += 1
        self.pull = SnapshotPull(source, term, self._transfer_id, self._incoming_store(), self._now_ms())
        self._ask(self.pull)

    def bytes_arrived(self, peer: str) -> None:
        """Any bytes from the source are progress, even of a repeated chunk: the wanted ones wait behind them."""
        if self.pull is not None and self.pull.source == peer:
            self.pull.last_chunk_ms = self._now_ms()

    def chunk_received(self, peer: str, chunk: SnapshotChunk) -> str | None:
        """Check and write a chunk; returns the reason when the pull was abandoned, else None."""
        pull = self.pull
        self.bytes_arrived(peer)
        if pull is None or pull.source != peer or pull.transfer_id != chunk.transfer_id:
            return None
        if pull.is_whole or chunk.number != pull.next_number:
            return None
        if chunk.seal != seal_of(chunk):
            self.give_up()
            return f"chunk {chunk.number} from {peer} does not fit its seal"
        for key, value in chunk.pairs:
            add_to_digest(pull.digest, key, value)
            pull.size_bytes += len(key) + len(value)
        if pull.digest.digest() != chunk.digest:
            self.give_up()
            return f"chunk {chunk.number} from {peer} does not fit its digest"
        pull.index, pull.last_term = chunk.index, chunk.term
        pull.pairs_count += len(chunk.pairs)
        pull.next_number += 1
        pull.is_whole = chunk.is_last
        pull.store.write(chunk.pairs, lambda: self._written(pull))
        if pull.is_whole:
            self._whole(pull)
        return None

    def failed(self, peer: str, frame: SnapshotFailed) -> None:
        """Abandon the pull that its source reports as failed."""
        pull = self.pull
        if pull is not None and (pull.source, pull.transfer_id) == (peer, frame.transfer_id) and not pull.is_whole:
            self.give_up()

    def source_lost(self, peer: str) -> None:
        """Abandon an incomplete pull whose source has lost or replaced its connection: it will not continue."""
        pull = self.pull
        if pull is not None and pull.source == peer and not pull.is_whole:
            self.give_up()

    def check_idle(self) -> None:
        """Request missing chunks again, abandon a pull without chunks for IDLE_MS, and keep a waiting transfer open."""
        pull = self.pull
        if pull is None:
            return
        now = self._now_ms()
        is_waiting = not pull.is_whole and pull.next_number < pull.asked_to
        if is_waiting and now - pull.last_chunk_ms > IDLE_MS:
            self.give_up()
        elif is_waiting and now - pull.last_chunk_ms >= pull.silence_ms:
            pull.silence_ms *= 2
            self._send_fetch(pull, pull.next_number, pull.asked_to)
        elif now - pull.last_asked_ms >= STILL_HERE_MS:
            self._send_fetch(pull, pull.next_number, pull.next_number)

    def give_up(self) -> None:
        """Abandon the pull and discard its store."""
        pull = self.pull
        self.pull = None
        if pull is not None:
            pull.store.discard()

    def _written(self, pull: SnapshotPull) -> None:
        pull.written_count += 1
        if not pull.is_whole:
            self._ask(pull)

    def _ask(self, pull: SnapshotPull) -> None:
        asked_to, pull.asked_to = pull.asked_to, pull.written_count + WINDOW_CHUNKS
        if pull.next_number == asked_to:
            # No chunk was in flight, so the wait for the next one starts now.
            pull.last_chunk_ms = self._now_ms()
        self._send_fetch(pull, asked_to, pull.asked_to)

    def _send_fetch(self, pull: SnapshotPull, number: int, stop: int) -> None:
        pull.last_asked_ms = self._now_ms()
        self._send_bulk(pull.source, SnapshotFetch(pull.transfer_id, number, stop - number))
