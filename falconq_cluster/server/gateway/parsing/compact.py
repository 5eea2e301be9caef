"""Reads a batch in the compact form, whose records are already packed as they will be stored.

A record has the same limits as a message in JSON. One invalid record refuses the whole batch. Each JSON text is
validated by itself, because responses embed it without another check.
"""

import asyncio
import struct

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.publish import Priority, PublishBatch
from falconq_cluster.server.gateway.parsing.batch import check_count
from falconq_cluster.server.gateway.parsing.json_bounds import check_large, depth_exceeds
from falconq_cluster.server.gateway.parsing.publish import PARTITION_KEY_CHARS_MAX, stored_headers
from falconq_cluster.server.machine.format.records import LENGTHS, NO_HEADERS, NO_KEY

RECORDS_PER_ITERATION, BYTES_PER_ITERATION = 1_000, 262_144
"""One loop iteration validates at most this many records and bytes. That takes about 1 ms, or 4 ms with headers."""

_json = msgspec.json.Decoder(msgspec.Raw).decode
_UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


async def read_compact(batch: PublishBatch, body: bytes, priority: Priority, *, count_max: int, depth_max: int) -> None:
    """Fills the empty batch with messages that all have this priority. Raises: bad_request."""
    reader = _Records(body)
    while True:
        try:
            texts = b"".join(reader.read_some())
        except FalconQError as error:
            raise error.at_place(len(reader.records)) from error
        # The limit is one lower, because in a JSON body the object around each message uses up one level.
        if await _is_too_deep(texts, depth_max - 1):
            raise bad_field("message", f"a message is nested deeper than {depth_max - 1} levels; flatten it")
        count = len(reader.records)
        check_count(count, count_max)
        if reader.position == len(body):
            batch.records, batch.priorities = reader.records, [priority] * count
            batch.partition_keys = list(map(reader.keys.get, range(count)))
            return
        await asyncio.sleep(0)


async def _is_too_deep(texts: bytes, depth_max: int) -> bool:
    try:
        return depth_exceeds(texts, await check_large(texts, depth_max))
    except FalconQError:
        return True


class _Records:
    """Reads the records of a body step by step, and collects those read so far."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.position = 0
        self.records: list[bytes] = []
        self.keys: dict[int, str] = {}
        """The partition keys, by the index of their record."""

    def read_some(self) -> list[bytes]:
        """Reads the records of one loop iteration and returns their JSON messages. Raises: bad_request."""
        body, position, records, unpack, size = (
            self._body,
            self.position,
            self.records,
            LENGTHS.unpack_from,
            LENGTHS.size,
        )
        texts: list[bytes] = []
        total = len(body)
        stop = min(position + BYTES_PER_ITERATION, total)
        try:
            for _ in range(RECORDS_PER_ITERATION):
                if position >= stop:
                    break
                length, key_length, headers_length = unpack(body, position)
                start = position + size
                end = start + length
                if end > total or not length:
                    raise (
                        _cut_off()
                        if length
                        else bad_field("message", "the message is empty; send JSON, or a zero byte")
                    )
                if body[start]:
                    text = body[start:end]
                    if len(_json(text)) != length:
                        raise bad_field("message", "there is white space around the message's JSON; remove it")
                    if not text.isascii():
                        text.decode()
                    texts.append(text)
                if key_length != NO_KEY or headers_length != NO_HEADERS:
                    end = self._read_with_key_and_headers(position, length, key_length, headers_length)
                else:
                    records.append(body[position:end])
                position = end
        except struct.error as error:
            raise _cut_off() from error
        except _UNREADABLE as error:
            why = f"the message is not JSON in UTF-8 ({error}); put a zero byte before other bytes"
            raise bad_field("message", why) from error
        self.position = position
        return texts

    def _read_with_key_and_headers(self, position: int, length: int, key_length: int, headers_length: int) -> int:
        """Checks the key and headers of the record at this byte, adds the record, and returns its end."""
        start = position + LENGTHS.size + length
        middle = start + (0 if key_length == NO_KEY else key_length)
        end = middle + (0 if headers_length == NO_HEADERS else headers_length)
        if end > len(self._body):
            raise _cut_off()
        if key_length != NO_KEY:
            self.keys[len(self.records)] = _read_key(self._body[start:middle])
        record = self._body[position:end]
        if headers_length != NO_HEADERS and (stored := _stored_headers(given := self._body[middle:end])) is not given:
            record = LENGTHS.pack(length, key_length, len(stored)) + record[LENGTHS.size : -headers_length] + stored
        self.records.append(record)
        return end


def _read_key(data: bytes) -> str:
    try:
        key = data.decode()
    except UnicodeDecodeError:
        key = ""
    if not 1 <= len(key) <= PARTITION_KEY_CHARS_MAX:
        text = f"a key has 1 to {PARTITION_KEY_CHARS_MAX} characters in UTF-8; without one, its length is {NO_KEY:#x}"
        raise bad_field("partitionKey", text)
    return key


def _stored_headers(data: bytes) -> bytes:
    text = f"headers are a JSON object of strings; without any, their length is {NO_HEADERS:#x}"
    if data[:1] != b"{" or data[-1:] != b"}":
        raise bad_field("headers", text)
    try:
        return stored_headers(data)
    except _UNREADABLE as error:
        raise bad_field("headers", text) from error


def _cut_off() -> FalconQError:
    return bad_field(
        "body", "the body ends within the record; its three lengths are little-endian, of 4, 2 and 4 bytes"
    )
