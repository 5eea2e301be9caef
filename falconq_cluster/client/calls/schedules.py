"""Calls about schedules, which publish a message to their topic at recurring times."""

from typing import Any, Literal

from falconq_cluster.client.answers import Response, Schedule
from falconq_cluster.client.calls.building import JSON, body, key_header, nothing, path, reads_field, reads_messages
from falconq_cluster.client.calls.messages import encode_message, new_message
from falconq_cluster.client.calls.values import Duration, Key, milliseconds
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.log import log


class _Schedules(Response, frozen=True):
    schedules: list[Schedule]


class _Named(Response, frozen=True):
    topic: str
    schedule: str


_read = reads_messages(Schedule, None)
_read_page, _read_named = reads_messages(_Schedules, "schedules"), reads_field("schedules", list[_Named])


def schedules(topic: str, *, after: str | None = None, count: int = 1000, fresh: bool = False) -> Call[list[Schedule]]:
    """Lists a topic's schedules by name. `after` is the last name of the previous page, and the last page is empty."""
    consistency = "linearizable" if fresh else None
    target = path("v1", "topics", topic, "schedules", after=after, max=count, consistency=consistency)
    return Call("GET", target, lambda reply: _read_page(reply).schedules)


def schedule(topic: str, name: str, *, fresh: bool = True) -> Call[Schedule]:
    """Returns one schedule with its last and next run."""
    target = path("v1", "topics", topic, "schedules", name, consistency="linearizable" if fresh else None)
    return Call("GET", target, _read)


def put_schedule(
    topic: str,
    name: str,
    message: Any,
    *,
    cron: str | None = None,
    time_zone: str | None = None,
    every_ms: Duration | None = None,
    missed: Literal["once", "skip"] = "once",
    skip_if_unsettled: bool = False,
    priority: str | int | None = None,
    partition_key: Key | None = None,
    headers: dict[str, str] | None = None,
    ttl_ms: Duration | None = None,
    partition: int | None = None,
    keep_outcome_ms: Duration | None = None,
    on_failure: str | None = None,
) -> Call[Schedule]:
    """Creates or replaces a schedule, which runs by `cron` or `every_ms`. Repeating the call changes nothing."""
    new = new_message(
        message,
        priority=priority,
        partition_key=partition_key,
        headers=headers,
        ttl_ms=ttl_ms,
        partition=partition,
        keep_outcome_ms=keep_outcome_ms,
        on_failure=on_failure,
    )
    timing = body(
        cron=cron, timeZone=time_zone, everyMs=milliseconds(every_ms), missed=missed, skipIfUnsettled=skip_if_unsettled
    )
    return declare(topic, name, b"%b,%b" % (encode_message(new)[:-1], timing[1:]))


def declare(topic: str, name: str, settings: bytes) -> Call[Schedule]:
    """Like `put_schedule`, with the JSON body of the HTTP API."""
    return Call("PUT", path("v1", "topics", topic, "schedules", name), _read_and_warn, settings, JSON)


def delete_schedule(topic: str, name: str) -> Call[None]:
    """Deletes the schedule. The messages that it has published stay."""
    target = path("v1", "topics", topic, "schedules", name)
    return Call("DELETE", target, nothing, done_codes=frozenset({"schedule_not_found"}))


def pause_schedule(topic: str, name: str) -> Call[Schedule]:
    """Stops the schedule's runs until it is resumed."""
    return Call("POST", path("v1", "topics", topic, "schedules", name, "pause"), _read)


def resume_schedule(topic: str, name: str) -> Call[Schedule]:
    """Resumes the schedule. The runs that fell into the pause are left out."""
    return Call("POST", path("v1", "topics", topic, "schedules", name, "resume"), _read)


def run_schedule(topic: str, name: str, *, idempotency_key: Key | None = None) -> Call[Schedule]:
    """Publishes the schedule's message now, exactly once. The next run stays as it is."""
    target = path("v1", "topics", topic, "schedules", name, "run")
    return Call("POST", target, _read, headers=key_header(idempotency_key))


def token_schedules(token: str, *, after: str | None = None, shard: str | None = None) -> Call[list[str]]:
    """Lists the schedules that a token has set in one shard, each as `topic/name`. The last page is empty."""
    target = path("v1", "tokens", token, "schedules", after=after, max=1000, consistency="linearizable", shard=shard)
    return Call("GET", target, lambda reply: [f"{each.topic}/{each.schedule}" for each in _read_named(reply)])


def _read_and_warn(reply: Reply) -> Schedule:
    found = _read(reply)
    for warning in found.warnings:
        log.warning("schedule %s/%s: %s", found.topic, found.schedule, warning)
    return found
