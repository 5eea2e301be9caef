"""Gives handlers their messages as the worker's `message_type`.

A message that does not fit fails its try like any other error, because a newer worker may know its type.
"""

import inspect
from collections.abc import Callable, Sequence
from typing import Any, get_args, get_origin

from msgspec.structs import force_setattr

from falconq_cluster.client.typed.decoders import Misfit, decoder_of
from falconq_cluster.client.typed.records import is_record, members, name_of
from falconq_cluster.client.workers.job import Job
from falconq_cluster.client.workers.leasing.outcomes import Failed

DecodeJob = Callable[[Job], None]
"""Replaces the job's `message`. Raises: UnfitMessage if it does not fit."""


class UnfitMessage(Failed, ValueError):
    """The message does not fit the worker's `message_type`. The text says why, and does not quote the message."""


def job_decoder(kind: Any) -> DecodeJob:
    """Raises: TypeError if messages can't be decoded into this type."""
    decode = decoder_of(kind)

    def decode_job(job: Job) -> None:
        try:
            force_setattr(job, "message", decode(job.raw))
        except Misfit as error:
            raise UnfitMessage(f"the message is not a valid {name_of(kind)}: {error}") from None

    return decode_job


def _argument_type(handler: Callable[..., Any]) -> Any:
    try:
        return next(iter(inspect.signature(handler, eval_str=True).parameters.values())).annotation
    except Exception:  # noqa: BLE001 (an annotation is the application's code, and may name what was never imported)
        return None


def check_argument(handler: Callable[..., Any], *, takes_batches: bool) -> None:
    """Raises: TypeError if the handler is annotated to take a list and would get a job, or the other way round."""
    kind, name = _argument_type(handler), getattr(handler, "__qualname__", handler)
    kind = get_origin(kind) or kind
    if takes_batches and kind is Job:
        raise TypeError(f"the handler {name} takes one job, but with the option batch it gets a list of jobs")
    if not takes_batches and kind in (list, Sequence):
        raise TypeError(f"the handler {name} takes a list of jobs, so it needs the option batch, as in batch=64")


def expected_model(handler: Callable[..., Any]) -> Any:
    """Returns the `Email` of a handler that is annotated to take a `Job[Email]`, or a list of those, or else None."""
    kind = _argument_type(handler)
    if get_origin(kind) in (list, Sequence):
        kind = get_args(kind)[0]
    return get_args(kind)[0] if get_origin(kind) is Job and any(map(is_record, members(get_args(kind)[0]))) else None


def decoding(handle: Callable[[Job], Any], decode: DecodeJob, *, is_async: bool) -> Callable[[Job], Any]:
    """Wraps the handler and its middleware, so that both get the decoded message."""

    def handled(job: Job) -> Any:
        decode(job)
        return handle(job)

    async def awaited(job: Job) -> None:
        await handled(job)

    return awaited if is_async else handled


def decoding_batches(handle: Callable[[Any], Any], decode: DecodeJob | None, *, is_async: bool) -> Callable[[Any], Any]:
    """Wraps a batch handler. A message that can't be decoded fails alone, and the handler gets the others."""

    def fitting(jobs: list[Job]) -> list[Job]:
        if decode is not None:
            for job in jobs:
                try:
                    decode(job)
                except Exception as error:  # noqa: BLE001 (it becomes the job's outcome)
                    job.fail(error)
        return [job for job in jobs if job.failure is None]

    def handled(jobs: list[Job]) -> None:
        if batch := fitting(jobs):
            handle(batch)

    async def awaited(jobs: list[Job]) -> None:
        if batch := fitting(jobs):
            await handle(batch)

    return awaited if is_async else handled
