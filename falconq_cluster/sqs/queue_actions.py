"""The actions that create, change, list and delete queues."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator
from itertools import islice, takewhile

from falconq_cluster.auth.roles import Role
from falconq_cluster.aws.errors import AwsError, invalid, missing
from falconq_cluster.broker.sqs_queues import QueueService
from falconq_cluster.errors import FalconQError, quoted
from falconq_cluster.gateway.http.access import forbidden
from falconq_cluster.machine.commands.sqs import NO_QUEUE, QueueConfig
from falconq_cluster.machine.state.sqs_queues import is_fifo, topic_of
from falconq_cluster.machine.views.sqs_queues import QueueView
from falconq_cluster.sqs import queue_settings as settings
from falconq_cluster.sqs import requests
from falconq_cluster.sqs.call import Call, Result
from falconq_cluster.sqs.errors import QUEUE_EXISTS
from falconq_cluster.sqs.names import arn_of, page_token, read_page_token
from falconq_cluster.sqs.queue_changes import QueueChanges, in_force, latest_queue, unconfirmed_queue

PAGE_MAX = 1000
AllShards = Callable[[str, str], Awaitable[list[str] | None]]
"""Lists the queues of all shards with a prefix and after a name. It returns None if there is only one shard."""


class QueueActions:
    """Handles the actions on queues."""

    def __init__(self, queues: QueueService, action_names: Callable[[], frozenset[str]], all_shards: AllShards) -> None:
        self._all_shards = all_shards
        self._queues = queues
        self._changes = QueueChanges(queues)
        self._action_names = action_names

    async def create(self, call: Call, request: requests.CreateQueue) -> Result:
        """Needs the role `manage` only if the queue is new, because frameworks create their queues at every start."""
        name, given = call.queue_name, request.attributes or {}
        if is_fifo(name) != (given.get(settings.FIFO, "").lower() == "true"):
            raise invalid("a queue's name must end in .fifo exactly if its attribute FifoQueue is true")
        tags = settings.with_tags({}, request.tags or {})
        while True:
            is_sure = await self._queues.fresh()
            if (queue := self._queues.views.queue(call.topic)) is not None:
                _check_is_same(queue, given, tags)
                break
            attributes = settings.with_attributes(settings.default_attributes(is_fifo=is_fifo(name)), given)
            if not call.caller.may(Role.MANAGE, call.topic):
                raise forbidden(call.caller, Role.MANAGE, call.topic) if is_sure else unconfirmed_queue(name)
            config = settings.config_of(attributes, tags)
            self._changes.check_target(call, config, is_sure=is_sure)
            if await self._changes.store(call, NO_QUEUE, config, given=given):
                break
        return {"QueueUrl": call.url_of(name)}

    async def _change(
        self, call: Call, changed: Callable[[QueueConfig], QueueConfig], given: Collection[str] = ()
    ) -> None:
        """Applies the change to the latest settings, and again whenever another change came between.

        `given` names the attributes that the client sets.
        """
        while True:
            row = (await latest_queue(self._queues, call.queue_name)).row
            config = changed(row.config)
            if config.dead_letter_topic != row.config.dead_letter_topic:
                self._changes.check_target(call, config, is_sure=True)
            if await self._changes.store(call, row.version, config, given=given):
                return

    async def delete(self, call: Call, _request: requests.OfQueue) -> None:
        await latest_queue(self._queues, call.queue_name)
        call.index = await self._queues.delete_queue(call.topic, deadline_ms=call.deadline_ms)

    async def purge(self, call: Call, _request: requests.OfQueue) -> None:
        await latest_queue(self._queues, call.queue_name)
        call.index = await self._queues.purge_queue(call.topic, deadline_ms=call.deadline_ms)

    async def get_url(self, call: Call, _request: requests.GetQueueUrl) -> Result:
        await latest_queue(self._queues, call.queue_name)
        return {"QueueUrl": call.url_of(call.queue_name)}

    async def list_queues(self, call: Call, request: requests.ListQueues) -> Result:
        prefix, after = request.queue_name_prefix or "", read_page_token(request.next_token or "")
        if not await self._queues.fresh():
            raise FalconQError("not_ready", "this node can't confirm that it knows all queues; retry")
        merged = await self._all_shards(prefix, after)
        found = self._queues.views.names(after, least=prefix) if merged is None else merged
        names = takewhile(lambda name: name.startswith(prefix), found)
        page = _page(call, names, request.max_results, "QueueUrls")
        return page if page["QueueUrls"] else {}

    async def list_sources(self, call: Call, request: requests.ListDeadLetterSourceQueues) -> Result:
        after = read_page_token(request.next_token or "")
        await latest_queue(self._queues, call.queue_name)
        return _page(call, self._queues.views.sources(call.topic, after), request.max_results, "queueUrls")

    async def get_attributes(self, call: Call, request: requests.GetQueueAttributes) -> Result:
        queue = await latest_queue(self._queues, call.queue_name)
        row, counts = queue.row, self._queues.counts(call.topic)
        attributes = {
            "QueueArn": arn_of(call.queue_name, call.region),
            "ApproximateNumberOfMessages": str(counts.visible),
            "ApproximateNumberOfMessagesNotVisible": str(counts.hidden),
            "ApproximateNumberOfMessagesDelayed": str(counts.delayed),
            "CreatedTimestamp": str(row.created_ms // 1000),
            "LastModifiedTimestamp": str(row.modified_ms // 1000),
            **in_force(queue),
        }
        wanted = request.attribute_names or []
        for name in wanted:
            if name != "All" and name not in attributes:
                settings.check_name(name, attributes)
        chosen = attributes if "All" in wanted else {name: attributes[name] for name in wanted if name in attributes}
        return {"Attributes": chosen} if chosen else {}

    async def set_attributes(self, call: Call, request: requests.SetQueueAttributes) -> None:
        given = request.attributes
        if not given:
            raise missing("Attributes")
        await self._change_attributes(call, lambda current: settings.with_attributes(current, given), given)

    async def _change_attributes(
        self, call: Call, changed: Callable[[settings.Attributes], settings.Attributes], given: Collection[str] = ()
    ) -> None:
        await self._change(call, lambda config: settings.config_of(changed(config.attributes), config.tags), given)

    async def tag(self, call: Call, request: requests.TagQueue) -> None:
        given = request.tags
        if not given:
            raise missing("Tags")
        await self._change(call, lambda old: settings.config_of(old.attributes, settings.with_tags(old.tags, given)))

    async def untag(self, call: Call, request: requests.UntagQueue) -> None:
        keys = set(request.tag_keys or ())
        if not keys:
            raise missing("TagKeys")

        def changed(old: QueueConfig) -> QueueConfig:
            return settings.config_of(old.attributes, {key: old.tags[key] for key in old.tags.keys() - keys})

        await self._change(call, changed)

    async def list_tags(self, call: Call, _request: requests.OfQueue) -> Result:
        tags = (await latest_queue(self._queues, call.queue_name)).row.config.tags
        return {"Tags": dict(sorted(tags.items()))} if tags else {}

    async def add_permission(self, call: Call, request: requests.AddPermission) -> None:
        label, accounts, actions = request.label, request.accounts, request.actions
        if not label or not accounts or not actions:
            raise missing("Actions" if label and accounts else "AWSAccountIds" if label else "Label")
        if unknown := set(actions) - self._action_names() - {"*"}:
            raise invalid(f"{quoted(min(unknown))} in Actions is not an action of SQS")
        arn = arn_of(call.queue_name, call.region)
        await self._change_attributes(call, lambda old: settings.with_permission(old, arn, label, accounts, actions))

    async def remove_permission(self, call: Call, request: requests.RemovePermission) -> None:
        label = request.label
        if not label:
            raise missing("Label")
        await self._change_attributes(call, lambda old: settings.without_permission(old, label))


def _check_is_same(queue: QueueView, attributes: settings.Attributes, tags: dict[str, str]) -> None:
    """Raises: AwsError unless the existing queue has the attributes and tags that CreateQueue names."""
    config = queue.row.config
    if attributes.get(settings.RETENTION) == in_force(queue)[settings.RETENTION]:
        attributes = {name: value for name, value in attributes.items() if name != settings.RETENTION}
    different = settings.first_difference(config.attributes, settings.with_attributes(config.attributes, attributes))
    text = "A queue already exists with the same name and"
    if different is not None:
        raise AwsError(QUEUE_EXISTS, f"{text} a different value for attribute {different}")
    if tags and tags != config.tags:
        raise AwsError(QUEUE_EXISTS, f"{text} different tags")


def _page(call: Call, names: Iterator[str], max_results: int | None, member: str) -> Result:
    """Lists the queues that the caller may see. As on Amazon, there is a next page only with MaxResults."""
    count = requests.in_range("MaxResults", max_results, 1, PAGE_MAX, default=PAGE_MAX)
    found = list(islice((name for name in names if call.caller.sees(topic_of(name))), count + 1))
    page: Result = {member: [call.url_of(name) for name in found[:count]]}
    if max_results is not None and len(found) > count:
        page["NextToken"] = page_token(found[count - 1])
    return page
