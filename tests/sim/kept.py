"""Seeds that once found a defect, each with the profile that it had then.

Any change of timing shifts what a seed does, so a defect also needs a unit test or a story. What lasts is the profile:
the mix of faults, clients and speeds that led to the defect. `kept.json` holds it in full, so that changes to the table
of kinds do not affect it. To keep a seed, add `dataclasses.asdict(draw_profile(seed))` there.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec

from tests.sim.profiles import Profile


@cache
def _profiles() -> dict[int, Profile]:
    return msgspec.json.decode(Path(__file__).with_suffix(".json").read_bytes(), type=dict[int, Profile])


class Kept(NamedTuple):
    seed: int
    found: str
    needs: str = ""
    """The kind without which the seed could not have found it. `make prove` fails unless that kind has an effect."""

    @property
    def profile(self) -> Profile:
        return _profiles()[self.seed]


IN_TESTS = [
    Kept(2, "directories were made and never synced: a power loss took the whole store"),
    Kept(19, "a snapshot was out of date when it was installed, for ever: the journal was cut behind a puller"),
    Kept(26, "the same, with a follower that had been away for long"),
    Kept(
        11365,
        "a node was ready before its place on record was flushed: a power loss, then the next disk, elected nobody",
        "wipe",
    ),
    Kept(
        11188,
        "a start trusted the pointer to a store whose sync had failed: a power loss took it back, not the journal",
        "failing_sync",
    ),
    Kept(14176, "the same, at another step of the installation", "failing_sync"),
    Kept(41019, "a wiped disk never went on record under a steady load: its answers were always a little late", "wipe"),
    Kept(20191, "a leader that might take no commands at its no-op never looked for what is due, until the next entry"),
    Kept(
        90457,
        "a cursor behind what is trimmed stood elsewhere after a restart, if the batch there was split meanwhile",
        "retention",
    ),
    Kept(
        200330,
        "a leader took a reading of elapsed time that was older than its log: it stepped over a lease by 4.9 s",
        "wrong_clock",
    ),
    Kept(
        500635,
        "a learner refused its vote to the only node that knew it as a member: no leader without a fourth node",
        "new_member",
    ),
    Kept(
        600448,
        "with an order, `aged` took a message that was not overdue in place of one whose key had just been taken",
        "ordering",
    ),
    Kept(
        802000,
        "a node that was behind refused its vote to a new member that it knew only from another's record",
        "new_member",
    ),
    Kept(
        3003061,
        "a leader stepped down while its only peer waited for a snapshot, and never campaigned again",
        "absent_member",
    ),
    Kept(
        3007854,
        "a new node lost its only peer before it had applied its addition, and stopped for its list of members",
        "new_member",
    ),
    Kept(3018379, "two nodes granted each other's pre-vote and split the vote five times in a row", "absent_member"),
    Kept(71, "a new leader's log time was behind stamps in its own log: everything was refused as expired"),
    Kept(600939, "a leader with a disk off the record never served", "wipe"),
    Kept(
        4040,
        "a node with an empty disk that was told three members of five joined, counted majorities of three, and led",
        "other_members",
    ),
]
"""Defects of the product; `make test` has a short run of each."""

IN_PROOFS = [
    Kept(10800, "healing left links on which a frame takes seconds: no leader could be kept"),
    Kept(11887, "the journal's bound was less than what is written while a snapshot crosses a slow link"),
    Kept(32849, "a flip found after healing cost its operator 3.6 s of the 5"),
    Kept(
        500641,
        "a pull ended when it had blocked 100 urgent messages, before a redelivery: a limit that the model lacked",
        "ordering",
    ),
    Kept(3018649, "as 500641, with `aged`: most of the 100 were overdue, not more urgent", "ordering"),
    Kept(800165, "the operator repeated the addition of a node after its removal, and never started it", "new_member"),
    Kept(1150, "the operator took away a member because the only running node, a new one, listed none", "new_member"),
    Kept(2005033, "a wiped node was removed while it caught up, and can't know that it should end", "member_removed"),
    Kept(3003389, "a node whose addition was given up can't know that it should end", "new_member"),
    Kept(3001554, "as 3003389", "new_member"),
    Kept(
        1012,
        "a wiped node had only removed members in `peers`, and waited for them: its operator must renew the list",
        "member_removed",
    ),
    Kept(1134, "a node died within a request of a client that it was answering, and went on answering"),
    Kept(900398, "a removed node on an empty disk can't know that it should end", "member_removed"),
    Kept(4003392, "a send window of 2 KiB carried less than was written, also after healing"),
    Kept(410029, "keys expired in the last half second, and the end did not wait for their erasure"),
    Kept(
        3031,
        "log time stepped over a lease after a restart of all under one wrong clock: of 10 s, broken at 8.6",
        "wrong_clock",
    ),
    Kept(3050, "log time stepped over a lease of 5 s, which was granted again after 2", "wrong_clock"),
    Kept(4017, "as 4040", "other_members"),
]
"""Mistakes of the simulation itself, and slow seeds whose defect has a story; only `make prove` runs these."""

KEPT = {kept.seed: kept for kept in IN_TESTS + IN_PROOFS}
