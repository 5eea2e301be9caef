"""One run of a worker. Its parts share an event loop in which no handler runs, so no handler can cost it a lease.

| part | what it owns |
|---|---|
| `Settings` | the settings of the topic and the consumer |
| `Puller` | the pulls, the acknowledgements that they carry, and the jobs that must run alone |
| `Dispatcher` | the unfinished jobs, with their handlers and forwards |
| `Keeper` | the leases, until the cluster knows their outcomes |
| `Stopping` | the end of the run |

Code outside the engine uses the members of `Engine`, and not these parts. The parts wake each other through two events.
An event only says that something may have changed, so a waiter checks its own condition again.

| event | who waits | for which condition |
|---|---|---|
| `RunState.has_moved` | `Puller` | There is room for a job, a pause was sent, or handlers have ended. |
| | `Isolation`, in the puller | The job that runs alone has ended. |
| | `Stopping` | The jobs, the last pulls, the settlement or the other engines have ended, or the run is aborted. |
| `Keeper.has_outcomes` | `Keeper` | A request with outcomes, progress or extensions is due. |
"""

import asyncio
from concurrent.futures import Future

from falconq_cluster.client.calls import topics
from falconq_cluster.client.errors import ProblemError, TopicNotFound
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.dispatcher import Dispatcher
from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.engine.isolation import Isolation
from falconq_cluster.client.workers.engine.keeper import Keeper
from falconq_cluster.client.workers.engine.naming import find_consumer
from falconq_cluster.client.workers.engine.plan import Plan, RunState
from falconq_cluster.client.workers.engine.puller import Puller
from falconq_cluster.client.workers.engine.stopping import Stopping
from falconq_cluster.client.workers.leasing.ahead import Ahead
from falconq_cluster.client.workers.leasing.leases import is_transient
from falconq_cluster.client.workers.leasing.outcomes import Failed, Released
from falconq_cluster.client.workers.leasing.settings import Settings

GREETING_S = 2.0
"""A starting worker warns if the cluster has not responded within this time."""


class Engine:
    """One run of a worker, which pulls jobs, hands them to the handlers, and settles them.

    It is created in the application's event loop, and runs once in another loop. Any thread may stop or abort it.
    """

    def __init__(self, plan: Plan, host: Host[Engine], *, is_draining: bool = False) -> None:
        """Raises: TypeError if the handlers and the middleware don't fit together."""
        self.plan, self.state = plan, RunState(plan, host, is_draining=is_draining)
        self._settings = Settings(self.state)
        self._keeper = Keeper(self.state, self._settings.lease_ms)
        ahead = Ahead(self._calls_ahead_max, concurrency=plan.options.concurrency, is_enabled=plan.options.lease_ahead)
        self._dispatcher = Dispatcher(self.state, self._settings, self._keeper, ahead)
        self._puller = Puller(self, self.state, self._settings, self._keeper, ahead, self._dispatcher)
        self._stopping = Stopping(self.state, self._keeper, self._dispatcher, self._puller)
        self.ended: Future[None] = Future()
        """This future is completed by `run_engines` once the run has ended."""
        self.ended.set_running_or_notify_cancel()  # Somebody who stops waiting for it can't cancel it now.

    def _calls_ahead_max(self, now: float) -> int:
        return self._settings.ahead_count_max(now) // self.state.options.call_size

    @property
    def is_ready(self) -> bool:
        """Whether the cluster has responded to the last pull, and the worker is not stopping."""
        return self.state.is_connected and not self.is_stopping

    @property
    def is_stopping(self) -> bool:
        """Whether it starts no further handler."""
        return self._dispatcher.runner.is_stopped

    @property
    def is_busy(self) -> bool:
        """Whether a job is unfinished, or the cluster has yet to learn an outcome."""
        return self._dispatcher.is_busy

    @property
    def is_stuck(self) -> bool:
        """Whether the run ends with `HandlersStuck`."""
        return self._dispatcher.stuck is not None

    @property
    def has_given_up_calls(self) -> bool:
        """Whether it still watches calls of handlers that it has given up."""
        return bool(self._dispatcher.watch.given_up)

    @property
    def has_abandoned_work(self) -> bool:
        """Whether work goes on that nobody waits for, and that could keep the process alive."""
        return self._dispatcher.watch.has_work

    @property
    def has_abandoned_tasks(self) -> bool:
        """Whether async handlers still run although they were cancelled."""
        runner = self._dispatcher.runner
        return runner.can_cancel and bool(runner.lost)

    @property
    def has_interrupted_jobs(self) -> bool:
        """Whether the stop has interrupted a handler, or has left one running. Ask only after the run has ended."""
        return self._stopping.has_interrupted_jobs or bool(self._dispatcher.runner.running)

    @property
    def done_count(self) -> int:
        """The number of messages whose handlers have succeeded."""
        return self._dispatcher.done_count

    @property
    def unfinished_count(self) -> int:
        """The number of jobs that wait for a handler, run or are being forwarded."""
        return self._dispatcher.unfinished_count

    @property
    def no_room_count(self) -> int:
        """The number of unfinished jobs whose forwards wait for room."""
        return self._dispatcher.forwards.no_room_count

    @property
    def lease_ms(self) -> int:
        """The duration of the leases that it asks for now."""
        return self._settings.lease_ms

    @property
    def stop_s(self) -> float:
        """How long a stop waits for the running handlers."""
        return self._stopping.stop_s

    @property
    def isolation(self) -> Isolation:
        """What the engines of one process need of each other, so that a job can run alone."""
        return self._puller.isolation

    def is_in_handler(self) -> bool:
        """Returns whether the calling thread or task is that of a running handler."""
        return self._dispatcher.runner.is_in_handler()

    def verdicts(self) -> dict[str, Failed | Released]:
        """Returns the outcomes of the calls that were given up but still run, by lease id."""
        return self._dispatcher.watch.verdicts()

    def wake(self) -> None:
        """Lets the pulls go on after the host has allowed more jobs. Only the engine's loop may call it."""
        self._puller.wake()

    def release_forwards(self) -> None:
        """Ends all forwards, and releases their jobs. Only the engine's loop may call it."""
        self._dispatcher.forwards.release_all()

    def stop(self) -> None:
        """Starts no further handler, and ends the run when the running ones have ended."""
        self._dispatcher.stop()

    def abort(self) -> None:
        """Stops without waiting for the handlers."""
        self.state.is_aborted = True
        self.stop()
        self.state.call_soon(self.state.has_moved.set)

    async def run(self) -> None:
        """Raises: ProblemError for an error that a retry can't fix, and HandlersStuck."""
        self.state.loop = asyncio.get_running_loop()
        if self.is_stopping:
            log.info("The worker of topic %s does not start, because it was stopped before.", self.state.source.topic)
            self.state.has_finished = True
            return
        greeting = asyncio.create_task(self._greet())
        try:
            if self.plan.consumer is not None or await find_consumer(self.state, self._dispatcher.stopped):
                await self._work(greeting)
            elif not self._dispatcher.stopped.is_set():
                await greeting  # It explains why the drain had nothing to do.
        finally:
            self.state.has_finished = True
            greeting.cancel()

    async def _work(self, greeting: asyncio.Task[None]) -> None:
        state, keeper, dispatcher = self.state, self._keeper, self._dispatcher
        name = "The worker of topic {} and consumer {}".format(*state.source)
        log.info("%s has started with concurrency %d at %s.", name, state.options.concurrency, self.plan.cluster)
        following = asyncio.create_task(self._settings.follow(self._follow_lease_time))
        following.add_done_callback(lambda _: self._settings.is_read.set())
        keeping = [asyncio.create_task(keeper.keep(leases, dispatcher.kept)) for leases in keeper.leases.values()]
        pulls = [asyncio.create_task(self._puller.pull()) for _ in range(self._puller.pulls.parallel_count)]
        others = (dispatcher.watch_handlers(), dispatcher.stopped.wait())
        tasks = [following, *pulls, *keeping, *map(asyncio.create_task, others)]
        for task in tasks:
            task.add_done_callback(lambda _: state.has_moved.set())
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if state.is_draining and not dispatcher.done_count and not dispatcher.runner.is_stopped:
                await greeting  # It may explain why there was nothing to do.
            await self._stopping.finish(pulls, keeping)
        finally:
            state.has_finished = True
            dispatcher.runner.close()
            dispatcher.forwards.release_all()
            for task in (greeting, *tasks):
                task.cancel()
        log.info("%s has stopped after %d successful jobs.", name, dispatcher.done_count)
        for end in await asyncio.gather(*tasks, greeting, return_exceptions=True):
            if isinstance(end, Exception):
                raise end
        if dispatcher.stuck is not None:
            raise dispatcher.stuck

    async def _greet(self) -> None:
        """Warns early of a wrong address or topic.

        A pull would take long to fail at a wrong address, and would not fail at all for a mistyped topic.
        """
        topic = self.state.sources[0].topic
        try:
            await self.state.ask(topics.topic(topic), min(GREETING_S, self.state.timeout_s))
        except TopicNotFound:
            text = "Topic %s does not exist at %s. Unless its name is mistyped, the first publish will create it."
            if not self.plan.handling.creates_topic:
                log.warning(text, topic, self.plan.cluster)
        except ProblemError as error:
            if is_transient(error) and not self.state.is_connected:
                log.warning("The worker of topic %s can't reach the cluster yet: %s", topic, error)

    def _follow_lease_time(self) -> None:
        lease_ms = self._settings.lease_ms
        self._dispatcher.order.lease_s = lease_ms / 1000
        self._puller.pulls.lease_for(lease_ms)
        for leases in self._keeper.leases.values():
            leases.extend_by(lease_ms)
        self._keeper.has_outcomes.set()
