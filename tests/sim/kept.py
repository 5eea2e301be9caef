"""Seeds that once found a defect, each with the profile that it had then.

Any change of timing shifts what a seed does, so a defect also needs a unit test or a story. What lasts is the profile:
the mix of faults, clients and speeds that led to the defect. `kept.json` holds it in full, so that changes to the table
of kinds do not affect it. To keep a seed, add `dataclasses.asdict(draw_profile(seed))` there.
"""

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
    """The kind without which the seed could not have found it. `.ci/run prove` fails unless that kind has an effect."""

    @property
    def profile(self) -> Profile:
        return _profiles()[self.seed]


IN_TESTS = [
    Kept(2, "New directories were not synced, so a power loss removed the whole store."),
    Kept(19, "The journal was compacted during each snapshot transfer, so a follower never caught up."),
    Kept(26, "The defect of seed 19 hit a follower that had been down for long."),
    Kept(
        11365,
        "A node was ready before its disk's registration was flushed; a power loss and a wipe left no quorum.",
        "wipe",
    ),
    Kept(
        11188,
        "A restart trusted a store pointer whose sync had failed, and a power loss then reverted the pointer.",
        "failing_sync",
    ),
    Kept(14176, "The defect of seed 11188 occurred at another step of installing a snapshot.", "failing_sync"),
    Kept(41019, "Under steady load a wiped node always lagged slightly, so its disk was never registered.", "wipe"),
    Kept(
        20191,
        "A leader that could not accept commands yet when its no-op was applied did no upkeep until the next entry.",
    ),
    Kept(
        90457, "A cursor behind the trim point changed with a restart if its record batch had been split.", "retention"
    ),
    Kept(
        200330,
        "A leader used a reading of elapsed time that was older than its log, and ended a lease 4.9 s early.",
        "wrong_clock",
    ),
    Kept(
        500635,
        "A learner refused its vote to the only node that knew it as a member, so no leader was elected.",
        "new_member",
    ),
    Kept(
        600448,
        "For an ordered consumer, `aged` delivered a message that was not overdue before one that was.",
        "ordering",
    ),
    Kept(802000, "A lagging node refused its vote to a new member that was not in its own log yet.", "new_member"),
    Kept(
        3003061,
        "A leader stepped down while its only peer waited for a snapshot, and never campaigned again.",
        "absent_member",
    ),
    Kept(
        3007854,
        "A new node lost its only peer before it had applied its own addition, and exited over its member list.",
        "new_member",
    ),
    Kept(3018379, "Two nodes granted each other's pre-vote, and split the vote five times in a row.", "absent_member"),
    Kept(71, "A new leader's log time was behind the timestamps in its log, so every request was refused as expired."),
    Kept(600939, "A leader whose disk was not registered never became ready.", "wipe"),
    Kept(
        4040,
        "An empty node whose member list named three of five members computed majorities of three, and led.",
        "other_members",
    ),
    Kept(91000013, "With the policy `aged`, a key's long turn went on before a more overdue message.", "streams"),
]
"""These found defects of the product. `make test-all` has a short run of each."""

IN_PROOFS = [
    Kept(10800, "Links stayed so slow after healing that no leader lasted."),
    Kept(11887, "The journal's size limit was below what is written during a snapshot transfer over a slow link."),
    Kept(32849, "A bit flip that was detected after healing used up 3.6 s of the 5 s allowed for recovery."),
    Kept(500641, "The model lacked the limit of 100 messages that one entry blocks for ordering.", "ordering"),
    Kept(3018649, "The mistake of seed 500641 occurred with the policy `aged`.", "ordering"),
    Kept(800165, "The simulated operator added a removed node again, and never started it.", "new_member"),
    Kept(
        1150,
        "The simulated operator shut down a member because the only running node, a new one, listed no members.",
        "new_member",
    ),
    Kept(
        2005033,
        "A wiped node was removed while it caught up, so it could not learn that it should exit.",
        "member_removed",
    ),
    Kept(3003389, "A node whose addition was abandoned could not learn that it should exit.", "new_member"),
    Kept(3001554, "This is another case of seed 3003389.", "new_member"),
    Kept(
        1012,
        "A wiped node had only removed members in `peers`, because the simulated operator had not updated them.",
        "member_removed",
    ),
    Kept(1134, "A simulated node kept responding to a request during which it had crashed."),
    Kept(900398, "A removed node with an empty disk could not learn that it should exit.", "member_removed"),
    Kept(4003392, "A send window of 2 KiB was too small for the write rate, even after healing."),
    Kept(410029, "The final check did not wait for the erasure of idempotency keys that had just expired."),
    Kept(
        3031,
        "After a full restart with one wrong clock, log time stepped forward and ended a lease of 10 s after 8.6 s.",
        "wrong_clock",
    ),
    Kept(3050, "Log time stepped forward and ended a lease of 5 s after 2 s.", "wrong_clock"),
    Kept(4017, "This is another case of seed 4040.", "other_members"),
    Kept(68000061, "The wait for the erasure was too short for a large backlog, although it went on steadily."),
    Kept(68000068, "A waiting poll slept on after one entry had deleted and created its consumer.", "long_polls"),
    Kept(68000295, "The callers took the log index for a job's id, although a move had raised the ids.", "outcomes"),
    Kept(68000297, "The model of SQS missed a dead message that a later receipt of the request deleted.", "sqs"),
    Kept(68100293, "The model of SQS missed that a FIFO receipt expires within the request that releases it.", "sqs"),
    Kept(685530278, "A node of the next release refused its own store when it salvaged its journal.", "bit_flip"),
    Kept(685530295, "A second idempotency key of the poisonous jobs' topic exceeded a limit of one key.", "poison"),
    Kept(1828400008, "The judge expected a history to go early, although no limit counted it.", "limits"),
    Kept(1945450511, "A question timed out during its reopening, and the worker got a wrong error.", "whole_flows"),
    Kept(53, "Among other faults a question is seldom reopened, so `ReopenQuestion` never ran.", "whole_flows"),
    Kept(49, "Of a hundred fresh seeds none set log time back, so `SetClockBack` never ran.", "clock_reset"),
]
"""These found mistakes of the simulation, or are slow and also have a story. `make test-all` leaves them out."""

KEPT = {kept.seed: kept for kept in IN_TESTS + IN_PROOFS}
