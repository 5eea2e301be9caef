"""The stored files of earlier releases, unpacked for a test."""

import tarfile
from pathlib import Path


def archive_of(version: int) -> Path:
    """The file that `make.py` wrote for this cluster version."""
    return Path(__file__).with_name(f"version-{version}.tar.gz")


VERSION_1 = archive_of(1)
LEGACY = Path(__file__).with_name("legacy.tar.gz")


def unpack(archive: Path, directory: Path) -> Path:
    """Its `data` directory; `backup` is beside it."""
    with tarfile.open(archive) as opened:
        opened.extractall(directory)
    return directory / "data"


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mtime = 0
    return member
