"""Flips bits in the parts of LevelDB's tables."""

from pathlib import Path

from falconq_cluster.server.storage import tables

PARTS = ("data", "index", "filter")
BLOOM_PROBES = 6


def span_of(table: Path, part: str) -> range:
    with table.open("rb") as file:
        opened = tables._Table(file.fileno(), table.stat().st_size)
        metaindex, index = opened.footer()
        (filter_block,) = tables._handles(opened.contents(metaindex, "the metaindex"))
    return range(*{"data": (0, filter_block[0]), "index": index, "filter": filter_block}[part])


def flip(file: Path, position: int, bit: int = 4) -> None:
    """Changes the file in place, so that a process that has mapped it sees the change."""
    with file.open("r+b") as opened:
        opened.seek(position)
        byte = opened.read(1)[0]
        opened.seek(position)
        opened.write(bytes([byte ^ 1 << bit]))


def flip_in(store: Path, part: str, share: float = 0.37) -> Path:
    """Flips a bit this far into a part of the store's largest table, and returns the table."""
    table = max(store.glob("*.ldb"), key=lambda path: path.stat().st_size)
    span = span_of(table, part)
    flip(table, span[int(share * len(span))])
    return table


def hide_all_keys(table: Path) -> None:
    """Clears the table's Bloom filters, except for the byte that ends each one with its number of probes."""
    span = span_of(table, "filter")
    block = table.read_bytes()[span.start : span.stop - 6]
    bits = block[: int.from_bytes(block[-4:], "little")]
    with table.open("r+b") as opened:
        opened.seek(span.start)
        opened.write(bytes(byte if byte == BLOOM_PROBES else 0 for byte in bits))


def hide_all_rows(table: Path) -> None:
    """Zeroes the table's index, which LevelDB then takes for an empty one."""
    span = span_of(table, "index")
    with table.open("r+b") as opened:
        opened.seek(span.start)
        opened.write(bytes(len(span)))


def manifest_records(manifest: Path) -> list[int]:
    """Returns where the records of a manifest of one page begin. Bytes 4 and 5 of each are its length."""
    data, starts = manifest.read_bytes(), [0]
    while (end := starts[-1] + 7 + int.from_bytes(data[starts[-1] + 4 : starts[-1] + 6], "little")) < len(data):
        starts.append(end)
    return starts
