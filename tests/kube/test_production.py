"""A release of the last version moves to the production files, and the judge runs on the result."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from falconq_cluster import outbox
from tests.deploy.crds import DEFINITIONS, documents
from tests.history import LAST_RELEASE, ROOT, export
from tests.kube.chaos_mesh import chaos_mesh
from tests.kube.guides import block
from tests.kube.kubectl import image, items, kubectl, start_idle_pod, until

pytestmark = pytest.mark.xdist_group("production")

PAGE = "operate/production.md"
IN_COPY = "CHECKOUT=$PWD; cd falconq-production\n"
POSTGRES = """cd /usr/lib/postgresql/*/bin; ./initdb -A trust -U shop --no-sync /tmp/data
echo 'host all all all trust' >> /tmp/data/pg_hba.conf; exec ./postgres -D /tmp/data -h '*' -k /tmp"""


def install_last_release(reader, **values):
    old = export(LAST_RELEASE, reader.directory / "old", "k8s/chart")
    repository, _, tag = image("OLD_IMAGE").rpartition(":")
    values |= {"image": {"repository": repository, "tag": tag}, "placement": {"oneMachine": True}}
    (reader.directory / "old.yaml").write_text(yaml.safe_dump(values))
    reader.run(f"helm install falconq {old}/k8s/chart -n falconq --create-namespace -f old.yaml --wait")


def move_to_production(reader, **values):
    """Copies the files, fills in this cluster's names, and runs the page's Helm command."""
    shutil.copytree(ROOT / "deploy/production", reader.directory / "deploy/production")
    reader.run(block(PAGE, "cp -R"))
    files = reader.directory / "falconq-production"
    for file in (files / name for name in ("connect.sh", "workers.yaml", "first-job.yaml", "relay.yaml")):
        text = reader.adapted(file.read_text()).replace("falconq.falconq:", f"falconq.{reader.namespace}:")
        file.write_text(text.replace("registry.example/team/builder:1", image("APP_IMAGE")))
    reader.write_values(
        "falconq-production/values.yaml", **yaml.safe_load((files / "values.yaml").read_text()), **values
    )
    definitions = "\n---\n".join(documents(DEFINITIONS))
    kubectl("apply", "--server-side", "-f", "-", stdin=definitions)
    kubectl("wait", "--for=condition=Established", "-f", "-", stdin=definitions)
    reader.run(f"{IN_COPY}{block(PAGE, 'helm upgrade --install').strip()} --wait --timeout=10m")
    settings = json.loads(reader.falconq("topic", "show", "apps", "--json"))
    settings = settings.get("settings", settings)
    assert (settings["workQueue"], settings["retention"]["bytes"]) == (True, 256 * 2**20)
    assert (settings["levels"], settings["defaultPriority"]) == (["low", "normal", "high"], "normal")


def run_in_copy(reader, commands, **options):
    return reader.run(IN_COPY + commands.replace("connect.sh shop", f"connect.sh {reader.clients}"), **options)


def await_results(reader, *expected):
    def finished():
        lines = reader.falconq("job", "list", "apps", "--status", "acked", "--json").splitlines()
        return len(lines) >= len(expected) and lines

    jobs = map(json.loads, until("the worker has finished the jobs", finished))
    results = "".join(reader.falconq("wait", "apps", job["id"]) for job in jobs)
    assert sorted(re.findall(r"app-\d+\.tar\.gz", results)) == [*expected]


def start_database(reader):
    """Returns its URL, and a function that runs SQL there."""
    container = {"name": "database", "image": image("APP_IMAGE"), "command": ["sh", "-ec", POSTGRES]}
    container["resources"] = {"requests": {"cpu": "50m"}}
    spec = {"containers": [container], "securityContext": {"runAsUser": 10001}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "database"}, "spec": spec}
    reader.k("create", "-f", "-", stdin=json.dumps(pod))

    def sql(statement, *, check=True):
        command = ("psql", "-h", "127.0.0.1", "-U", "shop", "-Atc", statement, "postgres")
        return reader.k("exec", "database", "--", *command, check=check).strip()

    until("the database runs", lambda: sql("SELECT 1", check=False))
    address = reader.k("get", "pod/database", "-o", "jsonpath={.status.podIP}")
    return f"postgresql://shop@{address}/postgres", sql


def run_the_application(reader):
    """A row of the outbox becomes a job that a worker finishes, in a namespace with the level `restricted`."""
    url, sql = start_database(reader)
    sql(outbox.CREATE_TABLE)
    kubectl("create", "namespace", shop := reader.clients)
    kubectl("label", "namespace", shop, "pod-security.kubernetes.io/enforce=restricted")
    assert "app-18.tar.gz" in run_in_copy(reader, block(PAGE, "workers.yaml"))
    kubectl("-n", shop, "delete", "job/first-job", "--cascade=foreground")
    run_in_copy(reader, block(PAGE, "relay.yaml"), DATABASE_URL=url)
    for name in ("builder", "relay"):
        kubectl("-n", shop, "rollout", "status", f"deployment/{name}", "--timeout=10m")
    sql("""INSERT INTO falconq_outbox (topic, body) VALUES ('apps', '{"message": {"build": 19}}')""")
    await_results(reader, "app-18.tar.gz", "app-19.tar.gz")
    assert {key for secret in items(shop, "secrets") for key in secret["data"]} == {"token", "url"}


def test_a_default_release_moves_to_the_production_files_and_the_judge_finds_only_a_planted_loss(reader):
    install_last_release(reader)
    reader.run(re.search(r"Stop all pods with `(.*?)`", (ROOT / "docs/operate/helm.md").read_text())[1])
    move_to_production(reader)
    run_the_application(reader)
    application = items(reader.clients, "pods")
    assert len(application) == 3

    kubectl("label", "namespace", reader.clients, "pod-security.kubernetes.io/enforce-")
    start_idle_pod(reader.clients, "client")
    command = "make kube-chaos ARGS=chaos/mesh/pod-kill-leader.yaml"
    with chaos_mesh(reader) as controller, ThreadPoolExecutor() as threads:
        assert re.search(r"(?m)^valid: ", reader.run(command, HOLD="1"))
        assert controller.injected == ["pod-kill-leader"]
        assert "judged" not in reader.falconq("topic", "list")

        def plant_loss():
            log = ("logs", "falconq-chaos-judge")
            until("the load runs", lambda: "Inject faults now" in reader.k(*log, check=False))

            def purge():
                script = (
                    "falconq topic purge --yes $(falconq topic list | grep -o 'judged-[0-9a-f]*-orders') && echo done"
                )
                return "done" in reader.k("exec", "service/falconq", "--", "sh", "-c", script, check=False)

            until("the judge's topic is purged", purge)

        planted = threads.submit(plant_loss)
        output = reader.run(command, HOLD="10", fails=True)
        planted.result()
    assert re.search(r"(?ms)^invalid: .*lost", output)
    statuses = [pod["status"]["containerStatuses"][0] for pod in items(reader.clients, "pods")]
    assert {status["restartCount"] for status in statuses} == {0}


def test_running_workers_go_on_after_a_restore_into_a_new_installation(reader):
    move_to_production(reader, members=1)
    assert "app-18.tar.gz" in run_in_copy(reader, block(PAGE, "workers.yaml"))
    reader.falconq("consumer", "pause", "apps")
    reader.falconq("publish", "apps", '{"build": 19}')
    run_in_copy(reader, block(PAGE, "backups.sh"))

    kubectl("delete", "namespace", reader.namespace)
    run_in_copy(reader, block(PAGE, "helm upgrade --install"))
    run_in_copy(reader, block(PAGE, "restore.sh"), typed="restore\n")
    reader.falconq("consumer", "resume", "apps")
    await_results(reader, "app-18.tar.gz", "app-19.tar.gz")
    (worker,) = items(reader.clients, "pods", "-l", "app.kubernetes.io/name=builder")
    assert worker["status"]["containerStatuses"][0]["restartCount"] == 0


def test_an_upgrade_gives_its_topics_its_own_defaults_while_the_old_pods_still_serve(reader):
    reader.write_values("plain.yaml", tls={"enabled": True})
    reader.run("helm install falconq k8s/chart -n falconq --create-namespace -f plain.yaml --wait")
    move_to_production(reader, heldPods=2)
    assert "topicDefaults" not in reader.status()
