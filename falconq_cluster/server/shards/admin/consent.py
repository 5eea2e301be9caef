"""Describes the losses that a command would cause, and refuses it unless the operator has agreed."""

from collections.abc import Collection, Iterable, Sequence

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.shards.directory.inspection import FamilySize

NAMED_MAX = 10


def require_consent(losses: Sequence[str], *, force: bool) -> None:
    """Refuses a command that would cause losses, unless `force` is set. Raises: precondition_failed.

    The error lists all losses together, since one `force` accepts all of them.
    """
    if losses and not force:
        text = f"{'; '.join(losses)}; nothing was changed, so pass 'force' to agree"
        raise FalconQError("precondition_failed", text, details={"losses": list(losses)})


def messages_of(sizes: Collection[FamilySize]) -> str:
    """Returns a phrase such as "3 messages of 2 families (mail, shop)"."""
    count = sum(size.messages for size in sizes)
    return f"{count} message{'' if count == 1 else 's'} of {families_named(size.family for size in sizes)}"


def families_named(families: Iterable[str]) -> str:
    """Returns a phrase such as "2 families (mail, shop)"."""
    names = sorted(families)
    shown = ", ".join(names[:NAMED_MAX]) + (", …" if len(names) > NAMED_MAX else "")
    return f"{len(names)} {'family' if len(names) == 1 else 'families'} ({shown})"
