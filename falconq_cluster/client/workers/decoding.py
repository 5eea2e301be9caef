"""Decodes a job's message into the worker's `message_type`.

Pydantic validates its own models and msgspec everything else. Pydantic is imported only by programs that use it.
A message that does not fit can never succeed, so it becomes a dead letter at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

import msgspec
import msgspec.inspect
from msgspec.structs import force_setattr

from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.outcomes import RejectMessage

Decode = Callable[[bytes], Any]
"""Returns the value of a JSON text. Raises `RejectMessage` if it does not fit."""


def decoder_of(kind: Any) -> Decode:
    """Raises: TypeError if messages can't be decoded into this type."""
    return _pydantic_decoder(kind) if _needs_pydantic(kind) else _msgspec_decoder(kind)


def decoding(handle: Callable[[Job], Any], decode: Decode, *, is_async: bool) -> Callable[[Job], Any]:
    """Wraps the handler and its middleware, so that both get the decoded message."""

    def handled(job: Job) -> Any:
        force_setattr(job, "message", decode(job.raw))
        return handle(job)

    async def awaited(job: Job) -> None:
        await handled(job)

    return awaited if is_async else handled


def _needs_pydantic(kind: Any) -> bool:
    """Looks into containers, unions and `Annotated`, whose constraints msgspec would silently ignore."""
    library = type(kind).__module__.partition(".")[0]
    is_own = hasattr(kind, "__pydantic_validator__") or library in ("pydantic", "annotated_types")
    return is_own or any(map(_needs_pydantic, get_args(kind)))


def _pydantic_decoder(kind: Any) -> Decode:
    import pydantic  # noqa: PLC0415 (it takes long to import)

    adapter = pydantic.TypeAdapter(kind)

    def decode(raw: bytes) -> Any:
        try:
            return adapter.validate_json(raw)
        except pydantic.ValidationError as error:
            # The error's own text would quote the message.
            faults = [": ".join(filter(None, (".".join(map(str, e["loc"])), e["msg"]))) for e in error.errors()]
            raise _misfit(kind, "; ".join(faults)) from error

    return decode


def _msgspec_decoder(kind: Any) -> Decode:
    if isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType):
        raise TypeError(_unsupported(kind))
    decoder = msgspec.json.Decoder(kind, dec_hook=_decode_field)

    def decode(raw: bytes) -> Any:
        try:
            return decoder.decode(raw)
        except msgspec.DecodeError as error:
            raise _misfit(kind, str(error)) from error

    return decode


def _decode_field(kind: Any, value: Any) -> Any:
    """Decodes a Pydantic model within a dataclass or struct."""
    if not _needs_pydantic(kind):
        raise NotImplementedError(_unsupported(kind))  # The fault is the worker's, so the message is retried.
    return kind.__pydantic_validator__.validate_json(msgspec.json.encode(value))


def _unsupported(kind: Any) -> str:
    return f"messages can't be decoded into {_name(kind)}; use a Pydantic model, a dataclass or a msgspec.Struct"


def _misfit(kind: Any, reason: str) -> RejectMessage:
    return RejectMessage(f"the message is not a valid {_name(kind)}: {reason}")


def _name(kind: Any) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)
