"""Holds the runs of schedules to the quotas of the tokens that set them.

- Every run counts as one publish toward its token's rate, even if it is skipped or refused. So the rate also bounds the
  leader's CPU time.
- While a token is over its rate, its runs wait at no cost. While it is over `storedBytes`, they wait for room.
- At the leader, runs use the token's rate first. The token's own publishes get what is left.
- A schedule stores its token's quotas, so that they still apply after the token has expired or was revoked.
"""

from collections.abc import Callable
from dataclasses import dataclass

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.schedules import OwnerQuotas
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.quotas.token_quotas import TOKENS_MAX, Usage, whose_of, with_defaults
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.schedules import ScheduleOwner
from falconq_cluster.server.machine.format.cluster_rows import TokenRow
from falconq_cluster.server.machine.stored_settings import Quotas
from falconq_cluster.server.machine.views.topics import Views

REST_MS_MIN = 100
"""Once a token has exceeded its rate, its runs pause for at least this long, so that several then share an entry."""


@dataclass(slots=True)
class _Share:
    """What the schedules of one token have used."""

    token: TokenRow | None
    """The stored token that owned the schedules when counting began. None means a web token, or one that is gone."""
    usages: dict[OwnerQuotas | None, Usage]
    """While `token` exists, this has one usage, under the key None.

    Otherwise the quotas that each schedule has stored apply, and there is one usage for each distinct set of them.
    """
    rests_until_ms: int = 0


class Shares:
    """The leader's count of what each token's schedules use. A new leader begins with a full one-second burst."""

    def __init__(self, views: Callable[[], Views], clock: Clock, limits: BrokerLimits) -> None:
        self._views, self._clock = views, clock
        self._defaults = Quotas(
            limits.token_publishes_per_second, limits.token_bytes_per_second, stored_bytes=limits.token_stored_bytes_max
        )
        self._shares: dict[ScheduleOwner | None, _Share] = {}
        self.charge: Callable[[str, int, int], None] = lambda _whose, _count, _size: None
        """This function charges a run's messages and bytes to the rate limits of the token's requests at this node."""

    def rest_ms(self, owner: ScheduleOwner | None) -> int:
        """Returns how many more milliseconds the owner's runs must wait because of its rate, or 0."""
        share = self._shares.get(owner)
        return 0 if share is None else max(share.rests_until_ms - self._clock.monotonic_ms(), 0)

    def admits(self, owner: ScheduleOwner | None, recorded: OwnerQuotas | None) -> bool:
        """Whether the owner's rate allows a run now. If it does not, `rest_ms` then returns how long to wait."""
        usage = self._usage(owner, recorded)
        if usage is None or not (wait_ms := usage.wait_ms()):
            return True
        self._shares[owner].rests_until_ms = self._clock.monotonic_ms() + max(wait_ms, REST_MS_MIN)
        return False

    def spend(self, owner: ScheduleOwner | None, recorded: OwnerQuotas | None, size: int) -> FalconQError | None:
        """Charges an admitted run to its owner. Returns the refusal if its message exceeds a quota, or else None.

        `size` is the size of the message, or 0 if the run publishes nothing. A refused run still counts as one publish.
        """
        usage, refusal = self._usage(owner, recorded), None
        if usage is not None:
            try:
                if size:
                    usage.check(size)
            except FalconQError as error:
                size, refusal = 0, detached(error)
            usage.take(1, size)
            self.charge(usage.whose, 1, size)
        return refusal

    def _usage(self, owner: ScheduleOwner | None, recorded: OwnerQuotas | None) -> Usage | None:
        if owner is None or recorded is None:
            return None
        state = self._views().state
        token = None if owner.is_web_token else state.tokens.get(owner.name)
        share = self._shares.get(owner)
        if share is None or share.token != token:
            if len(self._shares) > TOKENS_MAX + len(state.schedules.of_owners):
                self._shares = {each: kept for each, kept in self._shares.items() if each in state.schedules.of_owners}
            share = self._shares[owner] = _Share(token, {})
        key = recorded if token is None else None
        if key not in share.usages:
            own = recorded if token is None else OwnerQuotas.of(token.quotas, token.roles)
            whose = whose_of(owner.name, is_web_token=owner.is_web_token)
            usage = Usage(whose, self._clock.monotonic_ms, lambda patterns: self._views().stored_bytes(patterns))
            usage.limit(with_defaults(own.quotas, self._defaults), own.topics)
            share.usages[key] = usage
        return share.usages[key]
