"""A key-value store on a simulated disk, which implements `storage.store.Store`.

Batches are atomic. A crash keeps a prefix of them that includes every flushed batch (rule P1 of
docs/internals/protocol.md). A snapshot is a full copy, because simulated states are small. Using a retired or closed
store raises an error, and so does a read of its process that reaches a damaged key.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from falconq_cluster.server.storage.store import Change, StoreClosedError, StoreDamageError
from tests.sim.world.disk import MARKER_DELIMITER, SimDisk, SimFileSystem, markers_in
from tests.sim.world.disk_tree import StoreImage
from tests.sim.world.time import Process


class _Reads:
    """The read methods that a store and its snapshots share."""

    _image: StoreImage
    _data: dict[bytes, bytes]
    _keys: list[bytes]
    is_retired = False
    read_count = 0
    """The rows that were read, and the seeks."""

    def meet(self, key: bytes) -> None:
        """Raises StoreDamageError if the key is damaged."""
        raise NotImplementedError

    def check_open(self) -> None:
        """Raises StoreClosedError if the store or snapshot is retired."""
        if self.is_retired:
            raise StoreClosedError("this store is retired")

    def get(self, key: bytes) -> bytes | None:
        self.check_open()
        self.read_count += 1
        if self._image.damage is not None:
            self.meet(key)
        return self._data.get(key)

    def scan_keys(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        self.check_open()
        keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, stop)]
        return self._steps(keys[::-1] if reverse else keys)

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self.check_open()
        keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, stop)]
        data = self._data
        pairs = [(key, data[key]) for key in keys]
        return self._steps(pairs[::-1] if reverse else pairs)

    def _steps(self, found: list[Any]) -> Iterator[Any]:
        self.read_count += 1
        for each in found:
            self.read_count += 1
            if self._image.damage is not None:
                self.meet(each[0] if isinstance(each, tuple) else each)
            yield each


class SimSnapshot(_Reads):
    def __init__(self, image: StoreImage, meet: Callable[[bytes], None]) -> None:
        self._image = image
        self._data = dict(image.data)
        self._keys = list(image.keys)
        self.meet = meet

    def _steps(self, found: list[Any]) -> Iterator[Any]:
        """Checks at every step, because a scan of a snapshot spans many events and may outlive the store."""
        for each in found:
            self.check_open()
            self.meet(each[0] if isinstance(each, tuple) else each)
            yield each

    def close(self) -> None:
        self.is_retired = True


class SimStore(_Reads):
    """One process's handle on a store."""

    def __init__(
        self,
        process: Process,
        disk: SimDisk,
        files: SimFileSystem,
        path: str,
        on_trouble: Callable[[StoreDamageError], None] = lambda _error: None,
    ) -> None:
        directory = files.directory(path)
        if directory.store is None:
            directory.store = StoreImage()
        self._image = directory.store
        self._data = self._image.data
        self._keys = self._image.keys
        self._process = process
        self._disk = disk
        self._is_closed = False
        self._snapshots: list[SimSnapshot] = []
        self._path = path
        self._on_trouble = on_trouble
        if self._image.damage is not None and self._image.damage.is_at_open:
            raise StoreDamageError(path, "it can't be opened")

    def meet(self, key: bytes) -> None:
        damage, process = self._image.damage, self._process
        if damage is not None and damage.key == key and process.world.current is process:
            error = StoreDamageError(self._path, "a row can't be read")
            self._on_trouble(error)
            process.touch("read of damage")
            raise error

    def check(self) -> Iterator[int]:
        for _ in range(2):
            self._process.touch("store check")
            self._check_not_closed()
            yield 100_000
        if self._image.damage is not None:
            raise StoreDamageError(self._path, "the check has found it")

    def _check_not_closed(self) -> None:
        if self._is_closed:
            raise StoreClosedError("this store is closed")

    def write(self, changes: Sequence[Change]) -> None:
        self._process.touch("store write")
        self.check_open()
        data, keys = self._data, self._keys
        before: dict[bytes, bytes | None] = {}
        markers: set[bytes] = set()
        for key, value in changes:
            old = data.get(key)
            before.setdefault(key, old)
            if value is None:
                if old is not None:
                    del data[key]
                    del keys[bisect_left(keys, key)]
                continue
            if old is None:
                if keys and key > keys[-1]:
                    keys.append(key)
                else:
                    insort(keys, key)
            data[key] = value
            if MARKER_DELIMITER in value:
                markers.update(markers_in(value))
        self._image.undo.append(before)
        self._image.flushed_markers.append(markers)

    def flush(self) -> None:
        self._process.touch("store flush")
        self._check_not_closed()
        self._image.undo.clear()
        for markers in self._image.flushed_markers:
            self._disk.durable_markers |= markers
        self._image.flushed_markers.clear()
        self._process.touch("store flushed")

    def snapshot(self) -> SimSnapshot:
        self._process.touch("store snapshot")
        self.check_open()
        self._snapshots = [each for each in self._snapshots if not each.is_retired]
        self._snapshots.append(SimSnapshot(self._image, self.meet))
        return self._snapshots[-1]

    def approximate_bytes(self, start: bytes, stop: bytes) -> int:
        self.check_open()
        keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, stop)]
        self.read_count += 1 + len(keys)
        return sum(len(key) + len(self._data[key]) for key in keys)

    @property
    def has_snapshots(self) -> bool:
        return False

    @property
    def is_behind(self) -> bool:
        return False

    @property
    def is_nearly_behind(self) -> bool:
        return False

    def drop_history(self, bytes_min: int) -> None:
        """This store keeps no records of its work."""

    def compact(self, start: bytes, stop: bytes, bytes_max: int | None = None) -> None:
        self._process.touch("store compact")
        self._check_not_closed()

    def pairs(self) -> dict[bytes, bytes]:
        """Returns a copy of all keys and values."""
        return dict(self._data)

    def retire(self) -> None:
        self.is_retired = True
        for snapshot in self._snapshots:
            snapshot.close()

    def close(self) -> None:
        if self._is_closed:
            return
        if self._process.is_alive:
            self.flush()
        self.discard()

    def discard(self) -> None:
        self.retire()
        self._is_closed = True
