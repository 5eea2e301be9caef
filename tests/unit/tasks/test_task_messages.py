"""A task becomes a message, and the same task again."""

import pytest

from falconq_cluster.tasks.queues import message_of, task_of


@pytest.mark.parametrize("task", [b'{"base64": "x"}', b"\x80\x04pickle"])
def test_a_task_keeps_its_bytes(task: bytes) -> None:
    assert task_of(message_of(task)) == task
