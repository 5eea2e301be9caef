"""An entry sees the store with its own changes on top."""

from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from tests.memory_store import MemoryStore

KEYS = st.integers(0, 12).map(lambda number: bytes([number]))
STEPS = st.tuples(st.sampled_from(["put", "delete", "take", "look"]), KEYS, st.sampled_from([b"\x08", b"\x10"]))


@given(st.sets(KEYS), st.lists(STEPS, min_size=5))
def test_the_first_key_is_that_of_a_plain_set(present, steps):
    store = MemoryStore()
    store.write([(key, b"") for key in present])
    rows, present = BufferedRows(store), set(present)
    for step, key, stop in steps:
        first = min((each for each in present if key <= each < stop), default=None)
        assert rows.first_key(key, stop) == first
        if step == "put":
            (rows.put if key in present else rows.add)(key, b"")
            present.add(key)
        elif (deleted := {"delete": key, "take": first}.get(step)) in present:
            rows.delete(deleted)
            present.remove(deleted)
