"""Names the rules of the protocol that need a test."""

from __future__ import annotations

WANTED = (
    *(f"S{number}" for number in range(1, 23)),
    *(f"L{number}" for number in range(1, 14)),
    *(f"P{number}" for number in (*range(1, 12), 18)),
)
