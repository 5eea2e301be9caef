"""An autoscaler reads one number: the jobs of all priorities that are running or due."""

import json
from urllib.request import urlopen


def read(url, path):
    with urlopen(f"{url}/v1/topics/{path}") as response:
        return json.load(response)


def test_the_workload_counts_running_and_due_jobs_and_none_that_must_wait(url, client):
    for priority in ("low", "high") * 3:
        client.publish("t", 1, priority=priority)
    client.publish("t", 1, delay_ms="1h")
    done, retried_later, retried_now, _running = client.pull("t", "c", count=4)
    done.ack()
    retried_later.nack()
    retried_now.nack(delay_ms=0)
    assert read(url, "t")["stored"]["workload"] == read(url, "t/consumers/c")["workload"] == 4


def test_a_topic_has_a_workload_before_its_first_worker_and_none_if_its_consumer_is_not_clear(url, client):
    client.publish_batch("new", [1, 2])
    workloads = [read(url, "new")["stored"].get("workload")]
    for name, start in (("a", "earliest"), ("b", "earliest"), ("default", "latest")):
        client.put_consumer("new", name, {"start": start})
        workloads.append(read(url, "new")["stored"].get("workload"))
    assert workloads == [2, 2, None, 0]
