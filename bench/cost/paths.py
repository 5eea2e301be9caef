"""The paths whose instructions are counted."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bench.cost.jobs import FairPulls, Flows, KeptBatches, KeptPulls, RealJobs, UniqueBatches
from bench.cost.loads import Batches, Load, Ports, Producer, Pulls, Singles, SqsReceives, SqsSends, Worker
from bench.servers import BATCH_CONNECTIONS, CONNECTIONS, TAKEN, WORKERS


@dataclass(frozen=True, slots=True)
class MainPath:
    title: str
    load: Callable[[Ports, str, int], Load]
    client_count: int
    warm_up_count: int
    count: int
    """The messages that are counted."""


PATHS = {
    "publish-single": MainPath("single publishes, 64 connections", Singles, CONNECTIONS, 128, 384),
    "publish-batch": MainPath("batches of 500", Batches, BATCH_CONNECTIONS, 2_000, 4_000),
    "pull-one": MainPath("pull one and acknowledge, 32 workers", partial(Pulls, size=1), WORKERS, 64, 192),
    "pull-hundred": MainPath("pull 100 and acknowledge, 4 workers", partial(Pulls, size=TAKEN), 4, 400, 2_000),
    "sqs-send": MainPath("`SendMessage`, 64 connections", SqsSends, CONNECTIONS, 64, 256),
    "sqs-receive": MainPath("`ReceiveMessage`, then `DeleteMessage`, 32 workers", SqsReceives, WORKERS, 32, 96),
    "producer": MainPath("the Python producer", Producer, 1, 500, 3_000),
    "worker": MainPath("the Python worker, with threads", Worker, 1, 1_500, 4_000),
    "kept-batch": MainPath("batches of 500 with kept outcomes", KeptBatches, BATCH_CONNECTIONS, 2_000, 4_000),
    "kept-hundred": MainPath("a pull of 100 with kept outcomes", partial(KeptPulls, size=TAKEN), 4, 400, 2_000),
    "fair-hundred": MainPath("a fair pull of 100 from 100 keys", partial(FairPulls, size=TAKEN), 4, 400, 2_000),
    "real-job": MainPath("a real job, until it is forgotten", RealJobs, 1, 128, 512),
    "flow": MainPath("a step of a flow of 100, until it is forgotten", Flows, 1, 100, 200),
    # The timers of unique keys would fall into the periods in which those two are forgotten.
    "unique-new": MainPath("batches of 500 new unique keys", partial(UniqueBatches, replaces=False), 1, 500, 500),
    "unique-replace": MainPath("batches of 500 replacements", partial(UniqueBatches, replaces=True), 1, 500, 500),
}
