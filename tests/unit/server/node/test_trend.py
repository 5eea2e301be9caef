"""A backlog's trend when its bursts arrive at random times, which no table of fixed histories covers."""

import random
from statistics import mean

from falconq_cluster.server.node.monitoring.trend import Trend

CAPACITY = 10
"""The workers finish this many jobs in a second."""
PAUSE_S = 60
SAMPLE_S = 2
SEEDS = range(8)


def growing_share(seed, load, backlog):
    """Returns the share of an hour, after its first ten minutes, in which the backlog counts as growing."""
    chance = random.Random(seed)
    trend = Trend(0)
    trend.add(-1000 * SAMPLE_S, 0, arrived=backlog, completed=0, job_ms=100)
    due_s = PAUSE_S / 2
    verdicts = []
    for second in range(SAMPLE_S, 3600, SAMPLE_S):
        arrived = 0
        while due_s <= second:
            arrived += round(PAUSE_S * CAPACITY * load)
            due_s += chance.expovariate(1 / PAUSE_S)
        completed = min(backlog + arrived, CAPACITY * SAMPLE_S)
        backlog += arrived - completed
        trend.add(1000 * (second - SAMPLE_S), 1000 * second, arrived=arrived, completed=completed, job_ms=100)
        if second > 600:
            verdicts.append(trend.is_growing)
    return mean(verdicts)


def test_bursts_at_random_times_above_the_capacity_mostly_count_as_growth():
    assert mean(growing_share(seed, 1.5, 600) for seed in SEEDS) > 0.8


def test_bursts_at_random_times_below_the_capacity_seldom_count_as_growth():
    assert mean(growing_share(seed, 0.7, 20_000) for seed in SEEDS) < 0.1
