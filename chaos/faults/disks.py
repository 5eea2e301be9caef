"""The disk faults of `chaos/disk/*.yaml`, which Chaos Mesh lacks, such as a power loss or a flipped bit.

A power loss drops only what was not synced. A node whose disk lost more than that is wiped before it rejoins, as an
operator would do. The cluster is healthy before such a fault, because it does not promise to survive two at once.
"""

import os
import random
import time
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from chaos.cluster.pods import HTTP, METHODS, ONLY_STORE, Pod
from chaos.faults.effects import End, NotInForceError
from chaos.faults.power_loss import lose_power

START_SECONDS = 60.0
UNDER_REPAIR = b"store is damaged"
HOUR_US = 3_600_000_000
FLIPPED_PARTS = ("journal", "store")
SPARED = ("LOG", "LOCK")
"""The node never reads files with these names."""


class Disks:
    """Begins and ends faults of disks."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.dropped_bytes = 0
        """The number of written bytes that power losses have dropped."""
        self._begins = {
            "power-loss": self._lose_power,
            "wipe": self._wipe,
            "full": self._fill,
            "flip": self._flip,
            "repair": self._repair,
        }

    def begin(self, action: str, pods: list[Pod]) -> End:
        """Begins the fault and returns the function that ends it. Raises: KeyError for an unknown action."""
        return self._begins[action](pods)

    def _lose_power(self, pods: list[Pod]) -> End:
        _stop(pods)
        # Half of the power losses drop all unsynced data, and the others keep a random part of it.
        draw = random.Random(self._rng.getrandbits(32)) if self._rng.random() < 1 / 2 else None  # noqa: S311
        for pod in pods:
            self.dropped_bytes += lose_power(pod.disk, pod.durable, pod.io_log, draw)
        return lambda: _start(pods)

    def _wipe(self, pods: list[Pod]) -> End:
        _stop(pods)
        for pod in pods:
            pod.wipe()
        _start(pods)
        return lambda: None

    def _fill(self, pods: list[Pod]) -> End:
        for pod in pods:
            _fill(pod.disk / "ballast")

        def end() -> None:
            for pod in pods:
                (pod.disk / "ballast").unlink()
            _start(pods)

        return end

    def _flip(self, pods: list[Pod]) -> End:
        """Flips a bit in the journal or the store. The node is stopped cleanly first, so both are fully on disk."""
        for pod in pods:
            pod.is_held = True
            pod.stop()
            part = pod.data / self._rng.choice(FLIPPED_PARTS)
            files = sorted(path for path in part.rglob("*") if path.is_file() and not path.name.startswith(SPARED))
            # Every nonzero byte in these files is equally likely.
            counts = [len(data) - data.count(0) for data in map(Path.read_bytes, files)]
            (path,) = self._rng.choices(files, counts)
            data = bytearray(path.read_bytes())
            at = self._rng.choice([at for at, byte in enumerate(data) if byte])
            data[at] ^= 1 << self._rng.randrange(8)
            path.write_bytes(data)
        _start(pods)

        def end() -> None:
            _stop(pods)
            for pod in pods:
                pod.wipe()
            _start(pods)

        return end

    def _repair(self, pods: list[Pod]) -> End:
        """Deletes the tables of a node's store, and keeps the new copy from being synced until the fault ends."""
        (pod,) = pods
        _stop(pods)
        _start(pods)  # A young store has no table until it is opened again.
        _wait_for(pod, b"")
        _stop(pods)
        for table in list((pod.data / "store").glob("*/*.ldb")):
            table.unlink()
        pod.set_disk(METHODS["FSYNC"] | ONLY_STORE, 100, HOUR_US)
        _start(pods)
        _wait_for(pod, UNDER_REPAIR)

        def end() -> None:
            was_repairing = _says(pod, UNDER_REPAIR)
            pod.set_disk()
            if not was_repairing:
                raise NotInForceError("its node was not under repair")

        return end


def _wait_for(pod: Pod, words: bytes) -> None:
    """Gives up without an error, because the fault's end checks whether it was in force."""
    deadline = time.monotonic() + START_SECONDS
    while not _says(pod, words) and time.monotonic() < deadline:
        time.sleep(0.1)


def _says(pod: Pod, words: bytes) -> bool:
    """Returns whether the node responds to a readiness probe, and with these words."""
    connection = HTTPConnection(pod.sandbox.addresses[pod.name], HTTP, timeout=10)
    try:
        connection.request("GET", "/readyz")
        return words in connection.getresponse().read()
    except OSError, HTTPException:
        return False
    finally:
        connection.close()


def _stop(pods: list[Pod]) -> None:
    """Kills the pods at the same moment, and keeps them down until `_start`."""
    for pod in pods:
        pod.is_held = True
        if pod.process is not None:
            pod.process.kill()
    for pod in pods:
        pod.kill()


def _start(pods: list[Pod]) -> None:
    for pod in pods:
        pod.boot()


def _fill(path: Path) -> None:
    """Allocates every free block of the file system."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        at, size = 0, 1 << 20
        while size >= 512:  # noqa: PLR2004
            try:
                os.posix_fallocate(descriptor, at, size)
                at += size
            except OSError:
                size //= 2
    finally:
        os.close(descriptor)
