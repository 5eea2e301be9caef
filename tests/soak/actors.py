"""The list of all actors of the soak."""

from collections.abc import Sequence

from tests.soak.access import Tokens
from tests.soak.dead import Dead
from tests.soak.impatient import Impatient
from tests.soak.operators import Monitoring
from tests.soak.ordered import ByKey, ByPartition, Growing
from tests.soak.publishing import Consuming, Later, Publishing, Reading
from tests.soak.queues import Jobs
from tests.soak.schedules import Schedules
from tests.soak.scripts.scripts import Scripts
from tests.soak.sqs_queues import FifoQueue, QueueAdministration, StandardQueue
from tests.soak.streams import Streams
from tests.soak.tenants import Tenants
from tests.soak.topics import Abandoned, Recent
from tests.soak.world import Actor, World


def actors_of(world: World, only: Sequence[str]) -> list[Actor]:
    """Returns all actors, or those with the names in `only`, in the order in which they must be prepared."""
    publishing, jobs, growing, tenants = Publishing(world), Jobs(world), Growing(world), Tenants(world)
    actors: list[Actor] = [publishing, Consuming(world, publishing), Reading(world, publishing), Later(world)]
    actors += [jobs, Dead(world, jobs), growing, ByKey(world, growing), ByPartition(world, growing)]
    actors += [tenants, Tokens(world, tenants), StandardQueue(world), FifoQueue(world), QueueAdministration(world)]
    actors += [Recent(world), Streams(world), Schedules(world), Scripts(world), Abandoned(world), Impatient(world)]
    actors += [Monitoring(world)]
    names = sorted({actor.name for actor in actors})
    if unknown := sorted(set(only) - set(names)):
        raise ValueError(f"there are no clients named {', '.join(unknown)}; choose from {', '.join(names)}")
    return [actor for actor in actors if not only or actor.name in only]
