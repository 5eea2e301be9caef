"""Lists all routes of a node, in the order of the API reference."""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.broker.broker import Broker
from falconq_cluster.clock import Clock
from falconq_cluster.gateway.http.gate import LoadGate
from falconq_cluster.gateway.http.routing import Route
from falconq_cluster.gateway.limits import GatewayLimits
from falconq_cluster.gateway.ports import NodeStatus, QueueManager, TokenService
from falconq_cluster.gateway.routes.ack import AckRoutes
from falconq_cluster.gateway.routes.ack_and_publish import ForwardRoutes
from falconq_cluster.gateway.routes.basic import BasicRoutes
from falconq_cluster.gateway.routes.consuming.consumers import ConsumerRoutes
from falconq_cluster.gateway.routes.consuming.dead_letters import DeadLetterRoutes
from falconq_cluster.gateway.routes.consuming.events import EventRoutes
from falconq_cluster.gateway.routes.consuming.held_leases import HeldLeaseRoutes
from falconq_cluster.gateway.routes.consuming.keys import KeyRoutes
from falconq_cluster.gateway.routes.dashboard import DashboardRoutes
from falconq_cluster.gateway.routes.delayed import DelayedRoutes
from falconq_cluster.gateway.routes.docs import DocsRoutes
from falconq_cluster.gateway.routes.messages import SingleMessageRoutes
from falconq_cluster.gateway.routes.operating.activity import ActivityRoutes
from falconq_cluster.gateway.routes.operating.cluster import BackupRoutes, ClusterRoutes
from falconq_cluster.gateway.routes.operating.members import MembersRoutes
from falconq_cluster.gateway.routes.operating.shards import ShardRoutes
from falconq_cluster.gateway.routes.operating.tokens import TokenRoutes
from falconq_cluster.gateway.routes.operating.watching import WatchRoutes
from falconq_cluster.gateway.routes.publish import PublishRoutes
from falconq_cluster.gateway.routes.publish_batch import BatchRoutes
from falconq_cluster.gateway.routes.pull import PullRoutes
from falconq_cluster.gateway.routes.sqs_queues import QueueRoutes
from falconq_cluster.gateway.routes.topics import TopicRoutes
from falconq_cluster.gateway.shards.shards import Shards
from falconq_cluster.telemetry import Metrics


def all_routes(
    service: Broker,
    node: NodeStatus,
    tokens_service: TokenService,
    *,
    clock: Clock,
    metrics: Metrics,
    limits: GatewayLimits,
    is_draining: Callable[[], bool],
    shards: Shards,
    sqs_queues: QueueManager,
    key_secret: str = "",
) -> list[Route]:
    """Creates each route with its handler."""
    routes: list[Route] = []
    gate = LoadGate(clock, units=limits.heavy_requests_max)
    basic = BasicRoutes(service, gate)
    operations = ClusterRoutes(node, metrics, is_draining, json_depth_max=limits.json_depth_max)
    members = MembersRoutes(service, node, json_depth_max=limits.json_depth_max)
    backups = BackupRoutes(service, node, is_draining)
    topics = TopicRoutes(service, gate, json_depth_max=limits.json_depth_max)
    publishes = PublishRoutes(service, gate, json_depth_max=limits.json_depth_max)
    message = SingleMessageRoutes(service, json_depth_max=limits.json_depth_max)
    batches = BatchRoutes(service, gate, clock, limits)
    watching = WatchRoutes(service, node, clock, is_draining, limits.watchers_max)
    pages = (watching, ActivityRoutes(service, node, clock), DashboardRoutes(node), DocsRoutes(lambda: routes))
    events = EventRoutes(service)
    pulls = PullRoutes(service, long_poll_ms_max=limits.long_poll_ms_max, json_depth_max=limits.json_depth_max)
    acks = AckRoutes(service, json_depth_max=limits.json_depth_max)
    forward = ForwardRoutes(service, json_depth_max=limits.json_depth_max)
    consumers = ConsumerRoutes(service, gate, json_depth_max=limits.json_depth_max)
    dead_letters = DeadLetterRoutes(service, sqs_queues, gate, json_depth_max=limits.json_depth_max)
    queues = (consumers, HeldLeaseRoutes(service), KeyRoutes(service), dead_letters, pulls, acks, forward, events)
    tokens = TokenRoutes(tokens_service, service, json_depth_max=limits.json_depth_max, key_secret=key_secret)
    groups = (
        publishes,
        basic,
        topics,
        QueueRoutes(service, sqs_queues, json_depth_max=limits.json_depth_max),
        message,
        DelayedRoutes(service, gate),
        batches,
        *queues,
        backups,
        operations,
        members,
        tokens,
        ShardRoutes(shards, service, json_depth_max=limits.json_depth_max),
        *pages,
    )
    routes += [route for group in groups for route in group.routes()]
    return routes
