"""Replacements that disable the rule for room, and what lets room return."""

from msgspec.structs import replace

from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.operations import schedules, topics
from falconq_cluster.server.machine.operations.dead_letters import dead_letters
from falconq_cluster.server.machine.room import credit, quota_refusals, rule
from falconq_cluster.server.machine.room.rule import Claim, Depth, Usage
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, NEW_TOPIC
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.views import topics as topic_views
from tests.sim.ablations.patches import Patches


def gives_no_credit() -> Patches:
    def frees_nothing(_state, _reader, _read, settles, claim: Claim) -> Claim:
        return claim.freeing(settles[0].name, 0, 0)

    return [(credit, "claim_of_forward", frees_nothing), (topic_views, "claim_of_forward", frees_nothing)]


def has_no_reserve() -> Patches:
    def only_with_credit(_claim: Claim, _most: int, _ahead: int, added: int, freed: int) -> Depth:
        return Depth.BEYOND if 0 < freed >= added else Depth.WITHIN

    return [(Claim, "depth_allowed", only_with_credit)]


def has_an_endless_reserve() -> Patches:
    return [(rule, "reserve_of", lambda most, claim: 1000 * most)]


def reports_no_wait() -> Patches:
    return [(RoomWaits, "note", lambda self, target, error, source=None: None)]


def awaits_nothing() -> Patches:
    return [(TopicRow, "is_awaited", lambda self, elapsed_ms: False)]


def refuses_final_jobs() -> Patches:
    def counts_delayed(usage: Usage, *arguments) -> bool:
        return rule.fits(usage._replace(delayed=0), *arguments)

    return [(quota_refusals, "fits", counts_delayed)]


def loses_refused_runs() -> Patches:
    return [(schedules, "NO_ROOM", frozenset())]


def forgets_only_whole_pages() -> Patches:
    return [(Transaction, "forgets_singly", False)]


def drops_dead_letters() -> Patches:
    def dropping_config(_tx, config, _later):
        return replace(NEW_TOPIC, levels=config.levels, overflow=DROP_OLDEST)

    return [
        (topics, "dead_letter_config", dropping_config),
        (dead_letters, "dead_letter_config", dropping_config),
        (topics, "protect_dead_letters_before_v14", lambda tx, queue, config_before, before: None),
    ]
