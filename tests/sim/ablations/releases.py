"""Replacements that disable the guards of mixed releases."""

from falconq_cluster.server.broker import engine
from falconq_cluster.server.machine.format.cluster_rows import unformed
from falconq_cluster.server.machine.versions import FIRST_VERSION
from falconq_cluster.server.raft import replica
from falconq_cluster.server.raft.membership.versions import Versions
from falconq_cluster.server.raft.snapshots import backup
from tests.sim.ablations.patches import Patches


def proposes_unsupported_operations() -> Patches:
    return [(engine, "require_version", lambda needed, current, awaited: None)]


def raises_the_version_without_all_members() -> Patches:
    return [(Versions, "ahead", lambda self, members: range(self.current + 1, self.reads + 1))]


def forgets_the_version_of_a_backup() -> Patches:
    return [(backup, "unformed", lambda version: unformed(FIRST_VERSION))]


def runs_with_an_outdated_release() -> Patches:
    return [
        (Versions, "objection", lambda self, version: None),
        (Versions, "refusal", lambda self, hello: None),
        (replica, "require_readable", lambda version, reads: None),
    ]
