"""`make typescript-types`: generates the TypeScript client's types from the schemas of the OpenAPI document."""

import asyncio
import json
import re
import tempfile
from pathlib import Path

from tests.clients.tools import run
from tests.clients.typescript import SOURCE
from tests.unit.server.gateway.rig import document_text

TYPES = SOURCE / "src/api.ts"
USED = ("PublishBody", "BatchResultsAnswer", "PullBody", "DeliveriesAnswer", "AckBody", "SettledAnswer")
USED += ("ExplainedMessageAnswer", "ListedJobAnswer", "ConnectedWorkerAnswer", "ActionAnswer")
USED += ("DeadLetterAnswer", "RedriveBody", "ScheduleBody", "ScheduleAnswer", "StepsAnswer")
USED += ("TopicAnswer", "ConsumerBody", "ConsumerAnswer", "FlowProgressAnswer", "KeyLimitAnswer")
USED += ("ListedFlowAnswer",)
"""The client needs these schemas and those that they refer to. All types of the document would take a megabyte."""
REFERENCE = re.compile(r'"#/components/schemas/(\w+)"')


def _with_null_last(schema: dict) -> dict:
    """Versions of msgspec list the members of a union in different orders."""
    if isinstance(schema.get("anyOf"), list):
        schema["anyOf"].sort(key=lambda member: member.get("type") == "null")
    return schema


async def _document() -> dict:
    return json.loads(document_text(), object_hook=_with_null_last)


def generated(generator: str) -> str:
    """Returns the text of the types. `generator` is the path of openapi-typescript."""
    document = asyncio.run(_document())
    schemas = document["components"]["schemas"]
    used, missing = set(), set(USED)
    while missing:
        used |= missing
        missing = set(REFERENCE.findall(json.dumps([schemas[name] for name in missing]))) - used
    part = {name: document[name] for name in ("openapi", "info")}
    part["components"] = {"schemas": {name: schemas[name] for name in sorted(used)}}
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "openapi.json").write_text(json.dumps(part))
        return run(Path(directory), generator, "openapi.json", "--empty-objects-unknown")


if __name__ == "__main__":
    TYPES.write_text(generated(str(SOURCE / "node_modules/.bin/openapi-typescript")))
