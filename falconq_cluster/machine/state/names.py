"""Names of topics and consumers: the accepted pattern, and tables sorted by name.

Rules:
- Names become parts of keys, so each is validated here first.
- Reading one page of a table does not scan the rest.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")

NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,199}"

_NAME = re.compile(NAME_PATTERN)
_AFTER_ALL = "\x7f"
"""Sorts after every character of a name."""


def is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


class Named(dict[str, T]):
    """A dict that also keeps its names sorted. Supports only setting and deleting single items."""

    def __init__(self) -> None:
        super().__init__()
        self.sorted_names: list[str] = []
        """For reading only."""

    def __setitem__(self, name: str, thing: T) -> None:
        if name not in self:
            insort(self.sorted_names, name)
        super().__setitem__(name, thing)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        del self.sorted_names[bisect_left(self.sorted_names, name)]

    def matching(self, patterns: Iterable[str]) -> Iterator[str]:
        """Each name that fits one of the patterns, once: a name fits itself, and `orders.*` all that begin so."""
        names, end = self.sorted_names, 0
        for start, pattern in sorted((pattern.removesuffix("*"), pattern) for pattern in patterns):
            first = max(end, bisect_left(names, start))
            end = max(end, bisect_right(names, start if start == pattern else start + _AFTER_ALL))
            yield from names[first:end]

    def after(self, name: str, limit: int) -> list[str]:
        """The first names after this one."""
        first = bisect_right(self.sorted_names, name)
        return self.sorted_names[first : first + limit]
