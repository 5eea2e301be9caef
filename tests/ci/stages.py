"""The stages of `.ci/run` in the order in which they start, with the likeliest failures first.

A stage without `paths` tests the product itself, and always runs. A stage with `paths` tests it together with outside
software, and is left out while those paths are as they were at its recorded pass. Its paths are what only this stage
can judge. A fault from any other file is found by `make release-check` at the latest.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from enum import IntEnum
from fnmatch import fnmatchcase


class Share(IntEnum):
    """How much of the machine a step occupies. Steps run side by side while their shares fit into `WHOLE`."""

    BACKGROUND = 0
    """It has a low priority, starts as soon as it can, and takes the CPU time that the others leave."""
    SMALL = 1
    """Its result does not depend on the load."""
    THIRD = 2
    """It runs a few real processes at a time, which mostly wait."""
    MOST = 5
    """It would disturb tests with real processes."""
    WHOLE = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A check, or a step that installs something for the checks."""

    name: str
    about: str
    share: Share
    command: str = ""
    """A shell command. The default runs the stage's `tests`."""
    tests: tuple[str, ...] = ()
    """The files and folders whose tests it runs with the lowest versions, as far as `make test` has not run them."""
    workers: int = 0
    """The number of pytest's workers for the `tests`. With 0, pytest runs them itself."""
    paths: tuple[str, ...] = ()
    """Files, folders and patterns, besides the `tests`. `Makefile:NAME` is the rule of one target."""
    packages: tuple[str, ...] = ()
    """Debian's packages."""
    tools: tuple[str, ...] = ()
    """What `.ci/install tools` installs."""
    after: tuple[str, ...] = ()
    """The earlier steps that must have ended, if they are part of the run."""
    is_plain: bool = False
    """Whether it runs as on a newcomer's machine, without the optional tools and without `FALCONQ_REQUIRE_ALL`."""
    is_setup: bool = False
    """Whether it installs something, so that the steps `after` it can't run if it fails."""
    precondition: str = ""
    """A command that fails, and says why, on a machine that can't run this stage."""

    @property
    def shell_command(self) -> str:
        workers = f" -n ${{JOBS:-{self.workers}}} --maxprocesses 8" if self.workers else ""
        return self.command or f".venv-lowest/bin/python -m pytest --suite {self.name} --durations 15{workers}"


def within(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/{name}" for name in names.split())


def product(names: str) -> tuple[str, ...]:
    return within("falconq_cluster", names)


CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
REAL_WORKERS = CORES + 1
"""So many tests with real processes run at a time. More would starve their nodes, and the seeds use what is left."""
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
BROWSER = (*BASICS, "chromium", "fonts-dejavu-core")
CONTAINERS = (*NAMESPACES, "runc", "fuse-overlayfs", "uidmap", "mmdebstrap")

DEPLOY_SUPPORT = within("tests/deploy", "conftest.py tools.py podspec.py")
PODS_SUPPORT = (*DEPLOY_SUPPORT, *within("tests/deploy", "pods.py netns.py"))
BROWSER_SUPPORT = within("tests/e2e", "conftest.py browser.py network.py")
IMAGE = ("deploy/docker", ".dockerignore", "tests/deploy/base.sh")
MANIFESTS = within("k8s", "base overlays components shard certificate-namespace kustomization.yaml namespace*.yaml")
PROBES = product("node/probe.py node/quorum.py node/readiness.py config/probe.py cli/commands/probes.py")
INSTALLATION = ("pyproject.toml", *product("entry.py installation.py"))
MANUAL = ("docs", "README.md")

CORE = (
    Stage(name="test", about="Lint, types and the short suite", command="make test", share=Share.WHOLE, is_plain=True),
    Stage(
        name="cluster",
        about="Real nodes, and the guides' commands",
        tests=("tests/cluster", "tests/fuzz"),
        workers=REAL_WORKERS,
        share=Share.WHOLE,
        # awscli is an SQS client that speaks the Query protocol, and faketime gives nodes other wall clocks.
        packages=(*BASICS, *COMPILER, "strace", "nginx", "haproxy", "faketime", "awscli"),
        tools=("node",),
    ),
    Stage(
        name="clients",
        about="Each kind of worker, the TypeScript client and generated clients",
        tests=("tests/clients",),
        workers=REAL_WORKERS,
        share=Share.WHOLE,
        packages=(*BASICS, *COMPILER, "nginx", "golang-go", "postgresql"),
        tools=("node",),
    ),
    Stage(
        name="sim",
        about="Short seeds, ablations, the slow unit tests, and any test that no other stage names",
        tests=("tests",),
        workers=CORES,
        share=Share.WHOLE,
        packages=(*BASICS, *COMPILER, "strace"),
    ),
    Stage(
        name="seeds",
        about="The simulation with fixed seeds",
        command=f"{IDLE} make prove-fixed",
        share=Share.BACKGROUND,
    ),
    Stage(name="model", about="The model with fixed seeds", command=f"{IDLE} make model-fixed", share=Share.BACKGROUND),
    Stage(
        name="cost",
        about="The instructions of the main paths",
        command="make bench ARGS=cost",
        share=Share.SMALL,
        packages=("git", "valgrind"),
    ),
    Stage(
        name="properties",
        about="The properties with 200 examples each",
        command=f"{HUGE_PAGES} make properties",
        share=Share.SMALL,
    ),
    Stage(
        name="audit",
        about="Known weaknesses in the code and in the image's packages",
        command="nice -n 10 make audit",
        share=Share.BACKGROUND,
        is_plain=True,
    ),
)

OUTSIDE = (
    Stage(
        name="site",
        about="The manual as a site, its links, and its search in Chromium",
        tests=("tests/e2e/test_site.py",),
        share=Share.THIRD,
        paths=(*MANUAL, "mkdocs.yml", "tools/site", *BROWSER_SUPPORT),
        packages=BROWSER,
    ),
    Stage(
        name="manual",
        about="The types and imports of the manual's programs, with the wheel",
        command="make manual-programs",
        share=Share.SMALL,
        paths=(
            *MANUAL,
            "examples/shop",
            *product("client testing"),
            *within("tests", "manual_programs.py tutorial.py"),
        ),
    ),
    Stage(
        name="browser",
        about="The dashboard and the API's page in Chromium",
        tests=("tests/e2e",),
        share=Share.THIRD,
        paths=(
            *product("gateway/dashboard gateway/routes/docs.* gateway/http/origins.py"),
            *product("gateway/parsing/topic_settings.py gateway/parsing/units.py"),  # The forms follow their schemas.
            *BROWSER_SUPPORT,
        ),
        packages=(*BROWSER, "nginx"),
        tools=("node",),
    ),
    Stage(
        name="monitoring",
        about="Alerts and Grafana's boards, with Prometheus",
        tests=within("tests/deploy", "test_monitoring.py test_dashboard.py test_workers.py"),
        share=Share.THIRD,
        paths=(
            *within("deploy", "prometheus grafana compose"),
            *within("k8s", "components/monitoring chart/files/alerts examples/workers"),
            *product("telemetry node/*metrics.py"),
            *within("docs/operate", "alerts.md autoscaling.md"),
            *DEPLOY_SUPPORT,
            "tests/deploy/exported_metrics.py",
            "tests/deploy/crds.py",
            "tests/deploy/schemas",
        ),
        packages=(*BASICS, "prometheus"),
        tools=("kubectl", "node"),
    ),
    Stage(
        name="manifests",
        about="The overlays and the chart, with Kustomize, Helm and linters",
        tests=within("tests/deploy", "test_chart*.py test_*manifests.py test_deploy_*.py")
        + within("tests/deploy", "test_chaos_runs.py test_kube_guides.py"),
        share=Share.THIRD,
        paths=(
            *("k8s", "deploy/*.y*ml", ".yamllint.yaml", "tools/kubernetes_files.py", "chaos/kube", "chaos/mesh"),
            *product("__init__.py config declarations"),
            *within("docs/operate", "helm.md kubernetes.md recovery.md shards.md upgrade.md"),
            *("docs/internals/chaos.md", "tests/kube/*.py", *DEPLOY_SUPPORT),
            *within("tests/deploy", "chart.py crds.py schemas"),
        ),
        packages=(*BASICS, "prometheus"),
        tools=("checkov", "helm", "kubectl", "node"),
    ),
    Stage(
        name="chaos",
        about="Each chaos experiment briefly, in network namespaces",
        tests=("tests/chaos",),
        share=Share.THIRD,
        # An ablation replaces a function of dedupe.py.
        paths=("chaos", *product("raft storage machine/operations/dedupe.py")),
        packages=(*NAMESPACES, *COMPILER, "e2fsprogs"),
        tools=("node",),
    ),
    Stage(
        name="pods",
        about="The rendered pods and their scripts in network namespaces, and the systemd units",
        tests=within("tests/deploy", "test_pods.py test_rolling.py test_scripts.py test_systemd.py"),
        share=Share.THIRD,
        paths=(
            *(*MANIFESTS, "k8s/scripts", "k8s/restore", "deploy/systemd", *PROBES, *PODS_SUPPORT),
            *within("docs/operate", "backup.md cluster.md"),
            *within("tests/deploy", "fake_kubectl.py rolling.py service.py"),
        ),
        packages=(*NAMESPACES, "openssl", "strace", "systemd"),
        tools=("kubectl",),
    ),
    Stage(
        name="celery",
        about="The suites that kombu and Celery publish",
        command="make celery-suites && make celery-suites ARGS=--oldest",
        share=Share.THIRD,
        paths=("tests/upstream", *product("celery tasks/leases.py tasks/queues.py")),
        packages=(*BASICS, "redis-server"),
    ),
    Stage(
        name="interpreters",
        about="The source distribution on each other Python",
        command="make interpreters",
        share=Share.THIRD,
        paths=("pyproject.toml", "tests/interpreters.py", *product("storage tls.py raft/library.py raft/transport")),
        packages=(*BASICS, *COMPILER, "strace"),
    ),
    Stage(
        name="first-run",
        about="`make run` and the README in a fresh copy",
        command="make first-run",
        share=Share.THIRD,
        paths=(
            *(*INSTALLATION, "README.md", "Makefile", "deploy/docker/requirements.txt", "tests/first_run.py"),
            *product("dev cli/main.py cli/help.py"),
        ),
        packages=(*BASICS, "awscli"),
    ),
    Stage(
        name="tutorial",
        about="The tutorial, the extras and the client alone, from their wheels",
        command="make tutorial",
        share=Share.THIRD,
        paths=(
            *(*INSTALLATION, "README.md", "clients/python", "examples/shop", *product("testing")),
            *within("docs", "start/tutorial.md guides/testing.md clients/python.md"),
            *within("docs/clients", "tasks.md celery.md"),
            "docs/operate/security.md",
            *within("tests", "tutorial.py client_alone.py"),
        ),
        packages=BASICS,
    ),
    Stage(
        name="django",
        about="Fresh Django projects, beside django-tasks-db",
        command="make django-tasks",
        share=Share.THIRD,
        paths=("tests/django_tasks", "docs/clients/django.md", *product("tasks/django")),
        packages=BASICS,
        after=("interpreters",),  # Both may fetch the same Python.
    ),
    Stage(
        name="applications",
        about="Airflow, Wagtail, pretalx and the oldest task libraries",
        command="make applications",
        share=Share.MOST,
        paths=("tests/applications", "docs/clients/applications.md", "clients/python", *product("celery tasks")),
        packages=(*BASICS, "postgresql"),
        after=("interpreters", "django"),  # They may fetch the same Python.
    ),
    Stage(
        name="kubernetes",
        about="An install, and kills under load, on a real Kubernetes",
        command="make kube-test ARGS=--short",
        share=Share.MOST,
        paths=(
            *MANIFESTS,
            *IMAGE,
            *PROBES,
            "k8s/deploy",
            "Makefile:deploy",
            "docs/operate/kubernetes.md",
            "tests/kube",
        ),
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
        share=Share.THIRD,
        paths=(
            *(*IMAGE, *INSTALLATION, "falconq_cluster/__init__.py", "clients/python", "deploy/compose"),
            *("k8s/components/chaos", "k8s/overlays/chaos", "chaos/__main__.py", "chaos/discovery.py"),
            *(*PODS_SUPPORT, "tests/deploy/containers.py"),
        ),
        packages=(*CONTAINERS, *COMPILER, "podman", "netavark", "aardvark-dns", "docker-compose"),
        tools=("kubectl",),
        after=("kubernetes",),  # It reuses the layers of that image.
    ),
)

STAGES = {stage.name: stage for stage in (*CORE, *OUTSIDE)}


def covers(pattern: str, path: str) -> bool:
    """Returns whether the pattern names this path or a folder above it. A `*` also matches slashes."""
    return fnmatchcase(path, pattern) or path.startswith(f"{pattern}/")


def stage_of(test_file: str) -> str:
    """Returns the stage for those tests of a file that `make test` leaves out. The longest pattern wins."""
    named = [(len(each), stage.name) for stage in STAGES.values() for each in stage.tests if covers(each, test_file)]
    return max(named, default=(0, ""))[1]
