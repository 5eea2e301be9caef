"""`make deploy` installs or updates FalconQ Cluster on Kubernetes, and ends by publishing and reading a message.

Everything that can be checked is checked before the first change, and every step can be repeated. The overlay is the
only record of the installation, so `kubectl apply -k` works on it too. This needs only Python's standard library.

With `--prepare`, it only creates the namespace and the secrets, which no overlay can hold: `kubectl delete -k` would
delete the namespace with all its volumes, and a secret in the repository would be known to everybody.
"""

from __future__ import annotations

import argparse
import json
import re
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import overlay
from kubectl import DeployError, Kubectl, Resource, output_of, render, run
from pruning import Pruning
from rollout import Rollout, is_ready, read_shards

FIRST = "falconq"
"""The name of the StatefulSet of shard-0."""
BASES = ("prod", "five", "shards", "dev", "eks")
SECRET_KEYS = {"falconq-cluster-secret": "secret", "falconq-admin-token": "token", "falconq-sqs-secret": "secret"}
DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"
TEST_SCRIPT = overlay.K8S / "chart/files/test-message.sh"


def matching(pattern: str, example: str) -> Callable[[str], str]:
    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise argparse.ArgumentTypeError(f"{text!r} is not valid; write a value such as {example}")
        return text

    return check


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("make deploy", description="Most options are variables of make, such as IMAGE=...")
    name = r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?"
    parser.add_argument("--image", help="the pushed image; the overlay remembers it")
    parser.add_argument("--namespace", type=matching(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", "falconq"))
    parser.add_argument("--volume-size", type=matching(r"\d+(\.\d+)?[MGTP]i?", "20Gi"))
    parser.add_argument("--storage-class", type=matching(name, "standard"))
    parser.add_argument("--pull-secret", type=matching(name, "registry-login"))
    parser.add_argument("--base", choices=BASES, help="the overlay to build on (default: prod)")
    parser.add_argument("--overlay", type=Path, default=Path("k8s/overlays/mine"))
    parser.add_argument("--context", help="the kubectl context (default: the current one)")
    parser.add_argument("--timeout", type=matching(r"[1-9]\d*[smh]?", "300 or 20m"), default="15m")
    parser.add_argument("--prepare", type=Path, metavar="OVERLAY", help="only create what 'kubectl apply -k' needs")
    options = parser.parse_args()
    edits = (options.image, options.volume_size, options.storage_class, options.pull_secret, options.base)
    if options.prepare and any(edits):
        parser.error("--prepare changes no overlay, so it takes no image, volume, pull secret or base")
    return options


def seconds_of(timeout: str) -> int:
    return int(timeout.rstrip("smh")) * {"m": 60, "h": 3600}.get(timeout[-1], 1)


def statefulsets(resources: list[Resource]) -> dict[str, Resource]:
    return {each["metadata"]["name"]: each for each in resources if each["kind"] == "StatefulSet"}


def connect(options: argparse.Namespace, file: Path) -> Kubectl:
    """Names the context and the namespace, and returns kubectl for them."""
    context = options.context or run("config", "current-context").stdout.strip()
    if not context:
        raise DeployError("kubectl has no current context. Choose one with CONTEXT or 'kubectl config use-context'.")
    server = output_of(run("config", "view", "--context", context, "--minify", "-o", "jsonpath={..server}"))
    namespace = options.namespace or FIRST
    if file.exists():
        first = statefulsets(render(file.parent)).get(FIRST)
        if first is None:
            raise DeployError(f"{file} has no StatefulSet {FIRST}. Name another directory with OVERLAY.")
        namespace = first["metadata"].get("namespace", namespace)
        if options.namespace not in (None, namespace):
            raise DeployError(f"{file} is for the namespace {namespace}. Name another directory with OVERLAY.")
    print(f"Deploying to the namespace {namespace} of the kubectl context {context} ({server}).")
    return Kubectl(context, namespace)


def first_overlay(kubectl: Kubectl, options: argparse.Namespace) -> str:
    if not options.image:
        raise DeployError("Name the pushed image: make deploy IMAGE=registry.example/team/falconq-cluster:TAG")
    if read_shards(kubectl, [FIRST]):
        raise DeployError(
            f"{FIRST} is installed there, but not from {options.overlay}. Name its overlay with OVERLAY. "
            "If it came from 'kubectl apply -k k8s/' and has never started, run 'kubectl delete -k k8s/' first."
        )
    base, components = options.base or "prod", ["access"]
    if base != "eks" or options.storage_class:
        check_storage_class(kubectl, options.storage_class)
    if base in ("prod", "five", "shards") and has_one_machine(kubectl):
        print("The cluster has one machine, so the members will share it. Losing that machine loses the data.")
        components.insert(0, "one-machine")
    text = overlay.new_overlay(options.overlay, namespace=kubectl.namespace, base=base, components=components)
    return overlay.with_volumes(text, size=options.volume_size, storage_class=options.storage_class)


def has_one_machine(kubectl: Kubectl) -> bool:
    def takes_pods(node: Resource) -> bool:
        # Kubernetes' own taints mark machines that are only away for a while.
        taints = [each for each in node["spec"].get("taints", ()) if not each["key"].startswith("node.kubernetes.io/")]
        return all(taint["effect"] == "PreferNoSchedule" for taint in taints)

    return sum(map(takes_pods, kubectl.items_if_permitted("nodes") or ())) == 1


def check_storage_class(kubectl: Kubectl, wanted: str | None) -> None:
    """A claim's class can't be corrected later, so a wrong one is refused at once."""
    classes = kubectl.items_if_permitted("storageclasses")
    if classes is None:
        return
    names = [each["metadata"]["name"] for each in classes]
    has_default = any(each["metadata"].get("annotations", {}).get(DEFAULT_CLASS) == "true" for each in classes)
    if wanted in names or (wanted is None and has_default):
        return
    problem = f"There is no storage class {wanted}." if wanted else "The cluster has no default storage class."
    raise DeployError(f"{problem} Set STORAGE_CLASS to one of: {', '.join(names) or '(the cluster has none)'}.")


def check_options_hold(options: argparse.Namespace, text: str, resources: list[Resource]) -> None:
    """Refuses an option that an existing overlay contradicts, because it would silently have no effect."""
    spec = statefulsets(resources)[FIRST]["spec"]
    claim = spec["volumeClaimTemplates"][0]["spec"]
    has = {
        "VOLUME_SIZE": options.volume_size in (None, claim["resources"]["requests"]["storage"]),
        "STORAGE_CLASS": options.storage_class in (None, claim.get("storageClassName")),
        "BASE": options.base is None or re.search(rf"^[^#\n]*/{options.base}\b", text, re.MULTILINE),
    }
    if differing := [name for name, holds in has.items() if not holds]:
        problem = (
            f"{options.overlay} was written with another {' and '.join(differing)}, which only a new overlay takes"
        )
        raise DeployError(f"{problem}. Edit it, or name another OVERLAY. Installed volumes keep their size and class.")


@contextmanager
def written(file: Path, text: str) -> Iterator[None]:
    """Writes the overlay, and takes that back if the block fails."""
    earlier = file.read_bytes() if file.exists() else None
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    try:
        yield
    except BaseException:
        if earlier is not None:
            file.write_bytes(earlier)
        else:
            file.unlink()
            if not any(file.parent.iterdir()):
                file.parent.rmdir()
        raise


def create_namespace(kubectl: Kubectl) -> None:
    """An existing namespace keeps its labels, because it may hold other programs."""
    if "(NotFound)" in kubectl.attempt("get", "namespace", kubectl.namespace).stderr:
        manifest = (overlay.K8S / "namespace.yaml").read_text(encoding="utf-8")
        print(
            kubectl("create", "-f", "-", stdin=manifest.replace("name: falconq", f'name: "{kubectl.namespace}"')),
            end="",
        )


def missing_secrets(kubectl: Kubectl, resources: list[Resource], *, is_serving: bool) -> list[str]:
    """Returns the secrets to create. Raises DeployError for a missing one that can't be made up."""
    existing = kubectl("get", "secrets", "-o", "jsonpath={.items[*].metadata.name}").split()
    existing += [each["metadata"]["name"] for each in resources if each["kind"] == "Secret"]
    existing += [each["spec"]["secretName"] for each in resources if each["kind"] == "Certificate"]
    volumes = statefulsets(resources)[FIRST]["spec"]["template"]["spec"].get("volumes", ())
    mounted = [each["secret"] for each in volumes if "secret" in each]
    missing = [
        each["secretName"] for each in mounted if each["secretName"] not in existing and not each.get("optional")
    ]
    for name in missing:
        if name not in SECRET_KEYS:
            advice = "Create it with k8s/scripts/certificates.sh" if name == "falconq-tls" else "Create it"
            raise DeployError(f"The secret {name} is missing. {advice}, and run this again.")
    if "falconq-cluster-secret" in missing:
        if is_serving:
            raise DeployError(
                "The secret falconq-cluster-secret is gone. Restore it: a new one would split the cluster."
            )
        # An existing cluster's SQS keys derive from its cluster secret, so only a new one gets a secret for them.
        missing += [name for name in ["falconq-sqs-secret"] if name not in existing]
    return missing


def create_secret(kubectl: Kubectl, name: str) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
    data = {"stringData": {SECRET_KEYS[name]: secrets.token_urlsafe(32)}}
    print(kubectl("create", "-f", "-", stdin=json.dumps(secret | data)), end="")


def check_members(installed: dict[str, Resource], wanted: dict[str, Resource], directory: Path) -> None:
    for name in installed.keys() & wanted.keys():
        if installed[name]["spec"]["selector"] != wanted[name]["spec"]["selector"]:
            raise DeployError(f"The overlay changes the members of {name}. Run: k8s/scripts/scale.sh {directory}")


def confirm() -> None:
    if sys.stdin.isatty() and input("Install there? [y/N] ").strip().lower() not in ("y", "yes"):
        raise DeployError("Nothing was changed.")


def join_shards(kubectl: Kubectl, rollout: Rollout, names: list[str], *, adds: bool) -> list[str]:
    """Returns the StatefulSets of active shards. Any other shard is added only if asked."""
    falconq = ("exec", f"{FIRST}-0", "--", "falconq", "shard")
    known = {each["name"]: each["state"] for each in json.loads(kubectl(*falconq, "list", "--json"))["shards"]}
    active = []
    for name in names:
        shard = name.removeprefix(f"{FIRST}-")
        if adds and shard not in known:
            while (result := kubectl.attempt(*falconq, "add", shard)).returncode:
                try:
                    rollout.pause(read_shards(kubectl, [name]))
                except DeployError as error:
                    raise DeployError(f"{shard} could not be added: {result.stderr.strip()}\n{error}") from error
            print(result.stdout, end="")
        elif known.get(shard) != "active":
            print(f"{shard} does not serve yet. Add it as docs/operate/shards.md describes.")
            continue
        active.append(name)
    return active


def explain_use(namespace: str, first: Resource) -> None:
    variables = {each["name"] for each in first["spec"]["template"]["spec"]["containers"][0]["env"]}
    scheme = "https" if "FALCONQ_HTTP_CERT_FILE" in variables else "http"
    steps = {
        "Run commands": f"kubectl -n {namespace} exec {FIRST}-0 -- falconq cluster status",
        "Admit a namespace": "kubectl label namespace YOURS falconq.io/clients=true",
    }
    if "FALCONQ_ADMIN_TOKEN_FILE" in variables:
        steps["Create a token"] = (
            f"kubectl -n {namespace} exec {FIRST}-0 -- falconq token create app --role 'publish:*'"
        )
    print(f"\nFalconQ Cluster serves at {scheme}://{FIRST}.{namespace}:8080.")
    for title, command in steps.items():
        print(f"  {title + ':':<19}{command}")


def explain_needs(kubectl: Kubectl, first: Resource) -> None:
    """Says what else would keep the pods of an overlay from starting, or leave them open."""
    pod = first["spec"]["template"]["spec"]
    container = pod["containers"][0]
    print(f"The machines must have the image {container['image']}, or be able to pull it.")
    if first["spec"]["replicas"] > 1 and "podAntiAffinity" in pod.get("affinity", {}) and has_one_machine(kubectl):
        print("Each member needs its own machine, but the cluster has only one, so this overlay can't start there.")
    if all(each["name"] != "FALCONQ_ADMIN_TOKEN_FILE" for each in container["env"]):
        print("Without the component access, anybody who reaches a port can read and delete every topic.")
    print("'make deploy IMAGE=...' instead installs a pushed image, with tokens, also on one machine.")


def prepare(options: argparse.Namespace) -> None:
    """Creates the namespace and the secrets that an overlay needs. What exists already stays as it is."""
    resources = render(options.prepare)
    wanted = statefulsets(resources)
    if FIRST not in wanted:
        raise DeployError(f"{options.prepare} has no StatefulSet {FIRST}. Name an overlay, such as k8s/.")
    kubectl = connect(options, options.prepare / "kustomization.yaml")
    is_serving = any(is_ready(pod) for each in read_shards(kubectl, list(wanted)) for pod in each.pods)
    create_namespace(kubectl)
    for name in missing_secrets(kubectl, resources, is_serving=is_serving):
        create_secret(kubectl, name)
    print(f"The namespace and the secrets exist. Now run: kubectl apply -k {options.prepare}")
    explain_needs(kubectl, wanted[FIRST])


def deploy(options: argparse.Namespace) -> None:
    file = options.overlay / "kustomization.yaml"
    kubectl = connect(options, file)
    text = file.read_text(encoding="utf-8").rstrip("\n") + "\n" if file.exists() else first_overlay(kubectl, options)
    if options.image:
        text = overlay.with_image(text, options.image)
    if options.pull_secret:
        text = overlay.with_pull_secret(text, options.pull_secret)

    with written(file, text):
        resources = render(options.overlay)
        wanted = statefulsets(resources)
        check_options_hold(options, text, resources)
        installed = read_shards(kubectl, list(wanted))
        check_members({each.name: each.statefulset for each in installed}, wanted, options.overlay)
        pruning = Pruning(kubectl, resources)
        pruning.check()
        if not installed:
            confirm()
    print(f"The overlay is {file}.")
    create_namespace(kubectl)
    missing = missing_secrets(kubectl, resources, is_serving=any(is_ready(p) for each in installed for p in each.pods))
    kubectl("apply", "-k", str(options.overlay), "--dry-run=server")
    for name in missing:
        create_secret(kubectl, name)
    try:
        print(kubectl("apply", "-k", str(options.overlay)), end="")
    finally:
        pruning.record()

    print("Waiting for the pods.")
    rollout = Rollout(kubectl, seconds_of(options.timeout))
    rollout.replace_stuck_pods(list(wanted))
    rollout.wait([FIRST])
    if others := sorted(wanted.keys() - {FIRST}):
        rollout.wait(join_shards(kubectl, rollout, others, adds=options.base == "shards"))
    pruning.prune()
    # The last pod has the new image even if the user holds the first ones back.
    last = f"{FIRST}-{wanted[FIRST]['spec']['replicas'] - 1}"
    print(kubectl("exec", last, "--", "sh", "-c", TEST_SCRIPT.read_text(encoding="utf-8")), end="")
    explain_use(kubectl.namespace, wanted[FIRST])


if __name__ == "__main__":
    try:
        given = parse_options()
        (prepare if given.prepare else deploy)(given)
    except DeployError as error:
        sys.exit(str(error))
    except (KeyboardInterrupt, EOFError):
        sys.exit("\nInterrupted. It is safe to run this again.")
