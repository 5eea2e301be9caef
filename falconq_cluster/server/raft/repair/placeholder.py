"""The store of a node under repair, which is empty and takes no writes (P27).

To the layers above Raft, the node therefore looks like one with a new disk, which they know not to rely on.
"""

# ruff: noqa: ARG002 (the arguments are those of `Store`)

from collections.abc import Iterator, Sequence
from typing import NoReturn

from falconq_cluster.server.storage.store import Change, StoreClosedError


class PlaceholderStore:
    """Implements `Store` without files."""

    has_snapshots = is_behind = is_nearly_behind = False

    def get(self, key: bytes) -> None:
        return None

    def write(self, changes: Sequence[Change]) -> NoReturn:
        raise StoreClosedError("a store under repair takes no writes")

    def snapshot(self) -> NoReturn:
        raise StoreClosedError("a store under repair has nothing to copy")

    def approximate_bytes(self, start: bytes, stop: bytes) -> int:
        return 0

    def _yield_nothing(self, *_arguments: object, **_options: object) -> Iterator[NoReturn]:
        return iter(())

    def _do_nothing(self, *_arguments: object, **_options: object) -> None:
        """There are no files."""

    scan = scan_keys = check = check_indexes = _yield_nothing
    flush = compact = drop_history = retire = close = discard = _do_nothing
