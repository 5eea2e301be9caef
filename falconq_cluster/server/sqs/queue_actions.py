"""The actions that create, change, list and delete queues."""

from collections.abc import Awaitable, Callable, Collection, Iterator
from itertools import islice, takewhile

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.machine.commands.sqs import NO_QUEUE, QueueConfig
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, topic_of
from falconq_cluster.server.machine.views.sqs_queues import QueueView
from falconq_cluster.server.sqs import queue_settings as settings
from falconq_cluster.server.sqs import requests
from falconq_cluster.server.sqs.context import RequestContext, Result
from falconq_cluster.server.sqs.errors import QUEUE_EXISTS
from falconq_cluster.server.sqs.names import arn_of, page_token, read_page_token
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid, missing
from falconq_cluster.server.sqs.queue_changes import QueueChanges, in_force, latest_queue

PAGE_MAX = 1000
AllShards = Callable[[str, str], Awaitable[list[str] | None]]
"""A function of (prefix, after) that lists the queues of all shards whose names have the prefix and sort later.

It returns None if there is only one shard.
"""


class QueueActions:
    """Handles the actions on queues."""

    def __init__(self, queues: QueueService, action_names: Callable[[], frozenset[str]], all_shards: AllShards) -> None:
        self._all_shards = all_shards
        self._queues = queues
        self._changes = QueueChanges(queues)
        self._action_names = action_names

    async def create(self, context: RequestContext, request: requests.CreateQueue) -> Result:
        """Needs the role `manage` only if the queue is new, because frameworks create their queues at every start."""
        name, given = context.queue_name, request.attributes or {}
        if is_fifo(name) != (given.get(settings.FIFO, "").lower() == "true"):
            raise invalid("a queue's name must end in .fifo exactly if its attribute FifoQueue is true")
        tags = settings.with_tags({}, request.tags or {})
        while True:
            if (queue := await self._queues.latest(lambda: self._queues.views.queue(context.topic))) is not None:
                _check_is_same(queue, given, tags)
                break
            attributes = settings.with_attributes(settings.default_attributes(is_fifo=is_fifo(name)), given)
            if not context.caller.may(Role.MANAGE, context.topic):
                raise forbidden(context.caller, Role.MANAGE, context.topic)
            config = settings.config_of(attributes, tags)
            await self._changes.check_target(context, config)
            if await self._changes.store(context, NO_QUEUE, config, given=given):
                break
        return {"QueueUrl": context.url_of(name)}

    async def _change(
        self, context: RequestContext, changed: Callable[[QueueConfig], QueueConfig], given: Collection[str] = ()
    ) -> None:
        """Applies the change to the latest settings, and retries if another change came first.

        `given` names the attributes that the client sets.
        """
        while True:
            row = (await latest_queue(self._queues, context.queue_name)).row
            try:
                config = changed(row.config)
            except AwsError:  # The refusal may be due to stale settings, so it stands only if they are still current.
                await self._queues.confirm()
                if (await latest_queue(self._queues, context.queue_name)).row.version == row.version:
                    raise
                continue
            if config.dead_letter_topic != row.config.dead_letter_topic:
                await self._changes.check_target(context, config)
            if await self._changes.store(context, row.version, config, given=given):
                return

    async def delete(self, context: RequestContext, _request: requests.OfQueue) -> None:
        await latest_queue(self._queues, context.queue_name)
        context.index = await self._queues.delete_queue(context.topic, deadline_ms=context.deadline_ms)

    async def purge(self, context: RequestContext, _request: requests.OfQueue) -> None:
        await latest_queue(self._queues, context.queue_name)
        context.index = await self._queues.purge_queue(context.topic, deadline_ms=context.deadline_ms)

    async def get_url(self, context: RequestContext, _request: requests.GetQueueUrl) -> Result:
        await latest_queue(self._queues, context.queue_name)
        return {"QueueUrl": context.url_of(context.queue_name)}

    async def list_queues(self, context: RequestContext, request: requests.ListQueues) -> Result:
        prefix, after = request.queue_name_prefix or "", read_page_token(request.next_token or "")
        await self._queues.confirm()
        merged = await self._all_shards(prefix, after)
        found = self._queues.views.names(after, least=prefix) if merged is None else merged
        names = takewhile(lambda name: name.startswith(prefix), found)
        page = _page(context, names, request.max_results, "QueueUrls")
        return page if page["QueueUrls"] else {}

    async def list_sources(self, context: RequestContext, request: requests.ListDeadLetterSourceQueues) -> Result:
        after = read_page_token(request.next_token or "")
        await latest_queue(self._queues, context.queue_name)
        return _page(context, self._queues.views.sources(context.topic, after), request.max_results, "queueUrls")

    async def get_attributes(self, context: RequestContext, request: requests.GetQueueAttributes) -> Result:
        queue = await latest_queue(self._queues, context.queue_name)
        row, counts = queue.row, self._queues.counts(context.topic)
        attributes = {
            "QueueArn": arn_of(context.queue_name, context.region),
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

    async def set_attributes(self, context: RequestContext, request: requests.SetQueueAttributes) -> None:
        given = request.attributes
        if not given:
            raise missing("Attributes")
        await self._change_attributes(context, lambda current: settings.with_attributes(current, given), given)

    async def _change_attributes(
        self,
        context: RequestContext,
        changed: Callable[[settings.Attributes], settings.Attributes],
        given: Collection[str] = (),
    ) -> None:
        await self._change(context, lambda config: settings.config_of(changed(config.attributes), config.tags), given)

    async def tag(self, context: RequestContext, request: requests.TagQueue) -> None:
        given = request.tags
        if not given:
            raise missing("Tags")
        await self._change(context, lambda old: settings.config_of(old.attributes, settings.with_tags(old.tags, given)))

    async def untag(self, context: RequestContext, request: requests.UntagQueue) -> None:
        keys = set(request.tag_keys or ())
        if not keys:
            raise missing("TagKeys")

        def changed(old: QueueConfig) -> QueueConfig:
            return settings.config_of(old.attributes, {key: old.tags[key] for key in old.tags.keys() - keys})

        await self._change(context, changed)

    async def list_tags(self, context: RequestContext, _request: requests.OfQueue) -> Result:
        tags = (await latest_queue(self._queues, context.queue_name)).row.config.tags
        return {"Tags": dict(sorted(tags.items()))} if tags else {}

    async def add_permission(self, context: RequestContext, request: requests.AddPermission) -> None:
        label, accounts, actions = request.label, request.accounts, request.actions
        if not label or not accounts or not actions:
            raise missing("Actions" if label and accounts else "AWSAccountIds" if label else "Label")
        if unknown := set(actions) - self._action_names() - {"*"}:
            raise invalid(f"{quoted(min(unknown))} in Actions is not an action of SQS")
        arn = arn_of(context.queue_name, context.region)
        await self._change_attributes(context, lambda old: settings.with_permission(old, arn, label, accounts, actions))

    async def remove_permission(self, context: RequestContext, request: requests.RemovePermission) -> None:
        label = request.label
        if not label:
            raise missing("Label")
        await self._change_attributes(context, lambda old: settings.without_permission(old, label))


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


def _page(context: RequestContext, names: Iterator[str], max_results: int | None, member: str) -> Result:
    """Lists the queues that the caller may see. As on Amazon, there is a next page only with MaxResults."""
    count = requests.in_range("MaxResults", max_results, 1, PAGE_MAX, default=PAGE_MAX)
    found = list(islice((name for name in names if context.caller.sees(topic_of(name))), count + 1))
    page: Result = {member: [context.url_of(name) for name in found[:count]]}
    if max_results is not None and len(found) > count:
        page["NextToken"] = page_token(found[count - 1])
    return page
