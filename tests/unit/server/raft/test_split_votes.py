"""Two nodes that ask for pre-votes at once do not split the vote, and giving way starves nobody (P6)."""

import pytest

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.elections.timer import Election
from tests.unit.server.raft.cluster_helpers import BASE
from tests.unit.server.raft.quiet_cluster import QuietCluster


def test_nodes_whose_pre_votes_cross_on_a_slow_link_elect_one_of_them_in_the_first_term():
    with QuietCluster.formed(latency_us=20_000) as cluster:
        term, (lower, greater) = cluster.leader.node.term, cluster.followers
        cluster.isolate(cluster.leader)
        cluster.run(150)
        for host in (lower, greater):
            host.node.node.driver.core.election.deadline_ms = host.process.clock.monotonic_ms() + 400
            host.process.clock.call_later(400, host.node.node.driver.request_step)
        cluster.until(lambda: lower.node.leads or greater.node.leads)
        assert (lower.node.leads, lower.node.term) == (True, term + 1)


def elect_beside_a_deaf_node():
    """The lowest id hears nobody, and its pre-vote reaches the only node that campaigns within each of its rounds."""
    with QuietCluster.formed() as cluster:
        deaf, only, voter = (cluster.node(name).node.driver for name in ("n1", "n2", "n3"))
        leader = cluster.leader.node.node.driver
        cluster.run(200)
        cluster.network.block("n2", "n1")
        cluster.network.block("n3", "n1")
        voter.voting.consider = lambda is_installing: None
        ask = only.core.election.ask

        def ask_and_be_asked(*, term):
            journal = deaf.core.journal
            frame = f.PreVote(term, journal.last_index, journal.last_term, 1)
            only.core.clock.call_later(0, lambda: only.frame_received("n1", frame))
            return ask(term=term)

        only.core.election.ask = ask_and_be_asked
        leader.core.library.step_down()
        cluster.until(lambda: only.leading.may_take_commands, within_ms=2500)


def test_a_node_gives_way_only_once_to_a_node_behind_a_one_way_link():
    elect_beside_a_deaf_node()


def test_a_node_that_always_gave_way_would_never_lead_beside_a_one_way_link(monkeypatch):
    monkeypatch.setattr(Election, "give_way", lambda election: setattr(election, "_asks_term", 0))
    with pytest.raises(AssertionError, match="no leader is known"):
        elect_beside_a_deaf_node()


def test_a_node_that_has_its_pre_votes_grants_none_although_its_campaign_has_not_begun(bench):
    bench.library.campaign()
    bench.receive("n2", f.PreVote(2, *BASE, 1))
    assert [reply.granted for reply in bench.take(f.PreVoteReply)] == [False]


def test_pre_votes_that_arrive_after_a_leader_was_heard_begin_no_campaign(bench):
    bench.advance(700)
    asked = bench.take(f.PreVote)[-1]
    bench.append([], term=1)
    bench.receive("n3", f.PreVoteReply(asked.term, asked.round, granted=True))
    assert not bench.take(f.RequestVote)
