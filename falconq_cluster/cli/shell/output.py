"""Prints results and errors, and defines the exit codes.

Results go to stdout and everything else goes to stderr. All commands print through this module, which escapes control
characters: any client can put an escape sequence into a message or a reason, and a terminal would execute it.
"""

import re
import sys
from collections.abc import Mapping

import msgspec
import typer

from falconq_cluster.common import exit_codes
from falconq_cluster.common.text import printable

EXIT_NOTHING = 1
"""The exit code if no message came, a job has not ended in time, a dry run found changes, or the user declined."""
EXIT_USAGE = exit_codes.USAGE
EXIT_JOB_FAILED = 3
"""The job that was waited for has ended without success."""
EXIT_NO_RESULT = 4
"""The job has succeeded, but its result was not stored, or several consumers have one."""
EXIT_REFUSED, EXIT_UNAVAILABLE, EXIT_UNKNOWN = exit_codes.REFUSED, exit_codes.UNAVAILABLE, exit_codes.UNKNOWN

_CONTROL_IN_JSON = re.compile(rb"\x7f|\xc2[\x80-\x9f]")
"""JSON allows these control characters in strings without an escape."""


def echo(*lines: str, err: bool = False) -> None:
    """Prints each argument as one line."""
    typer.echo("\n".join(map(printable, lines)), err=err)


def warn(text: str) -> None:
    """Prints an error or a warning on stderr."""
    typer.echo(f"{typer.style('falconq:', fg='red')} {printable(text)}", err=True)


def stop(reason: str, code: int) -> typer.Exit:
    """Prints why the command fails, and returns the exception that ends it."""
    warn(reason)
    return typer.Exit(code)


def tell_changes(before: Mapping[str, object], after: Mapping[str, object]) -> None:
    """Prints each value that has changed, on stderr."""
    for name, old in before.items():
        if old != (new := after.get(name)):
            echo(f"    {name}: {as_text(old)} -> {as_text(new)}", err=True)


def as_text(value: object) -> str:
    """Returns a value as compact JSON."""
    return msgspec.json.encode(value).decode()


def print_json(value: object) -> None:
    """Prints one line of JSON and flushes it, because another program may be waiting for it."""
    data = msgspec.json.encode(value)
    if b"\x7f" in data or b"\xc2" in data:  # These searches are a hundred times as fast as the expression.
        data = _CONTROL_IN_JSON.sub(lambda found: b"\\u%04x" % found[0][-1], data)
    sys.stdout.buffer.write(data + b"\n")
    sys.stdout.buffer.flush()


def show(value: object, *, as_json: bool, text: str) -> None:
    """Prints a result as JSON for a program, or as text for a person."""
    if as_json:
        print_json(value)
    else:
        echo(text)


def counted(count: int, noun: str) -> str:
    """Returns "1 message" or "2 messages"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def confirm(question: str, *, yes: bool) -> None:
    """Ends the command unless the user agrees or has passed --yes."""
    try:
        is_confirmed = yes or typer.confirm(printable(question), err=True)
    except typer.Abort:
        typer.echo(err=True)
        raise stop("nothing was changed; pass --yes to skip the question", EXIT_NOTHING) from None
    if not is_confirmed:
        raise stop("nothing was changed", EXIT_NOTHING)
