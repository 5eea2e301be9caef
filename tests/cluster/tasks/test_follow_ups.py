"""The tasks that Celery, Dramatiq and Taskiq send on a task's behalf keep its key, in real workers."""

import json
from contextlib import closing

import dramatiq
import pytest
from celery import Celery, chain, chord, group
from kombu import pools
from taskiq import SimpleRetryMiddleware, TaskiqMiddleware

from falconq_cluster.client import Client
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.single import single_node
from tests.cluster.support.task_apps.work import worker
from tests.cluster.support.task_workers import DEADLINE_MS, becomes, dramatiq_worker, taskiq_worker


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture(scope="module")
def client(url):
    with Client(url) as client:
        for topic in ("celery", "dramatiq", "taskiq"):
            client.put_topic(topic)  # These keep their acknowledged tasks.
        yield client


def stored(client, topic):
    return client.replay(topic, count=1000).messages


@pytest.fixture(scope="module")
def app(url, client, tmp_path_factory):
    folder = tmp_path_factory.mktemp("celery")
    command = "celery -A tests.cluster.support.task_apps.celery_app worker -c 1 --without-mingle --without-gossip"
    with (
        worker(command, url, folder, BACKEND=f"file://{folder}"),
        Celery(broker=url.replace("http", "falconq"), backend=f"file://{folder}", set_as_current=False) as app,
    ):
        yield app
        pools.reset()


CANVASES = {
    "chain": lambda step: chain(step("a"), step("b"), step("c")),
    "link": lambda step: step("a", link=[step("b", link=[step("c")])]),
    "errback": lambda step: step("a", "fails", link_error=[step("b"), step("c")]),
    "group": lambda step: chain(step("a"), group(step("b"), step("c"))),
    "chord": lambda step: chain(step("a"), chord([step("b")], step("c"))),
    "retry": lambda step: chain(step("a"), step("b", "retries"), step("c")),
    "replace": lambda step: chain(step("a", "replaces"), step("c")),
}


async def celery_keys(client, app, case, build, count):
    """Sends a canvas with the key `acme`, and returns the key of each step once `count` of them are stored."""

    def step(letter, task="note", **options):
        return app.signature(task, (f"{case} {letter}",), immutable=True, **options)

    def keys():
        named = [(json.loads(each.message["body"])[0][0], each.partition_key) for each in stored(client, "celery")]
        return {name[-1]: key for name, key in named if name.startswith(f"{case} ")}

    build(step).apply_async(partition_key="acme")
    await becomes("all steps are sent", lambda: len(keys()) == count)
    return keys()


@pytest.mark.parametrize("case", CANVASES)
async def test_each_step_of_a_celery_canvas_has_the_key(client, app, case):
    assert await celery_keys(client, app, case, CANVASES[case], 3) == dict.fromkeys("abc", "acme")


async def test_a_celery_step_keeps_its_own_key_and_a_task_that_the_application_sends_gets_none(client, app):
    def build(step):
        last = group(step("d", partition_key="own"), step("e"))
        return chain(step("a", "sends"), step("c", partition_key=None), last)

    keys = await celery_keys(client, app, "own", build, 5)
    assert keys == {"a": "acme", "b": None, "c": None, "d": "own", "e": "acme"}


def test_a_celery_signature_can_be_used_again_for_another_tenant(client, app):
    callback = app.signature("note", ("callback",))
    for tenant in ("one", "two"):
        app.send_task("note", link=callback, queue="reused", partition_key=tenant)
    callbacks = [json.loads(each.message["body"])[2]["callbacks"] for each in stored(client, "reused")]
    assert [each["options"]["partition_key"] for [each] in callbacks] == ["one", "two"]


def test_dramatiq_pipelines_and_callbacks_have_the_key(url, client):
    with closing(DramatiqBroker(url)) as broker:

        def actor(name, function=lambda *_: None, **options):
            return dramatiq.actor(function, broker=broker, queue_name="dramatiq", actor_name=name, **options)

        for name in ("succeeded", "failed", "exhausted"):
            actor(name)
        sent = actor("sent")
        exhausted = {"on_retry_exhausted": "exhausted"} if "on_retry_exhausted" in broker.actor_options else {}
        steps = [
            actor("first", lambda: sent.send().message_id).message_with_options(
                partition_key=17, on_success="succeeded"
            ),
            actor("second").message(),
            actor("own").message_with_options(partition_key="own"),
            actor("fails", lambda _: 1 / 0, max_retries=0, on_failure="failed", **exhausted).message(),
        ]
        dramatiq.pipeline(steps, broker=broker).run()
        with dramatiq_worker(broker):
            broker.join("dramatiq", timeout=DEADLINE_MS)
    keys = {json.loads(each.message)["actor_name"]: each.partition_key for each in stored(client, "dramatiq")}
    assert keys == (
        dict.fromkeys(("first", "second", "succeeded"), "17")
        | dict.fromkeys(("own", "fails", "failed", *exhausted.values()), "own")
        | {"sent": None}
    )


async def test_the_tasks_that_taskiq_middleware_sends_have_the_key(url, client):
    class Pipeline(TaskiqMiddleware):
        async def on_error(self, message, *_):
            await note.kiq("errback")

        async def post_save(self, message, _):
            if message.args == ["first"]:
                await note.kiq("second")

    broker = TaskiqBroker(url).with_middlewares(Pipeline(), SimpleRetryMiddleware(default_retry_label=True))
    runs = []

    @broker.task(task_name="note")
    async def note(name):
        runs.append(name)
        if name == "first":
            await note.kiq("sent")
        if name == "second" and runs.count(name) == 1:
            raise ValueError

    await note.kicker().with_labels(partition_key="acme").kiq("first")
    async with taskiq_worker(broker):
        await becomes("all tasks have run", lambda: len(runs) == 5)
    keys = {(json.loads(each.message)["args"][0], each.partition_key) for each in stored(client, "taskiq")}
    assert keys == {("first", "acme"), ("second", "acme"), ("errback", "acme"), ("sent", None)}
