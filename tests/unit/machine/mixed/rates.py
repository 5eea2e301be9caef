"""Checks delivery rates: no period has more deliveries than the rate and its burst allow."""

from collections import defaultdict

from falconq_cluster.machine.delivery.rates import burst_of


class RateCheck:
    """The deliveries of one consumer under one of its rates, since that rate was set."""

    def __init__(self):
        self._rate = None
        self._times_ms = defaultdict(list)

    def use(self, rate):
        if rate != self._rate:
            self._rate = rate
            self._times_ms.clear()

    def note(self, key, now_ms):
        rate, times_ms = self._rate, self._times_ms[key]
        times_ms.append(now_ms)
        for index, since_ms in enumerate(times_ms if rate.messages else ()):
            most = -(-(now_ms - since_ms) * rate.messages // rate.per_ms) + burst_of(rate)
            assert len(times_ms) - index <= most, f"{key} was delivered at {times_ms[index:]}, against {rate}"
