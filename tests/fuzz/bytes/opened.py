"""A door that is ready for inputs."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from tests.fuzz.bytes.mutations import Mutator


class Opened(NamedTuple):
    """Valid inputs, words of their language, and who reads what becomes of them."""

    golden: Sequence[bytes]
    words: Sequence[bytes]
    try_one: Callable[[Mutator], Awaitable[None]]
    """Raises AssertionError, or anything else that should not come out of there."""
