"""The type of an ablation's replacements."""

from typing import Any

Patches = list[tuple[Any, str, Any]]
"""Each is an owner, the name of its attribute, and the value that replaces it."""
