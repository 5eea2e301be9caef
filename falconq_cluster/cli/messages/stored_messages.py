"""Reads a partition as far as it reached when the reading began, so that a command ends while publishers go on."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from falconq_cluster.client import Client, Message


def stored_messages(
    client: Client, topic: str, partition: int | None, *, page_count: int, start: str | None = None
) -> Iterator[Message]:
    from falconq_cluster.client.calls.building import as_dictionary, nothing, path
    from falconq_cluster.client.connections.exchange import Call

    page = client.replay(topic, start=start, count=page_count, partition=partition)
    if page.following is None:
        yield from page.messages
        return
    partitions = client.ask(as_dictionary(Call("GET", path("topics", topic, "partitions"), nothing)))["partitions"]
    end = partitions[partition or 0]["nextOffset"]
    yield from page.messages
    while page.following is not None and all(each.offset < end for each in page.messages):
        page = client.replay(topic, start=str(page.following), count=page_count, partition=partition)
        yield from (each for each in page.messages if each.offset < end)
