"""The operators' procedures work one after the other on the production installation, with one node and with three."""

import json
import re
import shutil
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime
from threading import Event

import pytest

from falconq_cluster import __version__
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.server.machine.versions import LATEST_VERSION
from tests.cluster.support.waiting import wait_for
from tests.cluster.walk.installation import ROOT, block, blocks, page
from tests.history import LAST_RELEASE, export

pytestmark = pytest.mark.needs("curl", "setpriv", "tar")


def stored(installation):
    with installation.client("builder.token") as client:
        client.topics(fresh=True)
        return sorted(each.message for each in client.replay("apps", count=1000).messages)


@contextmanager
def under_load(installation):
    """The application publishes before, during and after the block. Each of its jobs must be stored once."""
    expected, is_over = stored(installation), Event()
    with installation.client("web.token") as web, ThreadPoolExecutor() as threads:

        def publish():
            web.publish("apps", len(expected))
            expected.append(len(expected))

        def keep_publishing():
            while not is_over.wait(1):
                publish()

        publish()
        publishing = threads.submit(keep_publishing)
        try:
            yield
        finally:
            is_over.set()
        publishing.result()
        publish()
    assert stored(installation) == expected


def on_each_machine(installation, commands):
    """Runs a procedure that must replace each node's process."""
    for machine in installation.machines:
        before = machine.process
        machine.run(commands)
        assert machine.process not in (None, before)


def restart(installation):
    on_each_machine(installation, block(page("cluster.md"), "systemctl restart"))


def upgrade(installation):
    def releases():
        return {json.loads(installation.get(each, "/v1/cluster"))["version"] for each in installation.machines}

    assert __version__ not in releases()
    on_each_machine(installation, block(page("upgrade.md"), "-m venv"))
    assert releases() == {__version__}
    with installation.client("admin-token") as admin:
        wait_for("the cluster version has risen", lambda: admin.cluster().cluster_version == LATEST_VERSION)


def renew_certificates(installation):
    def served(machine):
        return ssl.get_server_certificate((f"127.0.0.{machine.number}", installation.http_port))

    before = {machine: served(machine) for machine in installation.machines}
    installation.run(blocks(page("security.md", "### Renew"), "./configure.sh")[0])
    wait_for("each node has its new certificate", lambda: all(served(each) != old for each, old in before.items()))
    installation.wait_until_ready()

    first = installation.machines[0]
    on_its_machine = "set -a; . /etc/falconq/falconq.env; /opt/falconq/bin/falconq cluster status"
    assert "leader" in first.run(on_its_machine)
    metrics = installation.get(first, "/metrics")
    shown = json.loads(installation.run("falconq certs show certs/n1.crt --json"))["expiresAt"]
    reported = re.findall(r"(?m)^falconq_certificate_expiry_timestamp_seconds\S+ (\S+)", metrics)
    assert set(map(float, reported)) == {datetime.fromisoformat(shown).timestamp()}


def rotate_admin_token(installation):
    add, remove = blocks(page("security.md"), "admin-token.new")
    shutil.copy(installation.files / "admin-token", installation.files / "old.token")
    installation.run(add)
    restart(installation)
    for token in ("old.token", "admin-token.new"):
        with installation.client(token) as client:
            assert client.tokens()
    installation.run(remove)
    restart(installation)
    with installation.client("old.token") as client, pytest.raises(ProblemError, match="token"):
        client.tokens()


def back_up_and_restore(installation):
    text, expected = page("backup.md"), stored(installation)
    installation.run("export FALCONQ_TOKEN_FILE=backup.token\n" + block(text, "backup falconq.backup"))
    with installation.client("web.token") as web:
        web.publish("apps", -1)
    first = installation.machines[0]
    first.kill()
    shutil.rmtree(first.data)
    for machine in installation.machines:
        machine.run(block(text, "systemctl stop"))
    shutil.copy(installation.files / "falconq.backup", first.root)
    first.run(block(text, "bin/falconq node restore"))
    for machine in installation.machines:
        machine.run("systemctl start falconq")
    installation.wait_until_ready()
    assert stored(installation) == expected


def judge(installation):
    before = stored(installation)
    output = installation.run(f"""mkdir credentials; cp admin-token credentials/token; cp certs/ca.crt credentials
        python -m chaos watch --service {installation.machines[0].url} --credentials credentials --seconds 1""")
    assert re.search(r"(?m)^valid: ", output), output
    with installation.client("admin-token") as admin:
        assert [topic.name for topic in admin.topics(fresh=True)] == ["apps"]
    assert stored(installation) == before


def grow_to_three(installation):
    text = page("one-node.md", "## Grow")
    installation.set_peers(block(text, "peers"))
    with under_load(installation):
        installation.run(block(text, "cluster add"))
        for machine in installation.all_machines[1:]:
            machine.run("systemctl enable --now falconq")
        status = "falconq cluster status || true"  # It may fail while a member is missing.
        wait_for("both new nodes are followers", lambda: installation.run(status).count("follower") == 2)
    expected, first = stored(installation), installation.machines[0]
    first.kill()
    shutil.rmtree(first.data)
    installation.machines = installation.all_machines
    assert stored(installation) == expected
    first.run("systemctl start falconq")
    installation.wait_until_ready()
    installation.machines = [first]
    assert stored(installation) == expected


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.usefixtures("client_for_any_release")
def test_every_procedure_works_on_the_production_installation(installation, tmp_path, count):
    installation.install(count, export(LAST_RELEASE, tmp_path / "last", "falconq_cluster", "deploy/production"))
    assert installation.files.stat().st_mode & 0o077 == 0
    for machine in installation.machines:  # A node that listens on 0.0.0.0 must tell the judge its address.
        assert f"ADVERTISE={machine.url.removeprefix('https://')}" in machine.run("cat /etc/falconq/falconq.env")
    with under_load(installation):
        upgrade(installation)
        installation.declare_tokens()
        with installation.client("admin-token") as admin:
            assert {token.name: token.token_set for token in admin.tokens()}["web"] == "tokens.sh"
        renew_certificates(installation)
        rotate_admin_token(installation)
    back_up_and_restore(installation)
    judge(installation)
    if count == 1:
        grow_to_three(installation)


def test_the_private_copy_leaves_later_files_readable_for_the_users_of_the_services(installation):
    """With one node, the same shell goes on to install /opt/falconq, which the user falconq must be able to run."""
    installation.shell(f"umask 022\n{block(page('production.md'), 'cp -R')}mkdir ~/later", ROOT)
    assert (installation.folder / "later").stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("folder", [".", "deploy/production"])
def test_git_ignores_the_secrets_if_they_are_created_in_the_checkout(installation, tmp_path, folder):
    secrets = ["admin-token", "cluster-secret", "certs/ca.key", "backup.token"]
    (tmp_path / "checkout").mkdir()
    shutil.copy(ROOT / folder / ".gitignore", tmp_path / "checkout")
    ignored = installation.shell(f"git init -q; git check-ignore {' '.join(secrets)}", tmp_path / "checkout")
    assert ignored.split() == secrets
