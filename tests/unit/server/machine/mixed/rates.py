"""Checks delivery rates: no period has more deliveries than the rate and its burst allow."""

from collections import defaultdict

from falconq_cluster.server.machine.delivery.rates import burst_of
from falconq_cluster.server.machine.stored_settings import NO_RATE


class RateCheck:
    """The deliveries of one consumer under one of its rates, for each key since that key's rate was set."""

    def __init__(self):
        self._default, self._own = NO_RATE, {}
        self._times_ms = defaultdict(list)
        self.changed_ms = 0
        """The elapsed time at which the rate of any key last changed."""

    def use(self, now_ms, default, own=None):
        """`own` has the rates of the keys for which the default does not apply."""
        own = own or {}
        if (default, own) != (self._default, self._own):
            for key in [key for key in self._times_ms if own.get(key, default) != self._rate_of(key)]:
                del self._times_ms[key]
            self._default, self._own, self.changed_ms = default, own, now_ms

    def _rate_of(self, key):
        return self._own.get(key, self._default)

    def note(self, key, now_ms):
        rate, times_ms = self._rate_of(key), self._times_ms[key]
        times_ms.append(now_ms)
        for index, since_ms in enumerate(times_ms if rate.messages else ()):
            most = -(-(now_ms - since_ms) * rate.messages // rate.per_ms) + burst_of(rate)
            assert len(times_ms) - index <= most, f"{key} was delivered at {times_ms[index:]}, against {rate}"

    def must_allow(self, key, now_ms, paused_until_ms):
        """Whether the key has no rate, or has waited for one delivery's share of its period."""
        rate = self._rate_of(key)
        since_ms = max(self.changed_ms, paused_until_ms, *self._times_ms.get(key, ())[-1:])
        return now_ms >= paused_until_ms and (not rate.messages or (now_ms - since_ms) * rate.messages > rate.per_ms)
