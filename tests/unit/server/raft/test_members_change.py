"""Members come and go while the cluster serves: who makes up majorities, and what a leader may append."""

import pytest
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.cluster import CountMember, DropMember, Form, SetDisk
from falconq_cluster.server.machine.format.cluster_rows import MemberChanges
from falconq_cluster.server.raft.membership.explanation import explain
from falconq_cluster.server.raft.membership.record import MembersRecord
from falconq_cluster.server.raft.membership.succession import must_hand_over, next_change
from tests.unit.server.raft.cluster_helpers import logged
from tests.unit.server.raft.membership_hand import FORMED, Hand

JOINING = MembersRecord("c", FORMED, 5, (), MemberChanges(5, {"n4": "there:1"}))
LEAVING = MembersRecord("c", FORMED, 5, (), MemberChanges(5, {}, ("n3",)))


def heard(record: MembersRecord, *peers: str) -> Hand:
    hand = Hand(record=record)
    for name in peers:
        hand.hear(name, f"d{name[1:]}", record)
    return hand


def change(hand: Hand, *caught_up: str, known_by: str = "n2 n3") -> CountMember | DropMember | None:
    return next_change(
        hand.membership, caught_up=caught_up, has_applied=lambda peer, index: index <= 5 and peer in known_by.split()
    )


# The configuration.


@pytest.mark.rule("S19")
def test_a_member_counts_from_its_entry_in_the_log_on_and_no_more_once_the_log_drops_it():
    hand = heard(JOINING, "n2", "n3", "n4")
    who = hand.membership
    assert (who.voters, who.counts("n4"), who.grants_needed()) == (("n1", "n2", "n3"), False, 2)
    hand.logged.appended(6, logged(CountMember("n4", "d4")))
    assert (who.voters, who.counts("n4"), who.grants_needed()) == (("n1", "n2", "n3", "n4"), True, 3)
    hand.logged.truncated(6)
    assert (who.voters, who.counts("n4"), who.grants_needed()) == (("n1", "n2", "n3"), False, 2)


def test_a_new_member_counts_only_with_the_disk_that_its_entry_names():
    hand = heard(JOINING, "n2", "n3")
    hand.hear("n4", "another", JOINING)
    hand.logged.appended(6, logged(CountMember("n4", "d4")))
    assert not hand.membership.counts("n4")


def test_a_dropped_member_counts_no_more_gets_no_entries_and_is_still_told_who_leads():
    hand = heard(LEAVING, "n2", "n3")
    hand.logged.appended(6, logged(DropMember("n3")))
    who = hand.membership
    assert (who.voters, who.counts("n3"), who.audience(), who.others) == (("n1", "n2"), False, [], ("n2", "n3"))


def test_a_record_that_was_only_heard_makes_no_majority():
    hand = heard(JOINING, "n2", "n3")
    newer = MembersRecord("c", {**FORMED, "n4": "d4"}, 9, (), MemberChanges(9, {"n4": "there:1"}))
    hand.hear("n4", "d4", newer)
    assert hand.membership.record() == newer
    assert (hand.membership.voters, hand.membership.counts("n4")) == (("n1", "n2", "n3"), False)


def test_a_node_that_has_neither_record_nor_log_leads_nobody_until_its_log_has_both():
    hand = Hand(members=("n1", "n2"))
    record = MembersRecord("c", FORMED, 5, (), MemberChanges(5, {}))
    hand.hear("n2", "d2", record)
    assert (hand.membership.voters, hand.membership.may_campaign()) == (("n1", "n2", "n3"), False)
    hand.logged.appended(1, logged(Form("c", FORMED)))
    hand.logged.appended(2, logged(CountMember("n4", "d4")))
    assert (hand.membership.voters, hand.membership.may_campaign()) == (("n1", "n2", "n3", "n4"), True)


def test_a_member_votes_for_a_learner_that_may_know_more_and_not_for_one_whose_disk_was_replaced():
    hand = heard(JOINING, "n2", "n3", "n4")
    assert hand.membership.may_vote_for("n4")
    hand.record = replace(JOINING, retired=("d4",))
    assert not hand.membership.may_vote_for("n4")


def test_a_node_that_is_behind_votes_for_a_new_member_with_the_disk_on_record():
    hand = heard(JOINING, "n2")
    newer = MembersRecord("c", {**FORMED, "n4": "d4"}, 9, (), MemberChanges(9, {"n4": "there:1"}))
    hand.hear("n4", "d4", newer)
    assert hand.membership.may_vote_for("n4")
    hand.hear("n4", "another disk", newer)
    assert not hand.membership.may_vote_for("n4")


def test_a_member_that_only_this_log_drops_gets_a_vote_and_is_not_said_to_have_another_disk():
    hand = heard(LEAVING, "n3")
    hand.logged.appended(6, logged(DropMember("n3")))
    assert hand.membership.may_vote_for("n3")
    assert explain(hand.membership) == ["only 1 of 2 members are connected with a disk on record, 2 are needed"]


# What the settings say.


def test_settings_that_name_other_members_are_right_once_members_have_changed():
    hand = heard(JOINING, "n2")
    hand.record = MembersRecord("c", {"n1": "d1", "n4": "d4"}, 9, ("d2", "d3"), MemberChanges(9, {"n4": "there:1"}))
    hand.admission.check_self()
    assert hand.admission.check_hello(hand.hello("n4", "d4", hand.record)) is None
    assert "not another member" in str(hand.admission.check_hello(hand.hello("n3", "new", hand.record)))


@pytest.mark.parametrize(
    ("cluster_id", "members", "index", "is_admitted"),
    [("c", "n1 n4", 9, True), ("c", "n1 n4", 4, False), ("c", "n2 n4", 9, False), ("other", "n1 n4", 9, False)],
)
def test_an_unknown_node_is_admitted_by_a_newer_record_of_this_cluster_that_names_both(
    cluster_id: str, members: str, index: int, *, is_admitted: bool
):
    disks = {name: f"d{name[1:]}" for name in members.split()}
    record = MembersRecord(cluster_id, disks, index, (), MemberChanges(index, {"n4": "there:1"}))
    hand = heard(LEAVING)
    assert (hand.admission.check_hello(hand.hello("n4", "d4", record)) is None) == is_admitted


def test_a_removed_node_ends_when_it_hears_so():
    hand = heard(JOINING)
    newer = MembersRecord("c", {"n2": "d2", "n3": "d3"}, 9, ("d1",), MemberChanges(9, {}))
    assert hand.admission.check_hello(hand.hello("n2", "d2", newer)) is not None
    assert (hand.stops[0].exit_code, "n1 was removed from the cluster" in hand.stops[0].reason) == (78, True)


def test_a_node_that_is_not_added_yet_waits():
    hand = Hand(members=("n1", "n2", "n3", "n4"))
    record = MembersRecord("c", {"n2": "d2", "n3": "d3", "n4": "d4"}, 5)
    assert "give all nodes the same" in str(hand.admission.check_hello(hand.hello("n2", "d2", record)))
    assert not hand.stops


# What a leader may append.


def test_a_learner_counts_once_it_has_caught_up_and_a_majority_knows_it():
    hand = heard(JOINING, "n2", "n3", "n4")
    assert change(hand) is None
    assert change(hand, "n4", known_by="") is None
    assert change(hand, "n4", known_by="n2") == CountMember("n4", "d4")


@pytest.mark.rule("S19")
@pytest.mark.parametrize("pending", [SetDisk("n2", "new"), CountMember("n5", "d5"), DropMember("n3")])
def test_one_change_happens_at_a_time(pending: SetDisk | CountMember | DropMember):
    hand = heard(JOINING, "n2", "n3", "n4")
    hand.logged.appended(6, logged(pending))
    assert change(hand, "n4") is None


def test_a_change_leaves_a_majority_that_is_connected():
    assert change(heard(LEAVING, "n2", "n3")) == DropMember("n3")
    assert change(heard(LEAVING, "n2")) == DropMember("n3")
    assert change(heard(LEAVING, "n3")) is None, "n1 alone is no majority of n1 and n2"
    assert change(heard(JOINING, "n4"), "n4") is None, "n1 and n4 are no majority of four"


def test_members_leave_after_the_nodes_that_may_replace_them_have_joined():
    both = replace(JOINING, changes=MemberChanges(5, {"n4": "there:1"}, ("n3",)))
    assert change(heard(both, "n2", "n3")) is None
    assert change(heard(both, "n2", "n3", "n4"), "n4") == CountMember("n4", "d4")
    given_up = replace(JOINING, changes=MemberChanges(5, {"n4": "there:1"}, ("n4", "n3")))
    assert change(heard(given_up, "n2", "n3")) == DropMember("n4")


def test_a_leader_that_is_to_go_lets_another_one_drop_it():
    hand = heard(replace(LEAVING, changes=MemberChanges(5, {}, ("n1",))), "n2", "n3")
    assert (change(hand), must_hand_over(hand.membership)) == (None, True)
    hand.logged.appended(6, logged(SetDisk("n2", "new")))
    assert not must_hand_over(hand.membership)
    assert not must_hand_over(heard(LEAVING, "n2", "n3").membership)
