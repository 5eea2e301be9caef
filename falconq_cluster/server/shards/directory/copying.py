"""Copies the directory from shard 0 into the log of another shard.

The copying shard requests the entries after the last one that it has, and gets a page of them. Its leader turns the
page into an operation, which the state machine refuses if the shard's copy has changed meanwhile.
"""

from collections.abc import Mapping
from itertools import islice
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.directory import (
    FIRST,
    CopiedToken,
    CopyDirectory,
    CopyState,
    Entry,
    Home,
    Move,
    Shard,
    TokensChanged,
)
from falconq_cluster.server.machine.format.cluster_rows import TokenRow
from falconq_cluster.server.machine.state.state import State

PAGE_ENTRIES_MAX = 400
PAGE_SEEDED_MAX = 4
"""A page has at most this many entries that contain topics to create (`Home.seeds`, in old rows).

Applying one such entry may write a hundred keys.
"""
TOKEN_CHANGES_MAX = 100


class Page(msgspec.Struct, frozen=True):
    """Consecutive entries of a directory."""

    source_id: str
    """The cluster id of the group that made the page."""
    entries: tuple[Entry, ...]
    end: int
    """The page has every entry after the requested position, up to this one."""
    last: int
    """The last position of the source's directory."""
    tokens: dict[str, CopiedToken] | None
    """All access tokens, if the page has the `TokensChanged` entry. Otherwise it is None."""
    moves: tuple[Move, ...]
    """The `Move` entries, which are not among `entries`."""

    @property
    def all_entries(self) -> tuple[Entry, ...]:
        return self.entries + self.moves


def page_after(state: State, position: int) -> Page:
    """Returns the next page of this group's directory or copy."""
    directory = state.directory
    later: list[Entry] = []
    if position < directory.last_position:
        later = [entry for entry in directory.entries.values() if entry.position > position]
        later.sort(key=attrgetter("position"))
    entries = later[:PAGE_ENTRIES_MAX]
    seeded = [index for index, entry in enumerate(entries) if isinstance(entry, Home) and entry.seeds]
    if len(seeded) > PAGE_SEEDED_MAX:
        entries = entries[: seeded[PAGE_SEEDED_MAX]]
    end = entries[-1].position if len(entries) < len(later) else directory.last_position
    tokens = None
    if any(isinstance(entry, TokensChanged) for entry in entries):
        tokens = {name: row.copied for name, row in state.tokens.items()}
    moves = tuple(entry for entry in entries if isinstance(entry, Move))
    others = tuple(entry for entry in entries if not isinstance(entry, Move))
    return Page(state.cluster.cluster_id, others, end, directory.last_position, tokens, moves)


def resumed_position(copy: CopyState, source_id: str) -> int:
    """Returns the position after which copying resumes, or 0 if shard 0 has another cluster id than before.

    A restored shard 0 may have merged in entries at positions that the copy has already passed, so its directory is
    read again from the start.
    """
    return copy.position if copy.source_id == source_id else 0


def copy_operation(state: State, asked: CopyState, page: Page, *, shard: str, number: int) -> CopyDirectory | None:
    """Returns the operation that stores a page for the shard of this name and number, or None if none is needed.

    `asked` is the state of the copy when the page was requested.
    """
    copy = state.directory.copy
    if copy != asked or is_stale(copy, page):
        return None
    following = replace(copy, shard=shard, number=number, seen=page.last)
    entries, tokens = page.all_entries, _token_changes(state.tokens, page.tokens)
    if len(tokens) > TOKEN_CHANGES_MAX:
        # Store only some token changes now, and don't advance the position, so that the same page is requested again.
        entries, tokens = (), dict(islice(tokens.items(), TOKEN_CHANGES_MAX))
    else:
        following = replace(following, source_id=page.source_id, position=page.end)
        if page.end == page.last:
            following = replace(following, cluster_id=state.cluster.cluster_id)
    if following == copy and not tokens:
        return None
    return CopyDirectory(NO_DEADLINE, replace(following, serial=copy.serial + 1), entries, tokens)


def is_stale(copy: CopyState, page: Page) -> bool:
    """Whether the page's sender, a member of shard 0, has an older directory than this shard has already seen."""
    return page.last < copy.seen


def gives_families(page: Page, number: int) -> bool:
    """Whether the page may make the shard of this number the home of a family that another Raft group has served."""
    return any(
        (isinstance(entry, Home) and entry.shard == number) or (isinstance(entry, Shard) and entry.number == number)
        for entry in page.entries
    )


def merge_operation(state: State, page: Page, shard: str) -> tuple[CopyDirectory, bool]:
    """Returns an operation that merges a page of another shard's directory into a restored shard 0.

    The second result is False if the page needs further operations, because too many tokens have changed.
    """
    known = state.directory.entries.get(TokensChanged(0).key)
    theirs = next((entry for entry in page.entries if isinstance(entry, TokensChanged)), None)
    is_later = theirs is not None and (known is None or known.position < theirs.position)
    tokens = _token_changes(state.tokens, page.tokens if is_later else None)
    is_whole = len(tokens) <= TOKEN_CHANGES_MAX
    copy = CopyState(state.directory.copy.serial + 1, shard, FIRST)
    some = dict(islice(tokens.items(), TOKEN_CHANGES_MAX))
    return CopyDirectory(NO_DEADLINE, copy, page.all_entries if is_whole else (), some), is_whole


def _token_changes(own: Mapping[str, TokenRow], wanted: dict[str, CopiedToken] | None) -> dict[str, CopiedToken | None]:
    """Returns the changes that make the group's tokens equal to the wanted ones, with revocations first."""
    if wanted is None:
        return {}
    changes: dict[str, CopiedToken | None] = {name: None for name in own if name not in wanted}
    return changes | {name: token for name, token in wanted.items() if name not in own or own[name].copied != token}
