"""Bit masks over a *page*, which is a block of `PAGE_SIZE` successive job ids. Bit n stands for its *member* n."""

from collections.abc import Iterable

from falconq_cluster.server.machine.format.job_rows import PAGE_SIZE


def member_of(number: int) -> int:
    """Returns the place of a job's number in its page."""
    return number % PAGE_SIZE


def mask_of(number: int, count: int = 1) -> int:
    """Returns the mask of `count` successive jobs of one page."""
    return low_bits(count) << member_of(number)


def low_bits(count: int) -> int:
    return (1 << count) - 1


def bit_slice(mask: int, *, start: int, count: int) -> int:
    return (mask >> start) & low_bits(count)


def has_member(mask: int, member: int) -> bool:
    return bool((mask >> member) & 1)


def with_entry[T](entries: Iterable[tuple[int, T]], number: int, value: T) -> tuple[tuple[int, T], ...]:
    """Returns a page's entries, which are pairs of a member and a value, with this one for the job of this number."""
    member = member_of(number)
    others = (each for each in entries if each[0] != member)
    return *others, (member, value)
