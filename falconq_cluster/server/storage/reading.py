"""A stopped node's files, opened so that none of them can change.

Rules:
- LevelDB writes wherever it opens a store, so it gets a temporary directory with links to the tables. It never writes
  to a table that exists, and what it removes there are links.
- It removes links to tables that the store no longer names before it writes any, so no new table follows a link.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.storage.files import File, RealFile, RealFileSystem
from falconq_cluster.server.storage.held import HELD
from falconq_cluster.server.storage.leveldb import TABLE_SUFFIXES, LevelStore, refuse_unnamed_tables


class ReadingFileSystem(RealFileSystem):
    """The machine's file system, whose files are opened for reading: a write to one raises."""

    def open_file(self, path: str, *, create: bool = False) -> File:
        assert not create, f"{path} is only read"
        return RealFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)


@contextmanager
def open_for_reading(path: str) -> Iterator[LevelStore]:
    """The store in this directory, as its tables have it.

    Raises: CorruptionError, OSError; ConfigurationError when there is no directory for temporary files.
    """
    source = Path(path).resolve()
    files = sorted(source.iterdir()) if source.is_dir() else []
    refuse_unnamed_tables(path)
    try:
        temporary = TemporaryDirectory(prefix="falconq-")
    except OSError as error:
        raise ConfigurationError(f"{error}: TMPDIR must name a directory that can be written") from error
    with temporary as directory:
        for file in files:
            if file.suffix in TABLE_SUFFIXES:
                (Path(directory) / file.name).symlink_to(file)
            elif file.name == "CURRENT" or file.name.startswith("MANIFEST-"):
                shutil.copyfile(file, Path(directory) / file.name)
            elif file.name == HELD:
                shutil.copytree(file, Path(directory) / HELD, copy_function=os.symlink)
        try:
            store = LevelStore.open(directory)
        except CorruptionError as error:
            raise CorruptionError(str(error).replace(directory, path)) from error
        try:
            yield store
        finally:
            store.discard()
