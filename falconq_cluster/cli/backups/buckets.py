"""Backups in object storage: an `s3://` address offers those methods of `Path` that the backup commands use.

The endpoint, the region and the credentials come from the variables of AWS. An object exists only once its upload is
complete, so a failed upload leaves no backup.
"""

import io
import os
import re
from collections.abc import Buffer, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import IO, TYPE_CHECKING, Literal

from falconq_cluster.cli.shell.output import EXIT_USAGE, stop
from falconq_cluster.common.errors import EXIT_CONFIGURATION

if TYPE_CHECKING:
    from obstore import ReadableFile, WritableFile
    from obstore.store import S3Store

PART_BYTES = 16 * 2**20
"""S3 takes 10,000 parts, so one backup may have 160 GB."""
PARTS_IN_FLIGHT = 3
"""This bounds the memory of an upload."""
REQUEST_TIMEOUT = "5m"
SUGGESTIONS_MAX = 5

_ADDRESS = re.compile(r"s3://([\w.-]+)((?:/(?!\.\.?(?:/|$))[\w.=+@-]+)*)(/?)", re.ASCII)
_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_CREDENTIALS = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the role of this pod or machine"
_ADVICE = {
    "NoSuchBucket": "the bucket does not exist; check its name, or create it",
    "InvalidAccessKeyId": f"the storage does not know these credentials; {_CREDENTIALS}",
    "SignatureDoesNotMatch": f"the storage refuses these credentials; {_CREDENTIALS}",
    "AccessDenied": f"these credentials lack the permission; {_CREDENTIALS}",
}


class BucketError(OSError):
    """The storage has refused a request, or can't be reached."""


@dataclass(frozen=True, slots=True)
class BucketPath:
    """An object or a folder in a bucket. The methods that ask the storage raise BucketError."""

    bucket: str
    key: str
    """It ends with a slash for a folder, and is empty for the whole bucket."""
    store: S3Store = field(compare=False, repr=False)

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.key}"

    def __truediv__(self, name: str) -> BucketPath:
        return replace(self, key=self.key + name)

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def parent(self) -> BucketPath:
        """The folder of an object. For a folder, it is that folder itself."""
        return replace(self, key=self.key.removesuffix(self.name))

    def is_dir(self) -> bool:
        return not self.name

    def glob(self, pattern: str) -> list[BucketPath]:
        """Returns the objects directly in this folder whose names match."""
        with _explained():
            listed = self.store.list_with_delimiter(self.key or None)["objects"]
        found = (replace(self, key=each["path"]) for each in listed)
        return [each for each in found if fnmatchcase(each.name, pattern)]

    def exists(self) -> bool:
        """Lists the folder, because the response to a HEAD request does not tell a wrong bucket from a wrong key."""
        return self in self.parent.glob("*")

    def is_file(self) -> bool:
        """An object can always be read twice. If there is none, `open` says so."""
        return True

    def unlink(self) -> None:
        with _explained():
            self.store.delete(self.key)

    def open(self, _mode: Literal["rb"], /) -> IO[bytes]:
        """Opens the object, which is fetched part by part. If it is missing, the error names the backups near it."""
        import obstore

        try:
            if not self.exists():
                raise BucketError(f"there is no such file{self._suggestions()}")
            with _explained():
                return io.BufferedReader(
                    _Download(self, obstore.open_reader(self.store, self.key, buffer_size=PART_BYTES))
                )
        except BucketError as error:
            raise BucketError(f"{self} could not be read: {error}") from error

    def _suggestions(self) -> str:
        with _explained():
            listed = [each for page in self.store.list(self.parent.key or None) for each in page]
        listed.sort(key=lambda each: (each["last_modified"], each["path"]), reverse=True)
        backups = [str(replace(self, key=each["path"])) for each in listed if each["path"].endswith(".backup")]
        return f". The newest backups in that folder are {', '.join(backups[:SUGGESTIONS_MAX])}" if backups else ""

    @contextmanager
    def upload(self) -> Iterator[Upload]:
        """Yields a file that becomes the object if the block succeeds."""
        import obstore

        # The writer is not used as a context manager, which would complete the upload after an error too.
        writer = obstore.open_writer(self.store, self.key, buffer_size=PART_BYTES, max_concurrency=PARTS_IN_FLIGHT)
        yield Upload(writer)
        with _explained():
            writer.close()


class Upload:
    """An object that is being written."""

    def __init__(self, writer: WritableFile) -> None:
        self._writer = writer

    def write(self, data: bytes, /) -> int:
        """Waits while too many parts are on their way. Raises BucketError."""
        with _explained():
            return self._writer.write(data)


class _Download(io.RawIOBase):
    """Gives obstore's reader the interface and the errors of a file."""

    def __init__(self, path: BucketPath, reader: ReadableFile) -> None:
        self._path, self._reader = path, reader

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._reader.seek(offset, whence)

    def readinto(self, buffer: Buffer, /) -> int:
        room = memoryview(buffer)
        with _explained(f"{self._path} could not be read: "):
            data = self._reader.read(len(room))
        room[: len(data)] = data
        return len(data)


def bucket_path(address: str) -> BucketPath | None:
    """Returns None for a local path. A wrong address or a missing library ends the command."""
    if not re.match(r"[a-zA-Z][a-zA-Z0-9]+://", address):
        return None
    if not (found := _ADDRESS.fullmatch(address)):
        text = f"{address} is neither a path nor an address such as s3://BUCKET/FOLDER/"
        raise stop(f"{text}, whose names have only letters, digits and the signs . _ - = + @", EXIT_USAGE)
    try:
        from obstore.store import S3Store
    except ImportError as error:
        text = f"{address} needs the extra s3; run pip install '.[s3]' in FalconQ's repository"
        raise stop(text, EXIT_CONFIGURATION) from error

    bucket, key = found[1], (found[2] + found[3]).removeprefix("/")
    endpoint = next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES)), None)
    if endpoint is not None and not re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w./-]*)?", endpoint, re.ASCII):
        text = "the storage's endpoint is malformed; set AWS_ENDPOINT_URL to a URL such as https://s3.example"
        raise stop(text, EXIT_CONFIGURATION)
    try:
        with _explained():
            # Plain HTTP is used only if the endpoint asks for it.
            store = S3Store(
                bucket,
                config={"endpoint": endpoint} if endpoint else {},
                client_options={"allow_http": True, "timeout": REQUEST_TIMEOUT},
            )
    except BucketError as error:
        raise stop(f"{address} can't be used: {error}", EXIT_CONFIGURATION) from error
    return BucketPath(bucket, key, store)


@contextmanager
def _explained(prefix: str = "") -> Iterator[None]:
    """Turns obstore's errors, which end with a dump of many lines, into a BucketError of one line."""
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError) as error:
        text = " ".join(str(error).partition("Debug source:")[0].split())
        code = re.search(r"<Code>(\w+)</Code>", text)
        if code and code[1] in _ADVICE:
            text = _ADVICE[code[1]]
        elif failed := re.search(r"Error performing \w+ (https?://[^/ ]+).*HTTP error", text):
            advice = "check AWS_ENDPOINT_URL, the credentials, the network, and SSL_CERT_FILE for a private authority"
            text = f"the connection to {failed[1]} failed; {advice}"
        raise BucketError(prefix + text) from error
