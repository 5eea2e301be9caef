"""Validates a topic file with a node's code where no node runs yet, as before `falconq dev up` or a Helm install."""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from falconq_cluster.client.calls.declarations import Document
from falconq_cluster.server.gateway.topic_files.merging import merged
from falconq_cluster.server.gateway.topic_files.reading import DocumentBody, read_documents
from falconq_cluster.server.gateway.topic_files.wanted import Declaration


def validate(documents: Sequence[Document], warn: Callable[[str], object]) -> Declaration:
    """Returns what a node would read from the documents. Raises: ValueError, which names the mistake."""
    bodies = msgspec.json.decode(msgspec.json.encode(documents), type=list[DocumentBody])

    async def read() -> Declaration:
        return await merged(await read_documents(bodies, warn), warn)

    return asyncio.run(read())
