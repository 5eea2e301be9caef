"""Chooses by their headers the messages that a subscriber takes. The worker acknowledges the others at once.

No handler or middleware sees a skipped message, and it is not decoded into the worker's type. So a publisher can add a
kind of event that older subscribers don't know.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from falconq_cluster.client.workers.job import Job

type Only = Mapping[str, str | Collection[str]]
"""The names of headers, each with the value or the values that a message must have."""


class HeaderFilter:
    """A worker's option `only`. A message passes if each named header has one of its values."""

    def __init__(self, only: Only) -> None:
        """Raises: ValueError for a filter with which the worker would take every message, or none."""
        if not isinstance(only, Mapping) or not only:
            raise ValueError('only maps the names of headers to their values, as in only={"type": ["paid"]}')
        self._allowed = {name: _values_of(name, given) for name, given in only.items()}

    def split(self, jobs: Sequence[Job]) -> tuple[list[Job], list[str]]:
        """Returns the jobs that pass, and the lease ids of the others."""
        taken: list[Job] = []
        skipped: list[str] = []
        for job in jobs:
            if self._passes(job.headers or {}):
                taken.append(job)
            else:
                skipped.append(job.lease.id)
        return taken, skipped

    def _passes(self, headers: Mapping[str, str]) -> bool:
        return all(headers.get(name) in values for name, values in self._allowed.items())


def _values_of(name: str, given: str | Collection[str]) -> frozenset[str]:
    if not (isinstance(name, str) and name):
        raise ValueError(f"each key of only must be the name of a header, not {name!r}")
    is_list = isinstance(given, Collection) and not isinstance(given, str | Mapping)
    values: list[Any] = list(given) if is_list else [given]
    if not values or not all(isinstance(each, str) for each in values):
        raise ValueError(f"only needs a string or a list of strings for the header {name}, not {given!r}")
    return frozenset(values)
