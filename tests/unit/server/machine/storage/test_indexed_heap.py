"""The indexed heap agrees with a dictionary after any puts and drops."""

from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.server.machine.state.indexed_heap import IndexedHeap

STEPS = st.lists(st.tuples(st.sampled_from(["put", "put", "drop"]), st.integers(0, 12), st.integers(0, 5)))


@given(steps=STEPS)
def test_first_has_the_lowest_sort_key_after_any_updates(steps: list[tuple[str, int, int]]) -> None:
    heap: IndexedHeap[int] = IndexedHeap()
    model: dict[int, tuple[int, int]] = {}
    for number, (kind, item, time) in enumerate(steps):
        if kind == "put":
            model[item] = (time, number)
            heap.put(item, (time, number))
        else:
            model.pop(item, None)
            heap.drop(item)
        assert len(heap) == len(model)
        assert heap.first() == min(((sort_key, item) for item, sort_key in model.items()), default=None)
    while model:
        first = heap.first()
        assert first is not None
        assert model.pop(first[1]) == first[0] == min([first[0], *model.values()])
        heap.drop(first[1])
    assert heap.first() is None
