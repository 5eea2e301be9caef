"""The audit log, which has a line for each administrative request and for refused access.

Rules:
- A line names the caller, their address, the operation and the resource that it acts on. It never contains a secret.
- The line of a failed request names that resource too, because the request may still have taken effect.
- Each refusal gets its own line, or is counted in a summary line at the end of its second.
"""

from collections.abc import Sequence
from contextvars import ContextVar
from hashlib import sha256

import structlog

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.gateway.http.routing import Request

log = structlog.get_logger(__name__)

NAME_CHARS_MAX = 200
"""Names from a path are cut to this length, because they have not been validated yet."""
NAMED_IN_PATH = ("consumer", "schedule", "member", "id")
"""The path variables that are logged. `token` is left out, because somebody may put the secret there by mistake."""
SECOND_MS = 1000

_object: ContextVar[dict[str, object]] = ContextVar("object")
"""The log fields that say which resource the current task's administrative request acts on."""


class RefusalLog:
    """Logs refused requests, with an optional limit on the lines per second."""

    def __init__(self) -> None:
        self._lines_max = 0
        self._count = 0
        """The number of refusals in the current second."""
        self._second: Alarm | None = None
        """The alarm that ends the current second. It is None if there is no limit."""

    def limit(self, lines_max: int, clock: Clock) -> None:
        """Limits the lines per second, so that nobody can fill the disk with them. 0 means no limit."""
        self._lines_max, self._second = lines_max, Alarm(clock, self.end_second) if lines_max else None

    def add(self, request: Request, error: FalconQError, caller: str) -> None:
        """Logs or counts a refusal. `caller` is "" if the request had no valid token."""
        if self._second is not None:
            self._second.set_within(SECOND_MS)
            self._count += 1
            if self._count > self._lines_max:
                return
        log.warning(
            "access_refused",
            request=request.operation.id,
            topic=error.details.get("topic", request.topic[:NAME_CHARS_MAX]),
            code=error.code.code,
            caller=caller,
            address=request.connection.address,
        )

    def end_second(self) -> None:
        """Logs how many refusals of this second exceeded the limit on lines. A stopping node calls this early."""
        if self._second is not None:
            self._second.cancel()
        if self._count > self._lines_max:
            log.warning("access_refusals_unlogged", count=self._count - self._lines_max)
        self._count = 0


def acts_on(**fields: str | Sequence[str] | None) -> None:
    """Adds fields to the current request's audit line that say what it acts on. A field that is None is left out."""
    _object.get({}).update((name, value) for name, value in fields.items() if value is not None)


def acts_on_key(key: str | None) -> None:
    """Adds a partition key to the audit line. Only its digest is logged, because a key may be personal data."""
    if key is not None:
        acts_on(key_sha256=sha256(key.encode(errors="replace")).hexdigest())


async def handle_audited(request: Request) -> Response:
    """Runs the handler of an administrative request, and logs it however it ends."""
    fields: dict[str, object] = {
        name: value[:NAME_CHARS_MAX] for name in NAMED_IN_PATH if (value := request.variable(name))
    }
    before = _object.set(fields)
    status = 0
    try:
        response = await request.handle()
        status = response.status
        return response
    except FalconQError as error:
        status = error.code.status
        raise
    finally:
        _object.reset(before)
        log.info(
            "administrative_request",
            request=request.operation.id,
            topic=request.topic[:NAME_CHARS_MAX],
            **fields,
            caller=request.caller.name,
            address=request.connection.address,
            status=status,
        )
