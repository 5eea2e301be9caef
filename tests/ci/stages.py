"""The one list of all checks. `.ci/run` starts its stages in this order, which puts the longest of each group first.

A plain run has the stages of `FIXED_SET`, whatever has changed. All others run with `--all`, or by their names.
No stage fails because the machine is slow, so limits on wall time belong to the benchmarks.
"""

import os
from dataclasses import dataclass
from fnmatch import fnmatchcase

FIXED_SET = (
    # The README's test command, which also opens the stored data of every release, and the other unit tests.
    *("test", "unit"),
    # The simulation and the model.
    *("seeds", "model"),
    # Losses and repeats on real nodes.
    *("replication", "delivery", "messages", "jobs", "outbox"),
    # Stored data and upgrades.
    *("disks", "backups", "operations", "shards"),
    # Both clients, the task brokers, SQS and the commands.
    *("client", "clients", "tasks", "sqs", "commands"),
    # The manual's examples.
    *("guides", "walk", "manual"),
)
"""These stages give the most protection in about 25 minutes on two cores, with the installation of their tools."""

CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
SLOTS = 2 * CORES
"""So many tests with real processes run at a time. They mostly wait, but more of them would starve their nodes."""
HALF = CORES


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A check, or a step that installs something for the checks."""

    name: str
    about: str
    slots: int = 1
    """How many of the `SLOTS` it occupies, and so the number of pytest's workers for its `tests`.

    With 0, it starts as soon as it can, and must give itself a low priority.
    """
    command: str = ""
    """A shell command. The default runs the stage's `tests`."""
    tests: tuple[str, ...] = ()
    """The files and folders whose tests it runs with the lowest versions, as far as `make test` has not run them."""
    packages: tuple[str, ...] = ()
    """Debian's packages."""
    tools: tuple[str, ...] = ()
    """What `.ci/install tools` installs."""
    after: tuple[str, ...] = ()
    """The earlier steps that must have ended, if they are part of the run."""
    is_plain: bool = False
    """Whether it runs as on a newcomer's machine, without the optional tools and without `FALCONQ_REQUIRE_ALL`."""
    is_long: bool = False
    """Whether it has the machine to itself, and so begins only when all earlier stages have ended."""
    is_setup: bool = False
    """Whether it installs something, so that the steps `after` it can't run if it fails."""
    precondition: str = ""
    """A command that fails, and says why, on a machine that can't run this stage."""

    @property
    def shell_command(self) -> str:
        workers = f" -n {self.slots} --maxprocesses 8" if self.slots > 1 else ""
        return self.command or f".venv-lowest/bin/python -m pytest --suite {self.name} --maxfail $MAXFAIL{workers}"

    @property
    def has_seed(self) -> bool:
        """Whether its command uses the run's fresh seed."""
        return "$SEED" in self.command


def within(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/{name}" for name in names.split())


def cluster(names: str) -> tuple[str, ...]:
    return within("tests/cluster", names)


PYTHON = ".venv/bin/python"
PYTEST = f"{PYTHON} -m pytest -q"
SIMULATION = f"{PYTHON} -m tests.sim --jobs {CORES}"
MODEL = f"{PYTHON} -m tests.unit.server.machine.mixed --jobs {CORES}"
HUGE_PAGES = (
    "env PYTHONMALLOC=malloc"
    " GLIBC_TUNABLES=glibc.malloc.hugetlb=1:glibc.malloc.top_pad=0x2000000:glibc.malloc.tcache_count=1000"
)
"""Programs that only compute run about 7 % faster with their objects in huge pages."""
IDLE = f"chrt --idle 0 {HUGE_PAGES}"

BASICS = ("git", "curl", "jq", "procps", "util-linux", "mount", "iproute2")
COMPILER = ("gcc", "libc6-dev")
"""It builds the shims that slow down or count a node's syncs."""
NAMESPACES = (*BASICS, "iptables")
REAL_NODES = (*BASICS, *COMPILER, "strace", "nginx", "haproxy", "faketime", "awscli", "openssl")
"""awscli is an SQS client that speaks the Query protocol, and faketime gives nodes other wall clocks."""
FAULTS = (*NAMESPACES, *COMPILER, "e2fsprogs")
BROWSER = (*BASICS, "chromium", "fonts-dejavu-core")
CONTAINERS = (*NAMESPACES, "runc", "fuse-overlayfs", "uidmap", "mmdebstrap")


def real(name: str, about: str, tests: tuple[str, ...], slots: int = 1) -> Stage:
    """Returns a stage with real nodes."""
    return Stage(name=name, about=about, tests=tests, slots=slots, packages=REAL_NODES, tools=("node",))


CORE = (
    Stage(
        name="test",
        about="`make test` without root, in a fresh copy and a fresh home",
        command=".ci/as-newcomer make test",
        slots=SLOTS,
        is_plain=True,
    ),
    Stage(name="seeds", about="Ten seeds of the simulation", command=f"{IDLE} {SIMULATION} --seeds 1-10", slots=0),
    Stage(name="model", about="Fifty seeds of the model", command=f"{IDLE} {MODEL} 1-50", slots=0),
    real("replication", "Elections, kills, partitions and clocks", cluster("replication")),
    real("guides", "The commands of the README and the guides", cluster("guides")),
    Stage(
        name="walk",
        about="One queue from the README through the guides to production, with its alerts and procedures",
        tests=cluster("walk"),
        packages=(*BASICS, "nginx", "prometheus"),
    ),
    real("delivery", "Leases, retries, order, fairness and rates", cluster("delivery")),
)
"""These find the likeliest faults, so they come first."""

OUTSIDE = (
    Stage(
        name="chaos",
        about="Each chaos experiment briefly, in network namespaces",
        tests=("tests/chaos",),
        packages=FAULTS,
        tools=("node",),
    ),
    Stage(
        name="celery",
        about="The suites that kombu and Celery publish",
        command="make celery-suites && make celery-suites ARGS=--oldest",
        packages=(*BASICS, "redis-server"),
    ),
    Stage(
        name="celery-endings",
        about="Each way in which a Celery task can end, in each pool and beside Redis",
        command="for venv in .venv .venv-lowest; do"
        " $venv/bin/python -m pytest -q tests/celery_endings.py || exit; done",
        packages=(*BASICS, "redis-server"),
    ),
    Stage(
        name="pods",
        about="The rendered pods and their scripts in network namespaces, and the systemd units",
        tests=within("tests/deploy", "test_pods.py test_rolling.py test_scripts.py test_systemd.py"),
        packages=(*NAMESPACES, "openssl", "strace", "systemd"),
        tools=("helm", "kubectl"),
    ),
    Stage(
        name="browser",
        about="The dashboard and the API's page in Chromium",
        tests=("tests/e2e",),
        packages=(*BROWSER, "nginx"),
        tools=("node",),
    ),
    Stage(
        name="interpreters",
        about="The source distribution on each Python that it supports",
        command=f"{PYTHON} -m tests.interpreters",
        packages=(*BASICS, *COMPILER, "strace"),
    ),
    Stage(
        name="manifests",
        about="The chart and the file that is generated from it, with Helm and linters",
        tests=within("tests/deploy", "test_chart*.py test_*manifests.py")
        + within("tests/deploy", "test_chaos_runs.py test_kube_guides.py"),
        packages=(*BASICS, "prometheus"),
        tools=("checkov", "helm", "kubectl", "node"),
    ),
    Stage(
        name="tutorial",
        about="The tutorial, the extras and the client alone, from their wheels",
        command=f"{PYTEST} tests/tutorial.py tests/client_alone.py",
        packages=BASICS,
    ),
    Stage(
        name="first-run",
        about="`make run` and the README in a fresh copy",
        command=f"{PYTEST} -s tests/first_run.py",
        packages=(*BASICS, "awscli"),
    ),
    Stage(
        name="release",
        about="`make dist` and `make tags` in a fresh clone, a job with each package, and the workflow",
        command=f"{PYTEST} tests/release.py",
        packages=BASICS,
        tools=("actionlint", "helm", "node"),
    ),
    Stage(
        name="go-client",
        about="A Go client that is generated from the OpenAPI document",
        command=f"{PYTEST} tests/clients/go_client.py",
        packages=BASICS,
    ),
    Stage(
        name="shippers",
        about="Benthos, syslog-ng and GitHub's recorded webhooks publish to a topic",
        command=f"{PYTEST} tests/shippers.py",
        packages=(*BASICS, "syslog-ng-core", "syslog-ng-mod-http"),
        tools=("benthos", "node"),
    ),
    Stage(
        name="buckets",
        about="Backups in SeaweedFS, and a new cluster that begins from one",
        tests=("tests/cluster/backups/test_buckets.py",),
        packages=BASICS,
        tools=("helm", "weed"),
    ),
    Stage(
        name="monitoring",
        about="Alerts and Grafana's boards, with Prometheus",
        tests=within("tests/deploy", "test_monitoring.py test_dashboard.py test_workers.py"),
        packages=(*BASICS, "prometheus"),
        tools=("helm", "node"),
    ),
    Stage(
        name="manual",
        about="The types and imports of the manual's programs, with the wheel",
        command=f"{PYTEST} tests/manual_programs.py",
    ),
    Stage(
        name="django",
        about="Fresh Django projects, beside django-tasks-db",
        command=f"{PYTEST} tests/django_tasks/projects.py",
        packages=(*BASICS, "postgresql"),
        after=("interpreters",),  # Both may fetch the same Python.
    ),
    Stage(
        name="site",
        about="The manual as a site, its links, and its search in Chromium",
        tests=("tests/e2e/test_site.py",),
        packages=BROWSER,
    ),
)
"""These test the product together with other people's software."""

OWN = (
    Stage(
        name="kept-seeds",
        about="Each seed of the simulation that has found a defect",
        command=f"{IDLE} {SIMULATION} --kept all",
        slots=0,
    ),
    Stage(
        name="whole-model",
        about="Enough seeds of the model for each operation to take effect",
        command=f"{IDLE} {MODEL} 1-300 --complete",
        slots=0,
    ),
    Stage(
        name="audit",
        about="Known weaknesses in the code and in the image's packages",
        command="nice -n 10 .venv-audit/bin/python tools/audit.py",
        slots=0,
        tools=("audit",),
    ),
    Stage(
        name="workers",
        about="Each kind of worker, in Python and TypeScript",
        tests=("tests/clients/workers",),
        slots=HALF,
        packages=(*BASICS, *COMPILER, "nginx", "postgresql"),
        tools=("node",),
    ),
    real("tasks", "Workers of Celery, Dramatiq and Taskiq", cluster("tasks"), slots=HALF),
    real("shards", "Relays, moves and upgrades of shards", cluster("shards"), slots=HALF),
    Stage(
        name="sim",
        about="Short runs of the simulation",
        tests=("tests/sim",),
        slots=HALF,
    ),
    Stage(
        name="ablations",
        about="The simulation notices each disabled guard",
        tests=("tests/sim/test_ablations.py",),
        slots=HALF,
    ),
    Stage(
        name="unit",
        about="The unit tests that `make test` leaves out",
        tests=("tests/unit", "tests/unit/bench/test_response_counts.py", "tests/unit/soak/test_routes.py"),
        slots=HALF,
        packages=(*BASICS, *COMPILER, "strace", "openssl"),
    ),
    Stage(
        name="clients",
        about="The TypeScript client, generated clients, and clients behind proxies",
        tests=("tests/clients",),
        packages=(*BASICS, *COMPILER, "nginx", "postgresql", "openssl"),
        tools=("node",),
    ),
    real(
        "requests",
        "Bad, fuzzed and abandoned requests, and the memory that they take",
        (*cluster("requests"), "tests/fuzz"),
    ),
    real("client", "The Python client and the pytest plugin", cluster("client")),
    Stage(
        name="outbox",
        about="The outbox and its guide, with PostgreSQL and PgBouncer",
        tests=cluster("outbox"),
        packages=(*BASICS, "postgresql", "pgbouncer"),
        tools=("node",),
    ),
    real("jobs", "Flows, outcomes and room", cluster("jobs")),
    real("disks", "Full and damaged disks, and their repair", cluster("disks")),
    real(
        "judges",
        "Parts of the soak, the chaos judge and the benchmarks",
        (*cluster("long_checks"), "tests/unit/bench", "tests/unit/chaos", "tests/unit/soak", "tests/unit/stress"),
    ),
    real("sqs", "The SQS endpoint", cluster("sqs")),
    real("messages", "Topics, publishing, retention and schedules", cluster("messages")),
    real("operations", "Members, upgrades, metrics and traces", cluster("operations")),
    real("commands", "The command line, and how the Makefile finds a Python", cluster("commands")),
    real("backups", "Backups and recovery", cluster("backups")),
    real("security", "Tokens, certificates and secrets", cluster("security")),
)
"""These need only the product, and the tools that drive it."""

HEAVY = (
    Stage(
        name="applications",
        about="Airflow, Wagtail, pretalx and the oldest task libraries",
        command="make applications",
        slots=SLOTS - 1,
        packages=(*BASICS, "postgresql"),
        after=("interpreters", "django"),  # They may fetch the same Python.
    ),
    Stage(
        name="kubernetes",
        about="An install, and kills under load, on a real Kubernetes",
        command="make kube-test ARGS=--short",
        slots=SLOTS,
        packages=(
            *CONTAINERS,
            "containerd",
            "containernetworking-plugins",
            "catatonit",
            "buildah",
            "nftables",
            "openssl",
        ),
        precondition="tests/kube/cluster/cluster.sh check",
    ),
    Stage(
        name="images",
        about="The distributions, the images and the compose file, with Podman",
        tests=within("tests/deploy", "test_containers.py test_compose.py test_judge.py")
        + within("tests/deploy", "test_image_files.py test_packages.py"),
        packages=(*CONTAINERS, *COMPILER, "podman", "netavark", "aardvark-dns", "docker-compose"),
        tools=("kubectl",),
        after=("kubernetes",),  # It reuses the layers of that image.
    ),
)
"""These have other people's software too, and come last because they would disturb other tests with real processes."""


def long(name: str, about: str, *commands: str, packages: tuple[str, ...] = (), tools: tuple[str, ...] = ()) -> Stage:
    """Returns a long check, which has the machine to itself. Its commands find the run's fresh seed in `$SEED`."""
    command = " && ".join(commands)
    return Stage(name=name, about=about, command=command, slots=SLOTS, is_long=True, packages=packages, tools=tools)


def chaos(target: str, words: str) -> str:
    return f"{PYTHON} -m chaos run {words} --target build/chaos/{target} --seed $SEED"


LONG = (
    long(
        "newest",
        "`make run` and `make test` with the newest versions of all dependencies",
        f"{PYTEST} -s tests/newest.py",
        ".ci/as-newcomer env -u FALCONQ_REQUIRE_ALL make test LOCK=/dev/null",
        packages=(*BASICS, "awscli"),
    ),
    long(
        "large-disks",
        "Three full disks of 1 GiB are drained out of order, and a follower rejoins",
        f"{PYTEST} -s tests/large_disks.py",
        packages=BASICS,
    ),
    long(
        "large-backup",
        "A backup of 2 GB goes to SeaweedFS and back in bounded memory",
        f"{PYTEST} -s tests/large_backup.py",
        packages=BASICS,
        tools=("weed",),
    ),
    long(
        "arm",
        "The image's build, a node and the stored data under QEMU for ARM, and the wheels for macOS",
        f"{PYTEST} -s tests/arm.py",
        packages=(*BASICS, "qemu-user", "llvm"),
    ),
    long(
        "followers",
        "A reader of 200,000 events through a killed leader and an added partition",
        f"FALCONQ_STREAM_EVENTS=200000 {PYTEST} tests/cluster/messages/test_topic_stream.py -k killed_leader",
        packages=BASICS,
    ),
    long("cost", "The instructions of the main paths", "make bench ARGS=cost", packages=("git", "valgrind")),
    long(
        "properties",
        "The properties with 200 examples each, the same ones every time",
        f"{HUGE_PAGES} {PYTEST} -n {CORES} -m hypothesis --hypothesis-profile fixed tests/unit",
    ),
    long("fixed-seeds", "Seventy seeds of the simulation", f"{HUGE_PAGES} {SIMULATION} --seeds 1-70"),
    # The kept seeds take about five minutes. The rarest features then need about a hundred fresh seeds to occur.
    long(
        "prove",
        "Fresh seeds of the simulation, in which each feature must occur",
        f"{HUGE_PAGES} {SIMULATION} --complete --kept all --seeds $SEED-$((SEED + 600)) --seconds 1200",
    ),
    long(
        "fresh-model",
        "Fresh seeds of the model, in which each operation must take effect",
        f"{HUGE_PAGES} {MODEL} $SEED-$((SEED + 3000)) --complete --seconds 600",
    ),
    long(
        "fuzz",
        "Damaged bytes, generated requests, and fresh examples of the properties",
        f"{PYTHON} -m tests.fuzz.bytes --cases 30000 --seed $SEED",
        f"{PYTHON} -m tests.fuzz --seconds 60 --seed $SEED",
        f"{PYTEST} -n {CORES} -m hypothesis --hypothesis-profile long --hypothesis-seed $SEED tests/unit",
        packages=BASICS,
    ),
    long(
        "soak",
        "A mixed load on shards whose nodes are killed",
        f"{PYTHON} -m tests.soak --seconds 240 --seed $SEED",
        packages=BASICS,
    ),
    long(
        "stress",
        "Nothing is lost at the highest rate, while leaders are killed",
        "make stress SECONDS=90 ARGS=--no-timed",
        packages=BASICS,
    ),
    long(
        "experiments",
        "Each chaos experiment",
        'make chaos SECONDS=20 ARGS="--seed $SEED"',
        packages=FAULTS,
        tools=("node",),
    ),
    long(
        "partitions",
        "A sick node makes no client lose a message or repeat a job",
        'make partitions ARGS="--pause-max inf"',
        packages=FAULTS,
        tools=("node",),
    ),
    long(
        "pipeline",
        "A pipeline of real workers drains at every limit, also under faults",
        chaos("pipeline", "--pipeline all"),
        chaos(
            "pipeline-faults",
            "chaos/mesh/container-kill-leader.yaml chaos/mesh/partition-leader.yaml chaos/disk/power-loss.yaml"
            " --seconds 15 --pipeline token-bytes",
        ),
        chaos("pipeline-disks", "--pipeline disk-low --scale 8"),
        chaos("pipeline-outage", "--pipeline disk-full --stall 135"),
        chaos(
            "pipeline-gray",
            "chaos/gray/*.yaml chaos/disk/repair.yaml --role leader --role follower --times 1 --pipeline token-bytes",
        ),
        packages=FAULTS,
        tools=("node",),
    ),
    long(
        "power-loss",
        "All nodes lose power at once, and unsynced data is dropped",
        chaos("power-loss", "chaos/disk/power-loss.yaml --times 15"),
        packages=FAULTS,
    ),
    long(
        "rolling-update",
        "Pods are updated and rolled back under 500 publishes a second",
        f"ROLLING_RATE=500 {PYTEST} -s tests/deploy/test_rolling.py",
        packages=(*NAMESPACES, "openssl"),
    ),
    long(
        "celery-kills",
        "10,000 Celery tasks while a worker and two leaders are killed",
        f"TASKS=10000 {PYTEST} -s tests/cluster/tasks/test_celery_kills.py",
        packages=REAL_NODES,
    ),
    long(
        "task-outage",
        "1,000 tasks each of Celery, Dramatiq and Taskiq through an outage of 40 s",
        f"TASKS=1000 {PYTEST} -s tests/cluster/tasks/test_outage.py",
        packages=REAL_NODES,
    ),
    long(
        "shard-faults",
        "Three rounds of kills, partitions and moves of shards",
        f"ROUNDS=3 {PYTEST} -s tests/cluster/shards/test_faults.py tests/cluster/shards/test_moves.py",
        packages=REAL_NODES,
    ),
    long(
        "full-load",
        "The fault tests of real nodes, with publishers that never slow down",
        f"FULL_LOAD=1 {PYTEST} $(grep -rl --include='test_*.py' 'Publishers(' tests/cluster)",
        packages=REAL_NODES,
        tools=("helm", "node", "weed"),
    ),
)

STAGES = {stage.name: stage for stage in (*CORE, *OUTSIDE, *OWN, *HEAVY, *LONG)}


def covers(pattern: str, path: str) -> bool:
    """Returns whether the pattern names this path or a folder above it. A `*` also matches slashes."""
    return fnmatchcase(path, pattern) or path.startswith(f"{pattern}/")


def stage_of(test_file: str) -> str:
    """Returns the stage for those tests of a file that `make test` leaves out. The longest pattern wins."""
    named = [(len(each), stage.name) for stage in STAGES.values() for each in stage.tests if covers(each, test_file)]
    return max(named, default=(0, ""))[1]
