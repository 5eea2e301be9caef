"""Finds a missing role, or a schedule that is too large, before the first change is made.

This check only keeps a declaration from stopping half way. Each change is authorised again by its own route.
"""

import msgspec

from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.moves import check_may_send_dead_letters
from falconq_cluster.server.gateway.parsing.schedule_settings import read_schedule
from falconq_cluster.server.gateway.parsing.topic_settings import read_settings
from falconq_cluster.server.gateway.routes.failure_topics import check_may_notify
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.reading import DEPTH_MAX
from falconq_cluster.server.gateway.topic_files.wanted import Change, Wanted
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS


def check_allowed(cluster: Cluster, change: Change) -> None:
    """Raises: forbidden, body_too_large."""
    wanted = change.wanted
    _require(cluster.caller, Role.MANAGE, wanted.topic)
    if wanted.is_topic:
        _check_topic(cluster.caller, change)
    elif wanted.schedule is not None and not change.is_deletion:
        _check_schedule(cluster, wanted)


def _check_topic(caller: Caller, change: Change) -> None:
    topic = change.wanted.topic
    given, later = read_settings(msgspec.json.encode(change.settings), depth_max=DEPTH_MAX)
    if given.dead_letter_topic:
        check_may_send_dead_letters(caller, topic, given.dead_letter_topic)
    stays_without_quotas = change.before is None and later.quotas == NO_QUOTAS
    if later.quotas is not None and not stays_without_quotas:
        _require(caller, Role.ADMIN, topic)


def _check_schedule(cluster: Cluster, wanted: Wanted) -> None:
    _require(cluster.caller, Role.PUBLISH, wanted.topic)
    settings = read_schedule(msgspec.json.encode(wanted.schedule_settings(())), depth_max=DEPTH_MAX)
    if settings.message.on_failure is not None:
        check_may_notify(cluster.caller, wanted.topic, settings.message.on_failure)
    cluster.service.schedules.check_size(settings)


def _require(caller: Caller, role: Role, topic: str) -> None:
    if not caller.may(role, topic):
        raise forbidden(caller, role, topic)
