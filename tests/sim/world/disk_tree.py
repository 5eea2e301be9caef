"""The contents of a simulated disk: files, directories and key-value stores.

Each of them records two states: the one that a reader sees, and the one that would survive a power loss.
"""

from dataclasses import dataclass, field
from random import Random

SECTOR_BYTES = 512


class FileNode:
    """A file, with its durable content, its visible content, and the unsynced writes that separate the two."""

    __slots__ = ("content", "durable", "is_named", "last_synced", "markers", "pending")

    def __init__(self) -> None:
        self.content = bytearray()
        self.durable = bytearray()
        self.pending: list[tuple[int, bytes | None]] = []
        """The unsynced changes in order: (position, data) for a write, and (size, None) for a truncation."""
        self.last_synced: list[tuple[int, int]] = []
        """The byte ranges (start, stop) that the latest sync wrote."""
        self.is_named = False
        """Whether the file has a durable directory entry. Without one, a power loss can lose even synced bytes."""
        self.markers: set[bytes] = set()
        """The markers that were synced while the file had no durable directory entry."""


@dataclass(frozen=True, slots=True)
class StoreDamage:
    """A damaged place in a store. The background check finds every kind."""

    key: bytes | None = None
    """The reads that reach this key fail."""
    is_at_open: bool = False


class StoreImage:
    """A key-value store on the disk: its visible state, and an undo log of the unflushed batches."""

    __slots__ = ("damage", "data", "flushed_markers", "keys", "undo")

    def __init__(self) -> None:
        self.damage: StoreDamage | None = None
        self.data: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []
        """The keys of `data`, sorted."""
        self.undo: list[dict[bytes, bytes | None]] = []
        """For each batch since the last flush, the previous value of every key that it changed."""
        self.flushed_markers: list[set[bytes]] = []
        """The markers in each batch of `undo`. They become durable at the next flush."""


@dataclass(slots=True)
class DirectoryNode:
    """A directory, with its visible entries and its durable entries."""

    names: dict[str, Node] = field(default_factory=dict)
    durable: dict[str, Node] = field(default_factory=dict)
    store: StoreImage | None = None
    """The store that was opened in this directory, if any."""


Node = FileNode | DirectoryNode


def path_parts(path: str) -> list[str]:
    return [part for part in path.split("/") if part not in {"", "."}]


def put_name(names: dict[str, Node], name: str, node: Node | None) -> None:
    if node is None:
        names.pop(name, None)
    else:
        names[name] = node


def write_bytes(content: bytearray, position: int, data: bytes | None) -> None:
    if data is None:
        del content[position:]
        content.extend(bytes(position - len(content)))
        return
    if position > len(content):
        content.extend(bytes(position - len(content)))
    content[position : position + len(data)] = data


def apply_sectors(node: FileNode, random: Random, keep: float) -> None:
    """Makes each sector of each pending write durable with probability `keep`."""
    for position, data in node.pending:
        if data is None:
            if random.random() < keep:
                write_bytes(node.durable, position, None)
            continue
        start = 0
        while start < len(data):
            stop = min(len(data), start + SECTOR_BYTES - (position + start) % SECTOR_BYTES)
            if random.random() < keep:
                write_bytes(node.durable, position + start, data[start:stop])
            start = stop


def shorten(image: StoreImage, random: Random) -> set[bytes]:
    """Undoes a random suffix of the unflushed batches, and returns the markers of the batches that remain."""
    keep_count = random.choice((0, len(image.undo), random.randrange(len(image.undo) + 1)))
    for before in reversed(image.undo[keep_count:]):
        for key, value in before.items():
            if value is None:
                image.data.pop(key, None)
            else:
                image.data[key] = value
    image.keys = sorted(image.data)
    kept = set().union(*image.flushed_markers[:keep_count])
    image.undo.clear()
    image.flushed_markers.clear()
    return kept


def used_bytes(node: Node) -> int:
    if isinstance(node, FileNode):
        return len(node.content)
    return sum(used_bytes(child) for child in node.names.values())


def directories_of(directory: DirectoryNode) -> list[DirectoryNode]:
    found = [directory]
    for node in directory.names.values():
        if isinstance(node, DirectoryNode):
            found.extend(directories_of(node))
    return found


def files_of(directory: DirectoryNode, path: str) -> list[tuple[str, FileNode]]:
    found = []
    for name, node in sorted(directory.names.items()):
        if isinstance(node, DirectoryNode):
            found.extend(files_of(node, f"{path}/{name}"))
        else:
            found.append((f"{path}/{name}", node))
    return found
