"""The Raft configuration: the members among which this node counts majorities (docs/internals/design.md).

Rules:
- It is the record in this node's store, changed by the later entries of its log, applied or not. So a truncated entry
  is undone, and a restart finds it again.
- This node never counts majorities by a record that it knows only from a peer's report.
- While the cluster forms, the settings name the members.
"""

from collections.abc import Callable

from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.server.raft.membership.record import MembersRecord


class Configuration:
    """The voters of one node, and who else belongs to the cluster."""

    def __init__(
        self,
        settings: tuple[str, ...],
        *,
        own_record: Callable[[], MembersRecord],
        logged: LoggedDisks,
        applied_index: Callable[[], int],
    ) -> None:
        """`settings` are the members' names in this node's settings, sorted."""
        self.settings = settings
        self.is_about_to_change = False
        """Whether the settings and the store named different members at startup, perhaps due to an unapplied change."""
        self.forms_from_ms = 0
        """Monotonic time before which this node forms no cluster; see the setting `alone_wait_ms`."""
        self._own_record = own_record
        self.logged = logged
        self.applied_index = applied_index

    @property
    def has_changed(self) -> bool:
        """Whether members have changed while the cluster served, as far as this node's store or log say so."""
        return self._own_record().changes is not None or self.logged.has_member_changes

    def is_set_by_settings(self, newest: MembersRecord) -> bool:
        """Whether the settings must name the members."""
        return newest.changes is None and not self.has_changed and not self.is_about_to_change

    def voters(self, newest: MembersRecord) -> tuple[str, ...]:
        """The members, sorted; a node that has neither record nor log takes those of the newest record."""
        own = self._own_record()
        if not self.has_changed and newest.changes is None:
            return tuple(sorted(own.members)) if own.cluster_id else self.settings
        after = self.applied_index()
        names = own.members if own.cluster_id else self.logged.formed_with(after)
        if names is None:
            return tuple(sorted(newest.members))
        return tuple(sorted(self.logged.members_after(after, names)))

    def is_voter(self, node: str, newest: MembersRecord) -> bool:
        """Whether this node may vote and lead as `node`: not while it only heard from others who the members are."""
        if not self.has_changed and newest.changes is None:
            return True
        knows = self._own_record().cluster_id or self.logged.formed_with(self.applied_index()) is not None
        return bool(knows) and node in self.voters(newest)

    def is_new(self, node: str, record: MembersRecord) -> bool:
        """Whether the log makes the node a member after the record was written."""
        return self.logged.counts_since(node, after=max(record.index, self.applied_index()))

    def has_pending_change(self) -> bool:
        """Whether an unapplied entry promotes a learner to a voter, or drops a member."""
        return self.logged.has_member_changes and not self.is_settled()

    def is_settled(self) -> bool:
        """Whether no entry after the applied ones changes a member or a disk."""
        return not self.logged.names_any(self.applied_index())
