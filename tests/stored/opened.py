"""The stored files of earlier releases, unpacked for a test."""

from __future__ import annotations

import tarfile
from pathlib import Path

VERSION_1 = Path(__file__).with_name("version-1.tar.gz")
VERSION_2 = Path(__file__).with_name("version-2.tar.gz")
VERSION_3 = Path(__file__).with_name("version-3.tar.gz")
VERSION_4 = Path(__file__).with_name("version-4.tar.gz")
VERSION_5 = Path(__file__).with_name("version-5.tar.gz")
VERSION_6 = Path(__file__).with_name("version-6.tar.gz")
VERSION_7 = Path(__file__).with_name("version-7.tar.gz")


def unpack(archive: Path, directory: Path) -> Path:
    """Its `data` directory; `backup` is beside it."""
    with tarfile.open(archive) as opened:
        opened.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it from 3.11.4 on.
        opened.extractall(directory)
    return directory / "data"
