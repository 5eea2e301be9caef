"""The blocking client.

Rules:
- It has the same methods as `AsyncClient`. Both build their requests in `calls/`.
- It starts no thread. Threads may share it, and it keeps working after a fork.
"""

from __future__ import annotations

import copy
import random
import time
from collections.abc import Callable, Generator, Sequence
from types import TracebackType, UnionType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from falconq_cluster import environment
from falconq_cluster.client.answers import Changed, Consumed, Message
from falconq_cluster.client.async_client import DELIVERY_S, LOCAL, TIMEOUT_S
from falconq_cluster.client.attempts import OpenAttempts
from falconq_cluster.client.calls import cluster as of_cluster
from falconq_cluster.client.calls import consumers as of_consumers
from falconq_cluster.client.calls import dead_letters as of_dead_letters
from falconq_cluster.client.calls import jobs as of_jobs
from falconq_cluster.client.calls import messages as of_messages
from falconq_cluster.client.calls import queues as of_queues
from falconq_cluster.client.calls import schedules as of_schedules
from falconq_cluster.client.calls import shards as of_shards
from falconq_cluster.client.calls import topics as of_topics
from falconq_cluster.client.calls.only_consumer import only_consumer
from falconq_cluster.client.calls.queues import LEASES_MAX
from falconq_cluster.client.connections.credentials import Credentials, Token
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.client.declaring import DeclarationSource, apply_declaration
from falconq_cluster.client.errors import BadRequest, ProblemError, TopicNotFound
from falconq_cluster.client.event_stream import PAUSE_S, Following
from falconq_cluster.client.job_info import JobInfo, JobSteps, ListedJob, Result
from falconq_cluster.client.leased import LeasedMessage, leased
from falconq_cluster.client.methods import described_as
from falconq_cluster.client.producers.accumulator import OnDelivery, log_failures
from falconq_cluster.client.producers.producer import Producer, Sender
from falconq_cluster.client.spread import Spread, SpreadProducer
from falconq_cluster.client.values import Duration, Key, milliseconds, seconds
from falconq_cluster.client.waiting import Connections, Waiting, WaitingForSteps
from falconq_cluster.client.workers.job import Body
from falconq_cluster.client.workers.middleware import Handling
from falconq_cluster.client.workers.options import CONCURRENCY, WAIT_MS, WARN_AFTER_S, WorkerOptions
from falconq_cluster.client.workers.worker import Worker

P = ParamSpec("P")
T = TypeVar("T")


def _asks(build: Callable[P, Call[T]]) -> Callable[Concatenate[Client, P], T]:
    """Returns a client method that builds this call and sends it."""

    @described_as(build)
    def ask(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.ask(build(*args, **kwargs))

    return ask


def _pulls(build: Callable[P, Call[list[Message]]]) -> Callable[Concatenate[Client, P], list[LeasedMessage]]:
    """Returns a client method that sends this pull, and gives the messages methods such as `ack`."""

    @described_as(build, returns=list[LeasedMessage])
    def pull(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> list[LeasedMessage]:
        return leased(LeasedMessage, self.ask(build(*args, **kwargs)), self.ask)

    return pull


def _changes(build: Callable[P, list[Call[Changed]]]) -> Callable[Concatenate[Client, P], Changed]:
    """Returns a client method that sends the several requests of an action on many ids, and joins their results."""

    @described_as(build, returns="Changed")
    def change(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> Changed:
        return of_jobs.joined([self.ask(call) for call in build(*args, **kwargs)])

    return change


class Client:
    """A client for a whole cluster, through any of its nodes. `with` calls `close` at the end."""

    def __init__(
        self,
        urls: str | Sequence[str] = LOCAL,
        *,
        token: Token | None = None,
        ca_file: str | None = None,
        timeout_s: Duration = TIMEOUT_S,
        direct: bool = True,
    ) -> None:
        """`urls` names some or all nodes, as a list or separated by commas. `timeout_s` bounds a call with its retries.

        `token` is an access token, the `Path` of a file that is read for each request, or a function that is called
        in a thread for each request. `ca_file` holds the certificate authority of https addresses.
        With `direct`, messages go straight to their shard if it is reachable.
        """
        nodes = Nodes(urls, now=time.monotonic, chance=random.SystemRandom().random)
        self._transport = Transport(nodes, Credentials(token, ca_file), direct=direct)
        self._timeout_s = seconds(timeout_s)
        self._attempts = OpenAttempts()
        self._wait_connections = Connections()
        self._unfinished: dict[Sender, None] = {}

    @classmethod
    def from_env(cls, *, timeout_s: Duration = TIMEOUT_S, direct: bool = True) -> Self:
        """Returns a client for `FALCONQ_URL`, with `FALCONQ_TOKEN` or `FALCONQ_TOKEN_FILE`, and `FALCONQ_CA_FILE`.

        Raises: ValueError if `FALCONQ_URL` is not set.
        """
        token, ca_file = environment.credentials()
        return cls(environment.required_urls(), token=token, ca_file=ca_file, timeout_s=timeout_s, direct=direct)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.close()
        except ProblemError as failure:
            if error is None:
                raise
            log_failures([failure])

    def close(self) -> None:
        """Flushes the client's producers, and closes all connections that are not in use.

        Raises: ProblemError if a producer's message failed, as its `flush` would.
        """
        failures = []
        try:
            for sender in self._unfinished.copy():
                try:
                    sender.finish(raises=True)
                except ProblemError as failure:
                    failures.append(failure)
        finally:
            self._transport.close()
        if failures:
            log_failures(failures[1:])
            raise failures[0]

    def within(self, timeout_s: Duration) -> Self:
        """Returns a view of this client that has another timeout and shares its connections."""
        other = copy.copy(self)
        other._timeout_s = seconds(timeout_s)  # noqa: SLF001 (an instance of this class)
        return other

    def ask(self, call: Call[T]) -> T:
        """Sends any call and returns its result. Raises: ProblemError."""
        return self._transport.ask(call, self._timeout_s)

    publish = _asks(of_messages.publish)
    publish_batch = _asks(of_messages.publish_batch)
    publish_bytes = _asks(of_messages.publish_bytes)
    peek = _asks(of_messages.peek)
    replay = _asks(of_messages.replay)
    message = _asks(of_messages.message)
    change_message = _asks(of_messages.change_message)
    cancel_message = _asks(of_messages.cancel_message)

    job = _asks(of_jobs.job)
    unique_job = _asks(of_jobs.unique_job)
    cancel_unique_job = _asks(of_jobs.cancel_unique_job)
    steps = _asks(of_jobs.steps)
    flow_progress = _asks(of_jobs.flow_progress)
    cancel_flow = _asks(of_jobs.cancel_flow)
    retry_jobs = _changes(of_jobs.retry_jobs)
    give_up_jobs = _changes(of_jobs.give_up_jobs)
    cancel_jobs = _changes(of_jobs.cancel_jobs)
    workers = _asks(of_jobs.workers)

    pull = _pulls(of_queues.pull)
    pull_topics = _pulls(of_queues.pull_topics)
    settle = _asks(of_queues.settle)
    forward = _asks(of_messages.forward)

    topics = _asks(of_topics.topics)
    topic = _asks(of_topics.topic)
    put_topic = _asks(of_topics.put_topic)
    delete_topic = _asks(of_topics.delete_topic)
    purge_topic = _asks(of_topics.purge_topic)
    delete_outcomes = _asks(of_topics.delete_outcomes)

    dead_letters = _asks(of_dead_letters.dead_letters)
    redrive = _asks(of_dead_letters.redrive)
    delete_dead_letters = _changes(of_dead_letters.delete_dead_letters)
    purge_dead_letters = _asks(of_dead_letters.purge_dead_letters)

    consumers = _asks(of_consumers.consumers)
    consumer = _asks(of_consumers.consumer)
    keys = _asks(of_consumers.keys)
    put_consumer = _asks(of_consumers.put_consumer)
    delete_consumer = _asks(of_consumers.delete_consumer)
    seek = _asks(of_consumers.seek)
    pause = _asks(of_consumers.pause)
    resume = _asks(of_consumers.resume)

    schedules = _asks(of_schedules.schedules)
    schedule = _asks(of_schedules.schedule)
    put_schedule = _asks(of_schedules.put_schedule)
    delete_schedule = _asks(of_schedules.delete_schedule)
    pause_schedule = _asks(of_schedules.pause_schedule)
    resume_schedule = _asks(of_schedules.resume_schedule)
    run_schedule = _asks(of_schedules.run_schedule)

    cluster = _asks(of_cluster.cluster)
    move_leader = _asks(of_cluster.move_leader)
    add_member = _asks(of_cluster.add_member)
    remove_member = _asks(of_cluster.remove_member)
    reset_clock = _asks(of_cluster.reset_clock)
    check_data = _asks(of_cluster.check_data)
    tokens = _asks(of_cluster.tokens)
    create_token = _asks(of_cluster.create_token)
    token_keys = _asks(of_cluster.token_keys)
    revoke_token = _asks(of_cluster.revoke_token)
    token_schedules = _asks(of_schedules.token_schedules)

    shards = _asks(of_shards.shards)
    families = _asks(of_shards.families)
    home = _asks(of_shards.home)
    place_family = _asks(of_shards.place_family)
    move_families = _asks(of_shards.move_families)
    moves = _asks(of_shards.moves)
    abort_move = _asks(of_shards.abort_move)
    add_shard = _asks(of_shards.add_shard)
    update_shard = _asks(of_shards.update_shard)
    remove_shard = _asks(of_shards.remove_shard)
    split_shard = _asks(of_shards.split_shard)
    accept_shard = _asks(of_shards.accept_shard)
    adopt_shards = _asks(of_shards.adopt_shards)

    def apply(self, source: DeclarationSource, *, dry_run: bool = False) -> list[dict[str, Any]]:
        """Makes topics, consumers, schedules and SQS queues match a declaration, as `falconq apply` does.

        `source` is the path of a YAML file, a mapping of the same shape, or a list of those, which are applied as one.
        Values may have units, such as `"2m"` or `"5/s"`, or be a `timedelta`. It returns the changes as
        `falconq apply --json` prints them, and with `dry_run` it makes none.

        Raises: ValueError, before anything is changed, for a mistake or a change that the cluster would refuse.
        """
        return apply_declaration(self.ask, source, dry_run=dry_run)

    def wait(
        self,
        topic: str,
        job_id: str,
        *,
        timeout_s: Duration | None = None,
        consumer: str | None = None,
        result_type: type[Result] | UnionType | None = None,
        partition_key: Key | None = None,
    ) -> JobInfo[Result]:
        """Returns the job once it has succeeded. Its `result` is what the handler returned, as the `result_type`.

        Publish the job with `keep_outcome_ms`. The wait goes on through retries of the job and outages of the cluster,
        for `timeout_s`, which is the client's by default and may be `math.inf`. Without a `consumer`, it waits for all
        consumers of the topic. To wait also for the steps that the job forwards, use `wait_for_steps`. If you pass a
        `partition_key` that is not the job's, the job counts as unknown.

        Raises: JobFailed, WaitTimeout, JobUnknown, and ProblemError for a refusal such as a missing role.
        """
        timeout_s = self._timeout_s if timeout_s is None else seconds(timeout_s)
        waiting = Waiting(
            topic, job_id, consumer=consumer, result_type=result_type, timeout_s=timeout_s, partition_key=partition_key
        )
        job: JobInfo[Result] = self._wait(waiting)
        return job

    def wait_for_steps(
        self,
        topic: str,
        job_id: str,
        *,
        timeout_s: Duration | None = None,
        consumer: str | None = None,
        result_type: type[Result] | UnionType | None = None,
        partition_key: Key | None = None,
    ) -> JobSteps[Result]:
        """Like `wait`, for a job and all the steps that it forwards. The `results` are those of the last steps.

        If a step's topic has a consumer named `consumer`, its other consumers are ignored. The call raises once all
        steps have ended, if one has failed, and the exception's `job` is that step.
        """
        timeout_s = self._timeout_s if timeout_s is None else seconds(timeout_s)
        waiting = WaitingForSteps(
            topic, job_id, consumer=consumer, result_type=result_type, timeout_s=timeout_s, partition_key=partition_key
        )
        steps: JobSteps[Result] = self._wait(waiting)
        return steps

    def _wait(self, waiting: Waiting) -> Any:
        while True:
            time.sleep(waiting.pause_s)
            with self._wait_connections.take() as is_long:
                if (poll := waiting.next_poll(self._timeout_s, is_long=is_long)) is None:
                    continue
                try:
                    response = self._transport.ask(poll.call, poll.timeout_s)
                except ProblemError as error:
                    response = error
            if (job := waiting.take(response)) is not None:
                return job

    def jobs(
        self,
        topic: str,
        consumer: str | None = None,
        status: str | None = None,
        *,
        key: Key | None = None,
        error: str | None = None,
    ) -> Generator[ListedJob, None, None]:
        """Yields a consumer's jobs that are `running`, `retrying`, `waiting`, `delayed`, `dead` or `acked`.

        `key` selects those of one partition key, and `error` those whose error contains this text. Only jobs with
        `keep_outcome_ms` are listed as `acked`, the last published first.
        `jobs(topic, status="dead")` means the topic's only consumer, as for `worker`.
        """
        status, after = of_jobs.required_status(status), None
        if consumer is None:
            consumer = self.ask(only_consumer(topic))
        while True:
            page = self.ask(of_jobs.job_page(topic, consumer, status, key=key, error=error, after=after))
            yield from page.jobs
            if (after := page.following) is None:
                return

    def consume(
        self,
        topic: str,
        consumer: str | None = None,
        *,
        count: int = 1,
        wait_ms: Duration = 0,
        attempt: str | None = None,
    ) -> Consumed:
        """Returns the next messages and acknowledges them at once, so they are never delivered again."""
        if consumer is None:
            consumer = self.ask(only_consumer(topic, may_create=True))
        with self._attempts.next(topic, consumer, attempt) as used:
            call = of_messages.consume(topic, consumer, count=count, wait_ms=wait_ms, attempt=used.id)
            return used.answered(self.ask(call))

    def producer(
        self,
        topic: str,
        *,
        linger_ms: Duration = 5,
        on_delivery: OnDelivery | None = None,
        exactly_once: bool = True,
        delivery_s: Duration = DELIVERY_S,
    ) -> Producer:
        """Returns a producer, which publishes messages in batches and retries each batch for at least `delivery_s`."""

        def ask(call: Call[T]) -> T:
            return self._transport.ask(call, max(self._timeout_s, seconds(delivery_s)))

        return Producer(
            ask,
            topic,
            linger_ms=milliseconds(linger_ms),
            on_delivery=on_delivery,
            exactly_once=exactly_once,
            unfinished=self._unfinished,
        )

    def spread_producer(self, spread: Spread, **options: Any) -> SpreadProducer:
        """Returns a producer that chooses each message's topic by its key. It has the options of `producer`."""
        return SpreadProducer(spread, lambda topic: self.producer(topic, **options))

    def worker(
        self,
        topic: str | Spread,
        consumer: str | None = None,
        *,
        concurrency: int = CONCURRENCY,
        lease_ms: Duration | None = None,
        wait_ms: Duration = WAIT_MS,
        stop_s: Duration | None = None,
        pull_max: int = LEASES_MAX,
        message_type: type[Body] | UnionType | None = None,
        time_limit_s: Duration | None = None,
        warn_after_s: Duration = WARN_AFTER_S,
        lease_ahead: bool = True,
        name: str | None = None,
    ) -> Worker[Body]:
        """Returns a worker, which runs a handler for each message of a consumer, `concurrency` at a time.

        Without a `consumer`, it uses the topic's only one, and creates one named `default` if there is none. If the
        topic has several, it uses the one named `default`; if none has that name, `run` raises `BadRequest` with their
        names.

        If this process dies, other workers get its messages after `lease_ms`, which by default is that of the
        consumer or its topic. A pull waits up to `wait_ms` for
        messages. One pull requests at most `pull_max` messages, so a higher `concurrency` uses several pulls at a time.

        After a stop, handlers may run for another `stop_s`. By default that is 25 seconds for `async` handlers and
        under `falconq worker`. Otherwise the worker waits until plain handlers end.

        With a `message_type`, such as a Pydantic model, a dataclass or a `msgspec.Struct`, each job's `message` is
        decoded into it. A message that does not fit becomes a dead letter with the reason.

        A handler that runs for `time_limit_s` is cancelled, and its delivery fails. Only `falconq worker` can end a
        handler that ignores the cancellation. A job is logged if it runs for `warn_after_s`. With `lease_ahead`, a
        worker with quick jobs also leases those that it will start within about 20 ms.

        Lists of workers and running jobs show the `name`, such as a version, beside the worker's host and process.
        """
        options = WorkerOptions(
            concurrency=concurrency,
            lease_ms=milliseconds(lease_ms),
            wait_ms=milliseconds(wait_ms),
            stop_s=None if stop_s is None else seconds(stop_s),
            pull_max=pull_max,
            time_limit_s=None if time_limit_s is None else seconds(time_limit_s),
            warn_after_s=seconds(warn_after_s),
            lease_ahead=lease_ahead,
            name=name,
        )
        return Worker(
            [node.url for node in self._transport.nodes.all],
            topic,
            consumer,
            options,
            self._transport.credentials,
            direct=self._transport.homes is not None,
            timeout_s=self._timeout_s,
            handling=Handling(message_type),
        )

    def events(
        self, topic: str, consumer: str | None = None, *, lease_ms: Duration | None = None, shared: bool = False
    ) -> Generator[Message, None, None]:
        """Yields a consumer's messages as they arrive, and continues at another node when one fails.

        A message is acknowledged soon after the caller requests the next one. The stream ends when another stream
        replaces it or the topic is deleted.
        """
        if consumer is None:
            consumer = self.ask(only_consumer(topic, may_create=True))
        following = Following(topic, consumer, lease_ms=lease_ms, shared=shared)
        try:
            while not following.is_over:
                try:
                    with self._transport.open(following.connect(), self._timeout_s) as stream:
                        following.connected(stream.response.status)
                        try:
                            for part in stream.parts(is_resumable=True):
                                yield from following.feed(part)
                        except ConnectionError:
                            self._transport.nodes.failed(stream.node)
                except (BadRequest, TopicNotFound) as error:
                    following.refused(error)
                time.sleep(0 if following.is_over else PAUSE_S)
        finally:
            for call in following.last_calls():
                self.ask(call)

    def backup(self, *, shard: str | None = None) -> Generator[bytes, None, None]:
        """Yields the bytes of a backup. Verify the saved file with `falconq backup check`."""
        with self._transport.open(of_cluster.backup(shard=shard), self._timeout_s) as stream:
            yield from stream.parts()
