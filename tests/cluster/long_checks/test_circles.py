"""Jobs that forward themselves, as pollers do, need constant room on a real node."""

from falconq_cluster.client import Client, Handlers, Queue
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS

JOBS, ROUNDS = 200, 1000


def test_200_pollers_run_200_000_steps_in_a_queue_of_1_mib(tmp_path):
    polls, handlers, sizes = Queue("polls", int, keep_outcome_ms="1s"), Handlers(concurrency=JOBS), []
    with single_node(tmp_path) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as client:

        @handlers.on(polls)
        def poll(job):
            if job.message < ROUNDS:
                polls.forward(job, [job.message + 1])
            if job.partition_key == "0" and job.message % 20 == 0:
                sizes.append(client.topic(polls.name).outcome_bytes)

        client.put_topic(polls.name, {"workQueue": True, "retention": {"bytes": "1MiB"}})
        for number in range(JOBS):
            polls.publish(client, 1, partition_key=number)
        assert handlers.drain(client) == JOBS * ROUNDS
        print(f"The outcomes took at most {max(sizes)} bytes.")
        assert max(sizes) < 1 << 20
        polls.publish(client, ROUNDS)
