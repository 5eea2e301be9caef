"""The tables of the manual whose rows are declared in the source: settings, limits, errors, metrics and routes."""

import ast
import inspect
import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from unittest.mock import MagicMock

import msgspec
from prometheus_client import CollectorRegistry
from pydantic import SecretStr

from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.server.broker.api.response import JSON
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.sources import unit_of
from falconq_cluster.server.config.tuning import Tuning
from falconq_cluster.server.gateway.declarations import HttpOperation
from falconq_cluster.server.gateway.routes.openapi import TAGS, each_operation
from falconq_cluster.server.gateway.routes.routes import all_routes
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.telemetry import Metrics

UNITS = {
    "duration": {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1},
    "size": {"GiB": 2**30, "MiB": 2**20, "KiB": 2**10, "": 1},
}
GROUP_OR_SETTING = re.compile(r"^    (?:# (.+)\.$|(\w+): )", re.MULTILINE)
"""In the class `Settings`, a comment of its own line begins a group."""
LIMITS_OF_REQUESTS = ("append_parts_max", "pull_count_max", "lease_count_max", "attempt_ms", "deletions_max")
"""Clients can meet these fixed limits. The others only divide the machine's work among log entries."""
ORIGINAL_ROUTES = "/topic"
TAGS_WITH_FIELDS = ("Access", "Shards", "Operations")
"""The manual teaches these routes as commands, so their rows name the fields of the body."""
GUIDES = {
    "createMessage": "../guides/publishing.md",
    "createMessages": "rules.md#batch-requests",
    "appendStream": "stream.md#appending",
    "createMessageAndWait": "#jobs",
    "sinkMessage": "formats.md#knative",
    "replayMessages": "../guides/event-log.md#replay-and-follow",
    "getMessage": "#jobs",
    "getJobSteps": "rules.md#steps-and-flows",
    "getFlowProgress": "../guides/flows.md",
    "retryFlow": "../guides/flows.md",
    "answerFlow": "../guides/approvals.md",
    "cancelFlow": "../guides/retries.md#cancel-a-flow",
    "getUniqueJob": "../guides/unique-jobs.md",
    "lookUpUniqueKeys": "../guides/unique-jobs.md",
    "putTopic": "../guides/topics.md",
    "putSqsQueue": "../clients/sqs.md",
    "purgeTopic": "../guides/retention.md",
    "limitKey": "../guides/tenants.md#plans",
    "putConsumer": "../guides/queues.md",
    "listJobs": "rules.md#lists-of-jobs",
    "retryJobs": "rules.md#acting-on-a-selection",
    "listWorkers": "rules.md#connected-workers",
    "listDeadLetters": "../guides/retries.md",
    "putSchedule": "../guides/schedules.md",
    "pull": "../guides/queues.md",
    "forward": "../guides/exactly-once.md",
    "streamEvents": "../guides/event-streams.md",
    "readStream": "stream.md",
    "createToken": "../operate/security.md#tokens",
    "addShard": "../operate/shards.md",
    "getBackup": "../operate/backup.md",
    "resetClock": "../operate/clocks.md#setting-log-time-back",
    "checkData": "../operate/recovery.md#checking-a-disk",
    "addMember": "../operate/cluster.md#adding-and-removing-members",
    "listClusterEvents": "#cluster-events",
    "getActivity": "operations.md#the-dashboards-numbers",
    "getMetrics": "metrics.md",
}
"""Where the row of an operation leads, by the operation's id."""


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [f"| {' | '.join(cells)} |\n" for cells in (head, *rows)]
    return "".join([lines[0], "|---" * len(head) + "|\n", *lines[1:]])


def shown_value(name: str, value: object) -> str:
    """Spells the value of a setting or a limit as users would write it, with the largest unit that divides it."""
    if isinstance(value, SecretStr):
        value = value.get_secret_value()
    if value is None or str(value) in ("", "{}", "()"):
        return "(unset)"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, int) and value and (kind := unit_of(name)):
        return next(f"`{value // size}{unit}`" for unit, size in UNITS[kind].items() if value % size == 0)
    return f"`{value}`"


def settings() -> dict[str, str]:
    """Returns the table of each group of settings, by the group's comment, and that of the tuning values."""
    groups: dict[str, list[str]] = {}
    for group, name in GROUP_OR_SETTING.findall(inspect.getsource(Settings)):
        if group:
            names = groups[group] = []
        else:
            names.append(name)
    tables = {group: table(("setting", "default", "meaning"), map(_setting, names)) for group, names in groups.items()}
    return tables | {"tuning": table(("setting", "default"), (_setting(name)[:2] for name in Tuning.model_fields))}


def _setting(name: str) -> tuple[str, ...]:
    field = Settings.model_fields[name]
    default = field.get_default(call_default_factory=True, validated_data={})
    return f"`{name}`", shown_value(name, default), str(field.description)


def fixed_limits() -> str:
    """Each limit of requests that is no setting, with the first line of its docstring, which only the source has."""
    [declared] = ast.parse(inspect.getsource(MachineLimits)).body
    texts = {
        ast.unparse(node.target): after.value.value.splitlines()[0]
        for node, after in pairwise(declared.body)
        if isinstance(node, ast.AnnAssign) and isinstance(after, ast.Expr)
    }
    limits = MachineLimits()
    rows = (
        (f"`{name}`", shown_value(name, getattr(limits, name)), texts[name])
        for name in MachineLimits.__dataclass_fields__
        if name in LIMITS_OF_REQUESTS
    )
    return table(("limit", "value", "meaning"), rows)


def errors() -> str:
    rows = []
    for each in ERROR_CODES.values():
        remedy = f"[{each.remedy}](../{each.guide.removeprefix('docs/')})" if each.guide else each.remedy
        rows.append((f"`{each.code}`", str(each.status), f"{each.title}. {each.cause}".strip(), remedy))
    return table(("code", "status", "meaning", "remedy"), rows)


def metrics() -> str:
    registry = CollectorRegistry()
    Metrics(registry)
    rows = []
    for each in registry.collect():
        if each.name.startswith("falconq_"):
            name = f"`{each.name}_total`" if each.type == "counter" else f"`{each.name}`"
            rows.append((name if each.type in ("counter", "gauge") else f"{name} ({each.type})", each.documentation))
    return table(("metric", "meaning"), rows)


def routes() -> str:
    """A table for each tag of the OpenAPI document."""
    current = [each for each in _operations() if not each[1].startswith(ORIGINAL_ROUTES)]
    return "\n".join(f"### {tag}\n\n{_route_table(each for each in current if each[2].tag == tag)}" for tag in TAGS)


def original_routes() -> str:
    return _route_table(each for each in _operations() if each[1].startswith(ORIGINAL_ROUTES))


def _operations() -> Iterator[tuple[str, str, HttpOperation]]:
    """Yields (method, path, operation). No handler runs, so the parts of the node are stand-ins."""
    node = MagicMock()
    declared = all_routes(node, tokens=node, access=node, key_secret=node, metrics=node, shards=node)
    for route, method, operation in each_operation(declared):
        if method != "HEAD":
            yield method, route.pattern, operation


def _route_table(operations: Iterable[tuple[str, str, HttpOperation]]) -> str:
    rows = []
    for method, path, each in operations:
        text = f"[{each.summary}]({GUIDES[each.id]})" if each.id in GUIDES else each.summary
        body = each.body and each.body.content.get(JSON)
        if each.tag in TAGS_WITH_FIELDS and isinstance(body, type):
            text += f" ({', '.join(f'`{field.encode_name}`' for field in msgspec.structs.fields(body))})"
        rows.append((f"`{method} {path}`", f"{text}. {each.retry_text}".strip()))
    return table(("route", "purpose"), rows)
