"""`make kube-test` runs this folder's tests on a real Kubernetes: one that it starts itself, or one that you name.

Other arguments go to pytest, such as `-k shards`. A cluster that you started with `cluster/cluster.sh up` stays up.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cluster.support.pages import FENCED
from tests.history import LAST_RELEASE, ROOT, export

SCRIPTS = Path(__file__).with_name("cluster")
CLUSTER = SCRIPTS / "cluster.sh"
GROUP_COUNT = 3
"""The tests mostly wait for pods, so this many of their groups run side by side."""
OWN_IMAGES = {
    "image": "localhost/falconq-cluster:test",
    "app_image": "localhost/falconq-app:test",
    "old_image": "localhost/falconq-cluster:last",
}


def why_impossible() -> str:
    """Returns why this machine can't run its own cluster, or an empty string."""
    checked = subprocess.run([CLUSTER, "check"], capture_output=True, text=True, check=False)
    return checked.stderr.strip() if checked.returncode else ""


def build(*, is_short: bool) -> None:
    if missing := [name for name in ("apt-get", "micromamba") if not shutil.which(name)]:
        sys.exit(f"Kubernetes is installed with {' and '.join(missing)}, which this machine lacks. Use --context.")
    subprocess.run([SCRIPTS / "prepare.sh"], check=True)
    subprocess.run([SCRIPTS / "build.sh", "node", "test"], check=True)
    if not is_short:
        with tempfile.TemporaryDirectory() as source:
            Path(source, "builder.py").write_text(dict(FENCED.findall((ROOT / "README.md").read_text()))["python"])
            subprocess.run([SCRIPTS / "build.sh", "app", "test", source], check=True)
        with tempfile.TemporaryDirectory() as source:
            subprocess.run([SCRIPTS / "build.sh", "node", "last", export(LAST_RELEASE, Path(source))], check=True)


def run_tests(prefix: list[str | Path], arguments: list[str], images: dict[str, str], **environment: str) -> int:
    environment |= {f"KUBE_TEST_{name.upper()}": image for name, image in images.items() if image}
    # tests/conftest.py would leave this folder out, and order its tests for another kind of run.
    pytest = [sys.executable, "-m", "pytest", "-v", "--tb=short", "--durations=0", "--confcutdir=tests/kube"]
    command = [*prefix, *pytest, "tests/kube", *arguments]
    return subprocess.run(command, cwd=ROOT, env=os.environ | environment, check=False).returncode


def on_own_cluster(arguments: list[str]) -> int:
    if subprocess.run([CLUSTER, "run", "true"], capture_output=True, check=False).returncode == 0:
        return run_tests([CLUSTER, "run"], arguments, OWN_IMAGES, KUBE_TEST_IS_OWN="1")
    subprocess.run([CLUSTER, "down"], check=True)  # A run that was killed leaves its state behind.
    try:
        subprocess.run([CLUSTER, "up"], check=True)
        return run_tests([CLUSTER, "run"], arguments, OWN_IMAGES, KUBE_TEST_IS_OWN="1")
    finally:
        subprocess.run([CLUSTER, "down"], check=True)


def on_named_cluster(context: str, arguments: list[str], images: dict[str, str]) -> int:
    """The guides use the current context, so the tests get a configuration that has no other."""
    view = ["kubectl", "config", "view", "--minify", "--flatten", "--context", context]
    with tempfile.NamedTemporaryFile() as configuration:
        subprocess.run(view, stdout=configuration, check=True)
        return run_tests([], arguments, images, KUBECONFIG=configuration.name)


def main() -> int:
    parser = argparse.ArgumentParser("make kube-test ARGS=", description=__doc__, allow_abbrev=False)
    parser.add_argument("--short", action="store_true", help="only install, and kill pods and containers under load")
    parser.add_argument("--context", help="a disposable cluster, in which the tests create and delete namespaces")
    parser.add_argument("--image", help="with --context: this source's image, with a tag")
    parser.add_argument("--app-image", help="with --context: the image of cluster/app.Dockerfile, with a tag")
    parser.add_argument("--old-image", help="with --context: the image of the last release, with a tag")
    options, arguments = parser.parse_known_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Terminated."))
    if options.short:
        arguments += ["-m", "short", "-k", "prod"]
    else:
        arguments = ["-n", str(GROUP_COUNT), *arguments]

    if options.context:
        needed = ["image"] if options.short else list(OWN_IMAGES)
        if missing := [f"--{name.replace('_', '-')}" for name in needed if not getattr(options, name)]:
            parser.error(f"--context needs {', '.join(missing)}")
        return on_named_cluster(options.context, arguments, {name: getattr(options, name) for name in OWN_IMAGES})
    if reason := why_impossible():
        sys.exit(f"The tests on Kubernetes can't run here. {reason} Name another cluster with --context.")
    build(is_short=options.short)
    return on_own_cluster(arguments)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(str(error))
