"""The architecture holds: imports go down the layers, the machine is pure, and each library has its place."""

import ast
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from falconq_cluster.server.telemetry import Metrics

ROOT = Path(__file__).parents[2]
PACKAGE = "falconq_cluster"

LAYERS = (
    # From the lowest to the highest; a module imports from its own layer or from those before it. Anything new has to
    # be placed here.
    "common",
    "client",
    "supervisor",
    "outbox",
    "tasks",
    "celery",
    "testing",
    "server/clock",
    "server/stalls",
    "server/tls",
    "server/telemetry",
    "server/defaults",
    "server/config",
    "server/storage",
    "server/machine/times",
    "server/machine/stored_settings",
    "server/machine/room/rule",
    "server/machine/limits",
    "server/machine/versions",
    "server/machine/later_settings",
    "server/machine/commands",
    "server/machine/events",
    "server/machine/format",
    "server/machine/state",
    "server/machine/transaction",
    "server/machine/rolling_hash",
    "server/machine/delivery",
    "server/machine/operations",
    "server/machine/machine",
    "server/machine/legacy",
    "server/machine/views",
    "server/raft",
    "server/broker",
    "server/shards",
    "server/auth",
    "server/sqs/protocol",
    "server/sqs/errors",
    "server/sqs/names",
    "server/sqs/queue_settings",
    "server/gateway",
    "server/sqs",
    "server/node",
    "server/assembly",
    "server/process",
    "cli",
    "__main__",
)
PEERS = {"server/machine/room": "server/machine/operations"}
"""Packages that share another one's layer. Operations ask for room, and the answer depends on retention."""
IN_APPLICATIONS = ("client", "tasks", "celery", "supervisor", "outbox", "testing")
"""These packages run in a user's program."""
ONLY_IN: dict[str, tuple[str, ...]] = {
    # Library -> the parts that may import it.
    "aiohttp": ("server/gateway",),
    "httptools": ("client/connections/wire",),
    "plyvel_next": ("server/storage/leveldb",),
    "pysyncobj": ("server/raft",),
    "prometheus_client": ("server/telemetry", "server/process"),
    "pytest": ("testing",),
    "typer": ("cli",),
    "rich": ("cli",),
    "pydantic": ("server/config", "cli/node/serve", "client/typed/decoders", "client/typed/records"),
    "pydantic_settings": ("server/config",),
    "uvloop": ("server/process", "cli/bench/load"),
    "yaml": ("client/declarations/yaml_documents",),
    "psycopg": ("outbox/address", "outbox/table"),
    "sqlalchemy": ("client/outbox/rows", "client/outbox/statement", "client/queue"),
    "watchfiles": ("supervisor/supervisor",),
    "cronsim": ("server/broker/schedules/cron",),
    "cryptography": ("cli/node/certificate_authority", "server/tls"),
    "google_crc32c": ("server/storage/checksums",),
    "opentelemetry": ("server/gateway/telemetry/tracing", "server/gateway/telemetry/exporter", "client/tracing"),
    "requests": ("server/gateway/telemetry/exporter",),
    "dramatiq": ("tasks/dramatiq",),
    "taskiq": ("tasks/taskiq",),
    "django": ("tasks/django",),
    "django_tasks": ("tasks/django/api",),
    "kombu": ("celery",),
    "billiard": ("celery",),
    "celery": ("celery",),
    "jwt": ("server/auth/jwks", "server/auth/jwt"),
}
MACHINE_MAY_IMPORT = frozenset(
    [
        "base64",
        "bisect",
        "collections",
        "contextlib",
        "copy",
        "dataclasses",
        "enum",
        "functools",
        "hashlib",
        "heapq",
        "itertools",
        "math",  # For whole numbers: no float literal is allowed here, and no division.
        "operator",
        "re",
        "struct",
        "typing",
        "zlib",
    ]
) | {"msgspec", PACKAGE}
MACHINE_MAY_IMPORT_OF_OURS = frozenset(
    ("server.defaults", "common.errors", "common.idempotency", "__version__", "server.storage.store")
)
"""Any other module outside `machine/` could hand it a clock, a setting or a file, which differ between nodes."""
NOT_IN_MACHINE = frozenset(("hash", "id", "open", "input", "eval", "exec", "__import__"))
CALLBACK_LAYERS = ("server/machine", "server/storage", "server/broker", "server/raft")
MAY_AWAIT = (
    "server/broker/broker",
    "server/broker/async_engine",
    "server/broker/consumers",
    "server/broker/jobs/tallies",
    "server/broker/quotas/publishes_in_progress",
    "server/broker/pacing",
    "server/broker/reads/shared_reads",
    "server/raft/transport",
    "server/raft/disk_worker",
)
"""Below the gateway, only what faces the event loop knows asyncio: the simulation runs all the rest."""
CLOCK_READERS = (
    "server/clock",
    "client",
    "tasks",
    "celery",
    "cli/messages/message_check",
    "cli/cluster/data_check",
    "cli/jobs/jobs",
    "cli/messages/publish",
    "cli/cluster/shard_move",
    "supervisor",
    "outbox/passing",
    "outbox/relay",
    "cli/bench/load",
    "cli/dev",
    "testing",
    "server/raft/disk_worker",
    "server/node/probe",
    "server/storage/lock",
)
"""`node/probe`, `storage/lock`, `supervisor`, `dev` and `testing` wait for other processes, `raft/disk_worker` times a
job on another thread, `client`, `celery`, `outbox` and `cli` run in programs of others; all else asks the Clock."""
ELSEWHERE = re.compile(r"/work/|/tmp/venv|/root/|/home/\w|\bTODO\b|\bFIXME\b|\bXXX\b")
METRIC_NAME = re.compile(r"(falconq|process)(_[a-z]+){2,}")


def part_of(path: Path) -> str:
    """`server/broker/engine` for falconq_cluster/server/broker/engine.py."""
    return path.relative_to(ROOT / PACKAGE).with_suffix("").as_posix()


def layer_of(part: str) -> str:
    """The layer of a module, by its folders."""
    layer = max((layer for layer in (*LAYERS, *PEERS) if part == layer or part.startswith(f"{layer}/")), key=len)
    return PEERS.get(layer, layer)


def is_within(part: str, places: tuple[str, ...]) -> bool:
    return any(part == place or part.startswith((f"{place}/", f"{place}_")) for place in places)


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


@cache
def imports_of(path: Path) -> tuple[str, ...]:
    return tuple(_imports_of(path))


def _imports_of(path: Path) -> Iterator[str]:
    """Full names of the modules that a file imports."""
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: imports are absolute"
            if node.module in (PACKAGE, f"{PACKAGE}.common", f"{PACKAGE}.server"):
                yield from (f"{node.module}.{alias.name}" for alias in node.names)
            else:
                yield node.module


def imported_modules(path: Path) -> Iterator[str]:
    """Names that may be modules: `a.b` and `a.b.c` of `from a.b import c`."""
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.ImportFrom) and node.module is not None:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


SOURCES = sorted((ROOT / PACKAGE).rglob("*.py"))
MODULES = [path for path in SOURCES if path != ROOT / PACKAGE / "__init__.py"]
TESTS = sorted((ROOT / "tests").rglob("*.py"))


def by_part(check):
    """Turns a check of one module into one test of all modules."""

    def test():
        for path in MODULES:
            check(path)

    return test


def tracked_files() -> list[Path]:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=False)
    names = listed.stdout.decode().split("\0") if listed.returncode == 0 else []
    return [ROOT / name for name in names if name and (ROOT / name).is_file()]


@by_part
def test_imports_go_down_only(path: Path) -> None:
    part = part_of(path)
    for name in imports_of(path):
        if name.startswith(f"{PACKAGE}."):
            other = name.removeprefix(f"{PACKAGE}.").replace(".", "/")
            if other == "__version__":
                continue
            assert LAYERS.index(layer_of(other)) <= LAYERS.index(layer_of(part)), (
                f"{part} imports {other}, a layer above it"
            )


def test_the_top_of_the_package_has_only_the_two_products_and_what_they_share() -> None:
    tops = {part_of(path).partition("/")[0] for path in MODULES}
    assert tops == {*IN_APPLICATIONS, "server", "common", "cli", "__main__"}


@by_part
def test_a_node_and_an_application_share_only_common_which_imports_neither(path: Path) -> None:
    top = part_of(path).partition("/")[0]
    if top in ("cli", "__main__"):
        return
    own = IN_APPLICATIONS if top in IN_APPLICATIONS else (top,)
    for name in imports_of(path):
        library, _, module = name.partition(".")
        if library == PACKAGE:
            assert module.partition(".")[0] in (*own, "common", "__version__"), f"{part_of(path)} imports {name}"


@pytest.mark.slow
def test_no_modules_import_each_other_in_a_circle() -> None:
    """Imports for types alone and those inside functions count as well; so do tests."""
    files = {path.relative_to(ROOT).with_suffix("").as_posix().replace("/", "."): path for path in SOURCES + TESTS}
    graph = {name: {other for other in imported_modules(path) if other in files} for name, path in files.items()}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(" -> ".join(error.args[1]))


@by_part
def test_each_library_has_its_place(path: Path) -> None:
    part = part_of(path)
    for name in imports_of(path):
        places = ONLY_IN.get(name.split(".")[0])
        assert places is None or is_within(part, places), f"{part} imports {name}; only {places} may"


@by_part
def test_the_machine_is_pure(path: Path) -> None:
    """The same rules hold for the modules that the machine imports, so nothing reaches it through them."""
    part = part_of(path)
    if not part.startswith("server/machine/") and part.replace("/", ".") not in MACHINE_MAY_IMPORT_OF_OURS:
        return
    for name in imports_of(path):
        library, _, module = name.partition(".")
        assert library in MACHINE_MAY_IMPORT, f"{path.name} imports {name}"
        if library == PACKAGE and module and not module.startswith("server.machine"):
            assert module in MACHINE_MAY_IMPORT_OF_OURS, f"{path.name} imports {name}"
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            assert node.func.id not in NOT_IN_MACHINE, f"{path.name}:{node.lineno} calls {node.func.id}"
        assert not (isinstance(node, ast.Constant) and isinstance(node.value, float)), f"{path.name}:{node.lineno}"


@by_part
def test_below_the_gateway_only_what_faces_the_loop_knows_asyncio(path: Path) -> None:
    part = part_of(path)
    if not is_within(part, CALLBACK_LAYERS) or is_within(part, MAY_AWAIT):
        return
    assert "asyncio" not in {name.split(".")[0] for name in imports_of(path)}, path


@by_part
def test_only_the_clock_reads_a_clock(path: Path) -> None:
    if not is_within(part_of(path), CLOCK_READERS):
        assert "time" not in {name.split(".")[0] for name in imports_of(path)}, path


@by_part
def test_no_module_keeps_state_that_changes(path: Path) -> None:
    for node in tree_of(path).body:
        value = node.value if isinstance(node, ast.Assign | ast.AnnAssign) else None
        is_mutable = isinstance(value, ast.List | ast.Set | ast.ListComp | ast.SetComp)
        assert not is_mutable, f"{path.name}:{node.lineno} is a list or set; use a tuple or frozenset"
        assert not isinstance(node, ast.Global), path


def test_metrics_are_named_by_one_pattern() -> None:
    registry = CollectorRegistry()
    Metrics(registry)
    for metric in registry.collect():
        assert METRIC_NAME.fullmatch(metric.name), metric.name


@pytest.mark.needs("git")
def test_nothing_tells_of_the_machine_it_was_written_on() -> None:
    for path in tracked_files():
        if path == Path(__file__) or path.suffix in (".png", ".svg"):
            continue
        found = ELSEWHERE.search(path.read_text(errors="replace"))
        assert found is None, f"{path.relative_to(ROOT)}: {found and found[0]}"


def test_operations_loop_over_no_table_whose_order_a_restart_changes() -> None:
    """The state's plain dicts are for lookups. A loop needs a `SortedTable`, or must sort what it finds."""
    unordered = {"in_flight"} | {
        node.target.id
        for path in MODULES
        if part_of(path).startswith("server/machine/state/")
        for owner in tree_of(path).body
        if isinstance(owner, ast.ClassDef)
        for node in owner.body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
        if ast.unparse(node.annotation).startswith(("dict[", "Counter[", "set["))
    }
    loop = re.compile(rf"(state|topic|consumer|directory|queues)\.({'|'.join(unordered)})(\.(keys|values|items)\(\))?")
    for path in MODULES:
        if part_of(path).startswith(("server/machine/operations/", "server/machine/delivery/")):
            nodes = list(ast.walk(tree_of(path)))
            calls = [node for node in nodes if isinstance(node, ast.Call)]
            in_sorted = {inner for call in calls if ast.unparse(call.func) == "sorted" for inner in ast.walk(call)}
            looped = [node.iter for node in nodes if isinstance(node, ast.For | ast.comprehension)]
            looped += [call.args[0] for call in calls if ast.unparse(call.func) in ("iter", "list", "tuple", "islice")]
            for node in looped:
                found = loop.search(text := ast.unparse(node))
                assert node in in_sorted or not found or found.end() < len(text), f"{path.name}:{node.lineno}: {text}"
