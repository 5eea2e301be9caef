"""Two shards of one replica each, and the steps with which a leader moves families between them."""

from collections import Counter

from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.server.machine.commands.directory import (
    ChangeDirectory,
    DeleteForeign,
    Home,
    Layout,
    Shard,
    ShardState,
)
from falconq_cluster.server.machine.commands.imports import ExpectFamilies
from falconq_cluster.server.machine.commands.topics import EraseDeleted
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.imports.imports import has_earlier_copy
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.export import Export
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.copying import copy_operation, page_after
from tests.unit.server.machine.helpers import Node

CLOCK_OFFSET_MS = 987_654_321
"""The elapsed time of shard 1 is so far behind that of shard 0."""


class ShardNode(Node):
    def __init__(self, limits):
        super().__init__(limits, version=None)
        self.export = None

    def apply(self, entry):
        applied = super().apply(entry)
        if self.export is not None:
            self.export.applied(applied.changes)
        return applied


class ShardPair:
    """The families begin in shard 0."""

    def __init__(self, families, limits=None, version=LATEST_VERSION):
        self.families = tuple(families)
        self.nodes = [ShardNode(limits or MachineLimits()) for _ in range(2)]
        self.nodes[1].stepped_ms = CLOCK_OFFSET_MS
        self.effects = Counter()
        for node, cluster_id in zip(self.nodes, ("cluster", "other"), strict=True):
            node.command(Form(cluster_id, {"n1": "d1"}), *map(RaiseVersion, range(2, version + 1)))
        shards = [Shard(0, f"s{n}", n, ShardState.ACTIVE, name) for n, name in enumerate(("cluster", "other"))]
        self.change(Layout(0, "cluster", 0), *shards, *(Home(0, family, 0) for family in self.families))

    @property
    def directory(self):
        return self.nodes[0].machine.state.directory

    @property
    def home(self):
        return self.nodes[self.directory.shard_of(self.families[0])]

    @property
    def other(self):
        return self.nodes[self.home is self.nodes[0]]

    def wait(self, ms):
        for node in self.nodes:
            node.now_ms += ms

    def change(self, *entries):
        """Changes the directory, and lets shard 1 copy it."""
        first, second = self.nodes
        assert first.result(ChangeDirectory(0, entries)) == Done()
        copy = second.machine.state.directory.copy
        page = page_after(first.machine.state, copy.position)
        assert second.result(copy_operation(second.machine.state, copy, page, shard="s1", number=1)) == Done()

    def _propose(self, operation):
        assert self.other.result(operation) == Done()
        self.effects[type(operation).__name__] += 1

    def begin(self):
        while has_earlier_copy(self.other.machine.state, self.families):
            self._delete_foreign()
            self.other.command(EraseDeleted())
        self._propose(ExpectFamilies(0, self.families, is_expected=True))
        self.home.export = Export(self.home.machine, self.families, str(len(self.other.entries)).encode())

    def copy_page(self):
        """Returns the last step once the copy is complete."""
        page, finish = self.home.export.next_page(self.home.elapsed_ms)
        self._propose(page)
        return finish

    def fence(self):
        self.change(*(changes.fenced(self.directory, family, self.nodes.index(self.other)) for family in self.families))

    def finish_copy(self):
        while (finish := self.copy_page()) is None:
            pass
        self.home.export = None
        self._propose(finish)
        while self.other.machine.state.staged:
            self._propose(finish)

    def switch(self):
        target = self.directory.shards[self.nodes.index(self.other)]
        self.change(*changes.switched(self.directory, target, list(self.directory.moving.values())))
        self._delete_foreign()

    def abort(self):
        self.home.export = None
        self._propose(ExpectFamilies(0, self.families, is_expected=False))
        if self.directory.moving:
            self.change(*changes.lifted(self.directory.moving.values()))
        self._delete_foreign()

    def _delete_foreign(self):
        self.other.result(DeleteForeign(0, tuple(self.other.machine.state.topics)))

    def move(self):
        self.begin()
        self.fence()
        self.finish_copy()
        self.switch()
