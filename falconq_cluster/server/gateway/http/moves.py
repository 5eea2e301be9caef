"""Checks that moving messages between topics gives a token no access beyond its roles, in any protocol.

For example, a token must not move messages from a topic that it may not consume into one that it may. The checks apply
to setting a topic's dead-letter topic or queue, to redrives, and to SQS move tasks. Each function raises `forbidden`.
"""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.http.access import forbidden, forbidden_elsewhere
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX


def check_may_move(caller: Caller, source: str, destination: str, *, is_shared: bool = False) -> None:
    """Checks that the caller may move messages from `source` to a `destination` that the caller has chosen.

    `is_shared` means that one of the two is a dead-letter topic. Other topics may share it, and their roles give access
    to it. So a caller that has a role for any topic is treated as having access to it.
    """
    if not caller.may(Role.MANAGE, source):
        raise forbidden(caller, Role.MANAGE, source)
    if not caller.may(Role.MANAGE, destination) and not caller.may(Role.PUBLISH, destination):
        raise forbidden(caller, Role.PUBLISH, destination)
    _require(caller, Role.CONSUME, source, because_of=None if is_shared else destination)
    _require(caller, Role.PUBLISH, destination, because_of=None if is_shared else source)


def check_may_send_dead_letters(caller: Caller, topic: str, name: str) -> None:
    """Checks that the caller may make `name` the topic's dead-letter topic.

    Both directions are checked, because a redrive moves messages back.
    """
    if name != topic + DEAD_SUFFIX:
        check_may_move(caller, name, topic, is_shared=True)
        check_may_move(caller, topic, name, is_shared=True)


def check_may_return(caller: Caller, dead_letters: str, origin: str) -> None:
    """Checks that the caller may move dead letters back to the topic `origin`, from which they came.

    It needs no check of the role `consume`, because the origin's consumers have had these messages before.
    """
    if caller.may(Role.PUBLISH, dead_letters) and not caller.may(Role.PUBLISH, origin):
        raise forbidden_elsewhere(caller, Role.PUBLISH, origin, "to which dead letters would return")


def check_may_redrive(caller: Caller, dead_letters: str, origin: str) -> None:
    """Checks that the caller may redrive the dead letters of `origin` from a topic that several topics may share."""
    if not caller.may(Role.MANAGE, origin) and not caller.may(Role.MANAGE, dead_letters):
        refusal = forbidden(caller, Role.MANAGE, dead_letters)
        text = "which holds the dead letters of other topics too; redrive only those of your own topic, by their ids"
        raise FalconQError("forbidden", f"{refusal.message}, {text}", details=refusal.details)
    check_may_return(caller, dead_letters, origin)


def _require(caller: Caller, role: Role, topic: str, *, because_of: str | None) -> None:
    """Requires `role` for `topic` if the caller has that role for `because_of`, the other end of the move.

    If `because_of` is None, having the role for any topic triggers the requirement.
    """
    has_other_end = bool(caller.topics(role)) if because_of is None else caller.may(role, because_of)
    if has_other_end and not caller.may(role, topic):
        raise forbidden(caller, role, topic)
