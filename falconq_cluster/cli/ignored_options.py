"""Finds the options of a command line that have no effect, so that none is dropped without a word.

They are warned of and not refused, because a script may override a default by giving the option again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

CLUSTER_OPTIONS = ("url", "context")
"""These may also stand before the command's name."""


def is_typed(ctx: Any, name: str) -> bool:
    """Returns whether the parameter's value comes from the command line, and not from a variable or its default."""
    return getattr(ctx.get_parameter_source(name), "name", None) == "COMMANDLINE"


def overridden(command: Any, words: Sequence[str]) -> Iterator[str]:
    """Yields a warning for each single-valued option that is given several different values.

    The command must already have accepted `words`. Values are not shown, because they may hold a password.
    """
    values: dict[Any, list[str | bool]] = {}
    for option, value in _options(command, words):
        values.setdefault(option, []).append(value)
    for option, given in values.items():
        if not option.multiple and len(set(given)) > 1:
            names = "/".join([max(option.opts, key=len), *option.secondary_opts])
            yield f"{names} is given {len(given)} times, and only the last one is used"


def unused_of_root(ctx: Any) -> Iterator[str]:
    """Yields a warning if a --url or --context before the command's name is unused, or is overridden after it."""
    root = ctx.find_root()
    for name in CLUSTER_OPTIONS:
        if root is ctx or not is_typed(root, name):
            continue
        if not set(CLUSTER_OPTIONS) <= ctx.params.keys():
            yield f"--{name} before the command's name has no effect on '{ctx.command_path}'"
        elif is_typed(ctx, name) and ctx.params[name] != root.params[name]:
            yield f"--{name} is given before and after the command's name, and only the last one is used"


def _options(command: Any, words: Sequence[str]) -> Iterator[tuple[Any, str | bool]]:
    """Yields each option with its value. Typer keeps only the last value, and its parser is internal."""
    known = {
        name: each
        for each in command.params
        if each.param_type_name == "option"
        for name in (*each.opts, *each.secondary_opts)
    }
    rest = iter(words)
    for word in rest:
        is_argument = word == "-" or not word.startswith("-")
        if word == "--" or (is_argument and hasattr(command, "commands")):
            return
        if word.startswith("--"):
            name, equals, value = word.partition("=")
            if option := known.get(name):
                yield option, name in option.opts if option.is_flag else value if equals else next(rest, "")
        elif not is_argument:
            for end, letter in enumerate(word[1:], 2):  # `-yf FILE` and `-fFILE` are short for two words.
                if (option := known.get(f"-{letter}")) and not option.is_flag:
                    yield option, word[end:] or next(rest, "")
                    break
