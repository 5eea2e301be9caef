"""The options that the task brokers read."""

from falconq_cluster.tasks.queues import _warn_of_unique_key, key_of


def test_a_task_with_a_unique_key_is_sent_with_one_warning(caplog) -> None:
    _warn_of_unique_key.cache_clear()
    assert [key_of({"unique_key": "a", "partition_key": 7}) for _ in range(2)] == ["7", "7"]
    assert caplog.text.count("unique_key") == 1
