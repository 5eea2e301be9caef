"""The versions of the task libraries that the adapters support.

The version bounds of a package extra apply only if it is installed, so each adapter checks its library on import.
"""

import re
from importlib import metadata

OLDEST = {"celery": (5, 4), "kombu": (5, 4), "dramatiq": (1, 17), "taskiq": (0, 13), "django-tasks": (0, 12)}
"""The extras in pyproject.toml have the same bounds."""


def require_supported(*libraries: str) -> None:
    """Raises: ImportError if one of these distributions is too old. One whose version is not known passes."""
    for library in libraries:
        try:
            found = metadata.version(library)
        except metadata.PackageNotFoundError:
            continue
        if tuple(map(int, re.findall(r"\d+", found)[:2])) < OLDEST[library]:
            oldest = ".".join(map(str, OLDEST[library]))
            raise ImportError(f"FalconQ needs {library} {oldest} or later, but {found} is installed; upgrade {library}")
