"""Reads a pull's response in the compact form (docs/reference/formats.md) into jobs.

A node sends this form as it has stored it, and it is half as long as JSON. The jobs equal those of a JSON response.
"""

import struct
from base64 import b64encode
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import repeat

import msgspec

from falconq_cluster.client.answers import Batch, Lease, Message
from falconq_cluster.client.calls.reading import reader
from falconq_cluster.client.workers.job import Job, WorkerLink
from falconq_cluster.client.workers.leasing.leases import Source

Headers = dict[str, str] | None

_GROUP, _RECORD = struct.Struct("<IIIQQIQIQ16sB"), struct.Struct("<IHI")
_NO_KEY, _NO_HEADERS = 0xFFFF, 0xFFFFFFFF
_EPOCH = datetime.fromtimestamp(0, UTC)

_read_value = reader(object)
_decode_value = msgspec.json.Decoder().decode
_decode_headers = msgspec.json.Decoder(dict[str, str]).decode


def read_compact(body: bytes, source: Source, worker: WorkerLink) -> Batch:
    """Returns the jobs, and their leases as ids of ranges. Raises: ValueError if the body is not in compact form."""
    jobs: list[Message] = []
    ranges: list[tuple[int, int, int, str]] = []
    position = 0
    try:
        while position < len(body):
            position = _read_group(body, position, jobs, ranges, source, worker)
    except (struct.error, IndexError) as error:
        raise ValueError("the response ends within a record") from error
    return Batch(jobs, _lease_ids(ranges))


def _read_group(
    body: bytes,
    position: int,
    jobs: list[Message],
    ranges: list[tuple[int, int, int, str]],
    source: Source,
    worker: WorkerLink,
) -> int:
    """Adds the group's jobs and its range of leases, and returns the position after it."""
    size, count, partition, first, index, first_id, time_ms, deliveries, expires_ms, secret, name_size = (
        _GROUP.unpack_from(body, position)
    )
    position += _GROUP.size + name_size
    priority, nonce, end = body[position - name_size : position].decode(), secret.hex(), position + size
    if end > len(body):
        raise ValueError("the response ends within a group")
    raws, keys, headers = _read_records(body, position, end)
    if len(raws) != count:
        raise ValueError("the records of a group do not have its length")
    try:
        values = [None] * count if worker.is_typed else list(map(_decode_value, raws))
    except msgspec.ValidationError:
        values = list(map(_read_value, raws))  # It is slower, but reads any number.
    # The jobs are built column by column, so that no Python code runs for each single field.
    offsets, id_start, lease_start, lease_end = range(first, first + count), f"{index}.", f"{partition}.", f".{nonce}"
    ids = [f"{id_start}{number}" for number in range(first_id, first_id + count)]
    leases = map(Lease, [f"{lease_start}{offset}{lease_end}" for offset in offsets], repeat(_time(expires_ms)))
    place = repeat(priority), offsets, repeat(partition), repeat(_time(time_ms))
    delivery = repeat(deliveries), leases, repeat(source.topic), repeat(source.consumer)
    group: list[Job] = list(map(Job, ids, values, *place, headers, keys, *delivery))
    for job, raw in zip(group, raws, strict=True):
        state = job.__dict__
        state["raw"], state["worker"] = raw, worker
    jobs += group
    ranges.append((partition, first, first + count - 1, nonce))
    return int(end)


def _read_records(body: bytes, position: int, end: int) -> tuple[list[bytes], list[str | None], list[Headers]]:
    """Returns three columns: the JSON of each record's message, its key and its headers."""
    raws: list[bytes] = []
    keys: dict[int, str] = {}
    headers: dict[int, Headers] = {}
    unpack, size = _RECORD.unpack_from, _RECORD.size
    while position < end:
        message_size, key_size, headers_size = unpack(body, position)
        start = position + size
        raw = body[start : (position := start + message_size)]
        if key_size != _NO_KEY:
            keys[len(raws)] = body[position : (position := position + key_size)].decode()
        if headers_size != _NO_HEADERS:
            headers[len(raws)] = _decode_headers(body[position : (position := position + headers_size)])
        if not raw[0]:  # A binary message is shown in base64.
            raw, own = b'"%b"' % b64encode(raw[1:]), headers.get(len(raws)) or {}
            headers[len(raws)] = {"contentType": "application/octet-stream", **own, "encoding": "base64"}
        raws.append(raw)
    if position != end:
        raise ValueError("the records of a group do not have its length")
    return raws, _column(keys, len(raws)), _column(headers, len(raws))


def _column[T](values: dict[int, T], count: int) -> list[T | None]:
    return list(map(values.get, range(count))) if values else [None] * count


def _lease_ids(ranges: list[tuple[int, int, int, str]]) -> list[str]:
    """Returns one id for each run of successive offsets."""
    joined: list[tuple[int, int, int, str]] = []
    for partition, first, last, nonce in sorted(ranges):
        if joined and (joined[-1][0], joined[-1][2] + 1, joined[-1][3]) == (partition, first, nonce):
            joined[-1] = partition, joined[-1][1], last, nonce
        else:
            joined.append((partition, first, last, nonce))
    return [
        f"{partition}.{first}{f'-{last}' if last > first else ''}.{nonce}" for partition, first, last, nonce in joined
    ]


@lru_cache(maxsize=256)
def _time(time_ms: int) -> str:
    return (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
