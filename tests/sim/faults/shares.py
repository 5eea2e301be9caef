"""Which seeds have which clients and which mistakes.

What lives here: what is added to a seed's profile by its number, without a draw.
Rules: the other seeds play as they did before there was such a thing, so that what they found stays found; none that
was kept before is among those with it.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.sim.faults.swarm import Profile, draw_profile
from tests.sim.world.disk_speed import DiskSpeed

READERS_IN = (0, 3)
"""Seeds with one of these rests by 7 have readers; none that was kept before there were readers has."""
WORKERS_IN = (1, 7, 9, 12)
"""As `READERS_IN`, by 13: seeds with workers."""
BATCHES_IN = 6
"""Seeds with this rest by 11 have publishers of batches; none that was kept before there were such has."""
WINDOWS_IN = (6, 11, 13)
"""Seeds with one of these rests by 17 have short dedupe windows; none that was kept before there were such has."""
KEEPERS_IN = (0, 8, 12, 14)
"""As `READERS_IN`, by 17: seeds with clients of topics that do not keep everything."""
ORDERS_IN = (1, 5, 10, 13)
"""As `READERS_IN`, by 19: seeds with consumers that have an order, or are moved, and with event streams."""
PIPELINES_FROM, PIPELINES_IN = 1000, (0, 8, 16, 25)
"""Seeds from the first number on with one of these rests by 29 have pipelines; none that was kept before is one."""
KEYED_BATCHES_FROM, KEYED_BATCHES_IN = 1000, (2, 13, 22)
"""The same by 31, for publishers of batches with a key."""
POLLER_SEEDS, POLLERS_FROM = range(7000, 8000), 10_000_000
"""These seeds have workers that go through the dispatcher, and so has every fifth seed from that number on."""
PRODUCER_SEEDS = range(9000, 9500)
"""These seeds have producers that go through the publisher, and so has every fifth seed from `POLLERS_FROM` on."""
TENANT_SEEDS, TENANTS_FROM = range(8000, 9000), 10_000_000
"""These seeds have a fair topic, and so has every fifth seed from that number on."""
SQS_SEEDS, SQS_FROM = range(9500, 10_000), 10_000_000
"""These seeds have clients of SQS queues, and so has every seventh seed from that number on."""
OF_ABLATIONS = range(5000, 6000)
"""These seeds catch removed guards, and stay as they are."""
MISTAKES_BY = 23
FORMER_DISKS_IN, OTHER_MEMBERS_IN, FLAPS_IN, WRONG_CLOCK_IN = (1, 6, 12), (4, 9, 15), (7, 16, 17), (0, 14, 18)
"""As `READERS_IN`, by `MISTAKES_BY`: seeds in which replaced disks come back, nodes are told other members, links flap
while snapshots are pulled, or one clock is wrong by hours."""
UPGRADES_IN = (11, 22)
"""The same: seeds in which nodes are upgraded and rolled back."""
TURNOVER_IN = (3, 13, 25)
"""As `READERS_IN`, by 37: seeds in which members come and go while the cluster serves."""
ABSENCE_FROM = 1_000_000
"""In two of three seeds from here on, a member stays away until the others have committed an entry without it."""
NARROW_WINDOW_BYTES = 2048
"""Even seeds from `ABSENCE_FROM` on have this send window, which a few entries fill, until all is healed."""
HARD_DAYS_FROM = 5_000_000
"""Seeds from here on may have narrow links with large messages, faults that last, and a member with a handicap."""
ISOLATED_MS = 4000
"""Mean pause between two isolations of the leader, in the first of `READERS_IN`."""
WRONG_CLOCK_CHAOS_MS = 60_000
"""Long enough for log time to fall seconds behind under a leader whose clock is slow."""

OFTEN_SLOW_DISK = DiskSpeed(step_us=2000, jitter_us=10_000, slow_share=0.1, slow_us=100_000)


def profile_of(seed: int, random: Random, *, node_count: int) -> Profile:
    """The profile that is drawn for a seed, with what came later; `random` is as `chance_of` the run begins."""
    profile = _with_mistakes(_with_clients(draw_profile(random, node_count=node_count), seed), seed)
    profile = replace(profile, has_absence=seed >= ABSENCE_FROM and seed % 3 != 0)
    if seed >= ABSENCE_FROM and seed % 2 == 0:
        profile = replace(profile, send_window_bytes=NARROW_WINDOW_BYTES)
    if seed >= HARD_DAYS_FROM:
        profile = _with_hard_days(profile, seed)
    if seed % 37 not in TURNOVER_IN or "other_members" in profile.faults or profile.has_upgrades:
        return profile
    return replace(profile, faults=profile.faults | {"new_member": 3000, "member_removed": 4000})


def profile_at_start(seed: int, node_count: int = 3) -> Profile:
    """The profile that a run of this seed would have."""
    return profile_of(seed, Random(chance_of(seed, node_count)), node_count=node_count)


def chance_of(seed: int, node_count: int) -> str:
    """What all chance of a run comes from."""
    return f"{seed}/{node_count}"


def _with_hard_days(profile: Profile, seed: int) -> Profile:
    profile = replace(profile, has_handicap=not profile.has_absence, lasting_share=0.3 if seed % 5 < 2 else 0.0)
    if seed % 4 not in (1, 2):
        return profile
    return replace(
        profile,
        has_narrow_links=True,
        faults=profile.faults | {"narrow_link": 5000},
        bytes_per_s=(200_000, 1_000_000, 5_000_000)[seed // 4 % 3],
        message_bytes_max=(30_000, 200_000)[seed // 12 % 2],
        publishers=2,
        publish_interval_ms=400,
    )


def _with_clients(profile: Profile, seed: int) -> Profile:
    profile = replace(profile, once_publishers=1 + seed // 5 % 4 if seed % 5 == 3 else 0)
    if seed % 7 in READERS_IN:
        # Only a leader that was replaced and does not know it could mislead a reader.
        faults = {**profile.faults, "leader_isolated": ISOLATED_MS} if seed % 7 == READERS_IN[0] else profile.faults
        profile = replace(profile, readers=2 + seed // 7 % 3, faults=faults)
    if seed % 11 == BATCHES_IN:
        profile = replace(profile, batch_publishers=1 + seed // 11 % 3)
    if seed % 17 in WINDOWS_IN:
        profile = replace(profile, has_windows=True, once_publishers=max(profile.once_publishers, 2))
    profile = replace(profile, has_workers=seed % 13 in WORKERS_IN, has_keepers=seed % 17 in KEEPERS_IN)
    has_pipelines = seed >= PIPELINES_FROM and seed % 29 in PIPELINES_IN
    profile = replace(profile, has_orders=seed % 19 in ORDERS_IN, has_pipelines=has_pipelines)
    profile = replace(profile, has_pollers=seed in POLLER_SEEDS or (seed >= POLLERS_FROM and seed % 5 == 1))
    profile = replace(profile, has_producers=seed in PRODUCER_SEEDS or (seed >= POLLERS_FROM and seed % 5 == 2))
    profile = replace(profile, has_tenants=seed in TENANT_SEEDS or (seed >= TENANTS_FROM and seed % 5 == 4))
    profile = replace(profile, has_sqs=seed in SQS_SEEDS or (seed >= SQS_FROM and seed % 7 == 2))
    has_keyed_batches = seed >= KEYED_BATCHES_FROM and seed % 31 in KEYED_BATCHES_IN and seed not in OF_ABLATIONS
    return replace(profile, has_keyed_batches=has_keyed_batches)


def _with_mistakes(profile: Profile, seed: int) -> Profile:
    rest, faults = seed % MISTAKES_BY, dict(profile.faults)
    if rest in FORMER_DISKS_IN:
        faults |= {"wipe": 5000, "former_disk": 4000}
    elif rest in OTHER_MEMBERS_IN:
        faults |= {"other_members": 6000, "partition": 3000, "leader_isolated": 6000}
    elif rest in FLAPS_IN:
        faults |= {"wipe": 5000, "flap": 2000, "leader_crash": 5000}
        # Small chunks, a slow disk, and none of the log is kept: who was away pulls a snapshot, and for long.
        profile = replace(
            profile, flush_entries=5, journal_keep_entries=0, snapshot_chunk_bytes=4000, disk=OFTEN_SLOW_DISK
        )
    elif rest in WRONG_CLOCK_IN:
        faults = {name: mean_ms for name, mean_ms in faults.items() if name not in {"clock_jump", "clock_drift"}}
        faults |= {"wrong_clock": 15_000, "crash_of_all": 12_000, "leader_crash": 15_000}
        profile = replace(
            profile,
            wrong_clock=profile.nodes[seed // 23 % len(profile.nodes)],
            is_wall_skewed=False,
            chaos_ms=WRONG_CLOCK_CHAOS_MS,
        )
    elif rest in UPGRADES_IN:
        faults |= {"other_release": 2500}
        # The operation that is new is theirs.
        profile = replace(profile, has_upgrades=True, has_pipelines=True)
    return replace(profile, faults=faults)
