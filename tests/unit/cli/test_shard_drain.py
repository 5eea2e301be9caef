"""How a drain divides a shard's families."""

from falconq_cluster.cli.cluster.shard_move import BATCH_FAMILIES, plan_drain
from falconq_cluster.client import Spread
from falconq_cluster.client.calls.shards import Family


def family(name, size, *links):
    return Family(family=name, topics=1, messages=1, bytes=size, links=list(links))


def test_linked_families_stay_together_and_the_emptiest_shard_is_filled_first():
    families = [family("a", 50, "dead"), family("b", 50, "dead"), family("c", 60), family("d", 10)]
    assert plan_drain(families, {"full": 30, "empty": 0}) == [("empty", ["a", "b", "dead"]), ("full", ["c", "d"])]


def test_few_families_pause_at_once():
    plan = plan_drain([family(f"f{number}", 0) for number in range(BATCH_FAMILIES + 1)], {"other": 0})
    assert [len(batch) for _, batch in plan] == [BATCH_FAMILIES, 1]


def test_a_stream_whose_topics_are_one_family_is_warned_of(caplog):
    Spread("clicks", 8)
    assert not caplog.text
    Spread("shop.clicks", 8)
    assert "'shop-clicks'" in caplog.text
