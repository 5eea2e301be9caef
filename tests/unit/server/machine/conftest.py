"""Every entry that a test of the machine applies leaves a sound state."""

import pytest

from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.state.invariants import broken


@pytest.fixture(autouse=True)
def sound_after_each_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Machine.apply

    def checked(self: Machine, index: int, term: int, entry: bytes) -> Applied:
        applied = apply(self, index, term, entry)
        assert broken(self.state) == []
        return applied

    monkeypatch.setattr(Machine, "apply", checked)
