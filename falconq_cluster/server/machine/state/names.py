"""Names of topics and consumers: the accepted pattern, and tables sorted by name.

Rules:
- Names become parts of keys, so each is validated here first.
- Reading one page of a table does not scan the rest.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from falconq_cluster.server.machine.state.sorted_table import SortedTable

NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,199}"

_NAME = re.compile(NAME_PATTERN)
_AFTER_ALL = "\x7f"
"""Sorts after every character of a name."""


def is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def fits_pattern(name: str, patterns: Iterable[str]) -> bool:
    """Whether `Named.matching` would yield the name."""
    return any(name.startswith(each[:-1]) if each.endswith("*") else name == each for each in patterns)


class Named[T](SortedTable[str, T]):
    """A table of values by name."""

    @property
    def sorted_names(self) -> list[str]:
        """The names in order, for reading only."""
        return self._keys

    def matching(self, patterns: Iterable[str]) -> Iterator[str]:
        """Yields each name that fits a pattern, once. A pattern is an exact name, or a prefix such as `orders.*`."""
        names, end = self.sorted_names, 0
        for start, pattern in sorted((pattern.removesuffix("*"), pattern) for pattern in patterns):
            first = max(end, bisect_left(names, start))
            end = max(end, bisect_right(names, start if start == pattern else start + _AFTER_ALL))
            yield from names[first:end]

    def after(self, name: str, limit: int) -> list[str]:
        """The first names after this one."""
        first = bisect_right(self.sorted_names, name)
        return self.sorted_names[first : first + limit]
