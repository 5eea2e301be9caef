"""Writes the part of a traceback that a node keeps with a failure.

A whole traceback rarely fits, and its end is often deep inside a library. So the most useful frames are chosen first:
the application's innermost one, the place of the error, the handler, and then the others. Those that are left out are
counted. The exception's own text is not repeated, because it is stored as the error.
"""

import linecache
import os
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

TRACEBACK_BYTES_MAX = 1_000
"""Nodes keep this much of a traceback."""
LINE_CHARS_MAX = 120
OWN_FOLDER = str(Path(__file__).parent) + os.sep
_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + os.sep
_PACKAGE_FOLDERS = ("site-packages", "dist-packages")


class Frame(NamedTuple):
    """A place in a program."""

    filename: str
    line_number: int
    function: str


def describe(error: BaseException) -> str:
    """Returns the type and text of an exception as a traceback ends with them, even if its `__str__` fails."""
    if isinstance(error, BaseExceptionGroup):  # The text of a task group only counts its errors.
        return "; ".join(map(describe, error.exceptions))
    return "".join(traceback.format_exception_only(error)).strip()


def traceback_of(error: BaseException) -> str | None:
    """Returns where the exception and its cause were raised, or None if no code but the client's own has run."""
    frames = _frames_of(error)
    if error.__traceback__ is not None and not frames:
        return None  # The cause may then be an error of validation, which quotes the message.
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    while isinstance(group := cause or error, BaseExceptionGroup):
        cause = group.exceptions[0]
    if cause is None or not (earlier := _frames_of(cause)):
        return format_frames(frames) or None
    link = f"\n{' '.join(describe(cause).split())[:LINE_CHARS_MAX]}"
    if frames:
        link += f"\nThat led to:\n{format_frames(frames, TRACEBACK_BYTES_MAX // 2)}"
    return (format_frames(earlier, TRACEBACK_BYTES_MAX - _size(link)) + link).lstrip("\n")


def format_frames(frames: Sequence[Frame], bytes_max: int = TRACEBACK_BYTES_MAX) -> str:
    """Returns the most useful of these frames that fit, the outermost first, in the way that Python prints them."""
    if not frames:
        return ""
    inward = range(len(frames) - 1, -1, -1)
    # An application that is installed as a package is recognized by its handler.
    own_packages = (None, _package_of(frames[0].filename))
    own = [index for index in inward if _package_of(frames[index].filename) in own_packages]
    chosen: dict[int, str] = {}
    text = ""
    for index in dict.fromkeys([own[0], inward[0], 0, *own, *inward]):
        chosen[index] = _format_frame(frames[index])
        if _size(longer := "\n".join(_with_gaps(chosen, len(frames)))) > bytes_max:
            break
        text = longer
    return text


def _with_gaps(chosen: dict[int, str], count: int) -> Iterable[str]:
    following = 0
    for index in [*sorted(chosen), count]:
        if index > following:
            yield f"  ... {index - following} more"
        if index < count:
            yield chosen[index]
        following = index + 1


def _format_frame(frame: Frame) -> str:
    folders = [each + os.sep for each in sys.path if isinstance(each, str) and frame.filename.startswith(each + os.sep)]
    filename = frame.filename.removeprefix(max(folders, key=len, default=""))[-LINE_CHARS_MAX:]
    source = linecache.getline(frame.filename, frame.line_number).strip()[:LINE_CHARS_MAX]
    place = f'  File "{filename}", line {frame.line_number}, in {frame.function}'
    return f"{place}\n    {source}" if source else place


def _frames_of(error: BaseException) -> list[Frame]:
    return [
        Frame(frame.f_code.co_filename, line_number or 0, frame.f_code.co_name)
        for frame, line_number in traceback.walk_tb(error.__traceback__)
        if not frame.f_code.co_filename.startswith(OWN_FOLDER)
    ]


def _package_of(filename: str) -> str | None:
    """Returns the installed package that has this file, "" for the standard library, and otherwise None."""
    for folder in _PACKAGE_FOLDERS:
        _, found, rest = filename.rpartition(os.sep + folder + os.sep)
        if found:
            return rest.partition(os.sep)[0]
    return "" if filename.startswith((_STANDARD_LIBRARY, "<frozen ")) else None


def _size(text: str) -> int:
    return len(text.encode(errors="replace"))
