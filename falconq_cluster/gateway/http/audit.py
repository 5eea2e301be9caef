"""The audit log: a line for each administrative request, and for refused access.

Rules:
- A line says who asked, from where, for what, and about which object. It never has a secret.
- A request that fails names its object too, since its outcome may be unknown.

Must not know: who may do what.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar

import structlog

from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.http.routing import Answer, Call

log = structlog.get_logger(__name__)

NAME_CHARS_MAX = 200
"""Names in a path are not validated yet."""
NAMED_IN_PATH = ("consumer", "member")
"""Not `token`: somebody may put the secret there by mistake."""

_object: ContextVar[dict[str, object]] = ContextVar("object")
"""Fields that name the object of the administrative request of this task."""


def acts_on(**fields: str | Sequence[str] | None) -> None:
    """Names the object of the administrative request in progress; a field that is None is left out."""
    _object.get({}).update((name, value) for name, value in fields.items() if value is not None)


async def handle_audited(call: Call, address: str) -> Answer:
    """Runs the handler of an administrative request, and logs it however it ends."""
    fields: dict[str, object] = {
        name: value[:NAME_CHARS_MAX] for name in NAMED_IN_PATH if (value := call.variable(name))
    }
    before = _object.set(fields)
    status = 0
    try:
        answer = await call.route.handler(call)
        status = answer.status
        return answer
    except FalconQError as error:
        status = error.code.status
        raise
    finally:
        _object.reset(before)
        log.info(
            "administrative_request",
            request=call.operation.id,
            topic=call.topic[:NAME_CHARS_MAX],
            **fields,
            caller=call.caller.name,
            address=address,
            status=status,
        )
