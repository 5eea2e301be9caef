"""A program that removes what Windows lacks, and then uses the client, the commands and the task brokers.

The task libraries are imported first: they choose their code by `sys.platform`, which can't be changed here.
"""

# ruff: noqa: PLC0415 (the product must be imported after the removal)

import asyncio
import os
import select
import shlex
import signal
import sys
from contextlib import redirect_stderr, suppress
from io import StringIO

import celery
import celery.app.amqp
import dramatiq
import kombu.transport.virtual
import taskiq
from taskiq.utils import maybe_awaitable
from typer.testing import CliRunner

from tests.cluster.support.waiting import wait_for

MODULES = "plyvel_next uvloop fcntl resource termios tty pwd grp"
NAMES = {
    os: "fork register_at_fork fdatasync statvfs getuid geteuid killpg O_CLOEXEC O_DIRECTORY O_NONBLOCK",
    signal: "pthread_sigmask SIGHUP SIGKILL SIGQUIT SIGUSR1 SIGALRM SIGPIPE alarm setitimer",
    select: "poll",
}


def remove_posix():
    sys.modules.update(dict.fromkeys(MODULES.split()))
    for module, names in NAMES.items():
        for name in names.split() + [name for name in vars(module) if name.startswith("EX_")]:
            delattr(module, name)
    for name in ("add_signal_handler", "remove_signal_handler", "add_reader"):
        setattr(asyncio.SelectorEventLoop, name, getattr(asyncio.AbstractEventLoop, name))  # These raise.


def use_client(url):
    from falconq_cluster.client import Client

    with Client(url) as client:
        client.publish("jobs", 1)
        worker = client.worker("jobs", "worker", wait_ms=100)
        worker.handler(lambda _: signal.raise_signal(signal.SIGINT))
        worker.run()
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        assert client.consumer("jobs", "worker").in_flight == 0


def use_commands(url, folder):
    from falconq_cluster.cli import entry
    from falconq_cluster.cli.main import app

    for line, stdin, code, printed in (
        ("publish lines", "1\n2\n", 0, "published 2 messages"),
        ("consume lines c", "", 0, "1\n2\n"),
        ("apply -f - --yes", "topics: {lines: {consumers: {c: {leaseMs: 1m}}}}", 0, "applied 1 change"),
        ("bench --duration 100ms --warm-up 0 -c 1", "", 0, "p99"),
        (f"cluster backup {folder}", "", 0, "wrote and verified"),
        ("dev up --data-dir /dev/null", "", 78, "only on Linux"),
        (f"node verify {folder}", "", 78, "only on Linux"),
    ):
        done = CliRunner().invoke(app, ["--url", url, *shlex.split(line)], input=stdin, catch_exceptions=False)
        assert (done.exit_code, printed in done.output) == (code, True), (line, done.output)
    top = ["--url", url, "top", "--once"]
    wait_for(
        "the node has sampled the new consumer",
        lambda: "lines/c" in CliRunner().invoke(app, top, catch_exceptions=False).output,
    )
    sys.argv = ["falconq", "serve", "--http-address", "127.0.0.1:0", "--data-dir", f"{folder}/unused"]
    with redirect_stderr(StringIO()) as errors, suppress(SystemExit):
        entry.main()
    assert "a node runs only on Linux and macOS; start one in Docker" in errors.getvalue()


def use_celery(url):
    import falconq_cluster.celery  # noqa: F401 (it registers the transport)

    app = celery.Celery(broker=url.replace("http", "falconq"))
    app.send_task("greet")
    with app.connection_for_read() as connection, connection.SimpleQueue(app.amqp.queues["celery"]) as queue:
        message = queue.get(timeout=60)
        assert isinstance(message, kombu.transport.virtual.Message)
        assert message.headers["task"] == "greet"
        message.ack()


def use_dramatiq(url):
    from falconq_cluster.tasks.dramatiq import DramatiqBroker

    broker = DramatiqBroker(url, middleware=[])
    dramatiq.actor(print, broker=broker, actor_name="greet").send()
    consumer = broker.consume("default", timeout=100)
    message = next(filter(None, consumer))
    assert message.actor_name == "greet"
    consumer.ack(message)
    consumer.close()
    broker.close()


async def use_taskiq(url):
    from falconq_cluster.tasks.taskiq import TaskiqBroker

    broker = TaskiqBroker(url)
    await broker.startup()
    await broker.kick(taskiq.BrokerMessage(task_id="1", task_name="greet", message=b"{}", labels={}))
    listening = broker.listen()
    message = await anext(listening)
    assert message.data == b"{}"
    await maybe_awaitable(message.ack())
    await listening.aclose()
    await broker.shutdown()


if __name__ == "__main__":
    address, scratch = sys.argv[1:]
    remove_posix()
    use_client(address)
    print("client")
    use_commands(address, scratch)
    print("commands")
    use_celery(address)
    print("celery")
    use_dramatiq(address)
    print("dramatiq")
    asyncio.run(use_taskiq(address))
    print("taskiq")
