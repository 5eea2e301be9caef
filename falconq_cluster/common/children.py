"""Tells whether this process is a child of a Python program. It never imports `multiprocessing`, which is slow."""

import os
import sys
from typing import Any

_IMPORTED_IN = os.getpid()


def is_child() -> bool:
    """Returns whether this process was forked since this import, or `multiprocessing` or Celery's pool has made it."""
    if os.getpid() != _IMPORTED_IN:
        return True
    if (process := _current_process()) is None:
        return False
    has_parent = sys.modules["multiprocessing"].parent_process() is not None
    return has_parent or process.daemon or _is_importing_main()  # Celery's pool sets only `daemon`.


def check_main_guard() -> None:
    """Raises RuntimeError while `multiprocessing` imports the main module again to start a child.

    A worker that started then would take jobs unseen, and the child would never come.
    """
    if _is_importing_main():
        raise RuntimeError(
            "a worker can't start while multiprocessing imports the main module for a new process; "
            'put the code that starts the worker under `if __name__ == "__main__":`'
        )


def _is_importing_main() -> bool:
    return getattr(_current_process(), "_inheriting", False)  # Python's own check for the guard reads this too.


def _current_process() -> Any:
    current_process = getattr(sys.modules.get("multiprocessing"), "current_process", None)
    return None if current_process is None else current_process()
