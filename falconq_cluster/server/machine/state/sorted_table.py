"""A mapping whose order depends only on its keys.

A plain dict remembers the order of insertion. A running node has inserted in the order of the log, and a restarted one
in the order of the store, so a loop over a plain dict could make the two write different bytes (P18). Every table of
the state over which an operation loops is therefore a `SortedTable`.
"""

from bisect import bisect_left, insort
from collections.abc import ItemsView, Iterator, KeysView, MutableMapping, ValuesView
from typing import Any


class SortedTable[K: str | int, V](dict[K, V]):
    """Iterates in the order of its keys. It is a dict so that lookups, which every request makes, stay fast."""

    def __init__(self) -> None:
        super().__init__()
        self._keys: list[K] = []

    def __setitem__(self, key: K, value: V) -> None:
        if key not in self:
            insort(self._keys, key)
        super().__setitem__(key, value)

    def __delitem__(self, key: K) -> None:
        super().__delitem__(key)
        del self._keys[bisect_left(self._keys, key)]

    def __iter__(self) -> Iterator[K]:
        return iter(self._keys)

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._keys)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (), None, None, iter(self.items())

    def keys(self) -> KeysView[K]:  # type: ignore[override]
        return KeysView(self)

    def values(self) -> ValuesView[V]:  # type: ignore[override]
        return ValuesView(self)

    def items(self) -> ItemsView[K, V]:  # type: ignore[override]
        return ItemsView(self)

    def pop(self, key: K, *default: Any) -> Any:
        if key in self:
            del self._keys[bisect_left(self._keys, key)]
        return super().pop(key, *default)

    # The methods of dict would bypass the sorted keys.
    popitem = MutableMapping.popitem
    clear = MutableMapping.clear
    update = MutableMapping.update
    setdefault = MutableMapping.setdefault
