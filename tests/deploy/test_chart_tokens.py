"""The chart's jobs declare and end tokens and schedules at real nodes."""

import shutil
import subprocess

import pytest

from falconq_cluster.client import Client, ProblemError
from falconq_cluster.client.errors import Unauthenticated
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.deploy.chart import write_job
from tests.history import LAST_RELEASE, ROOT

ADMIN = "the-admin-token-of-these-tests"
SECRETS = {"billing": "the-secret-of-billing", "mail": "the-secret-of-the-mail"}
HOURLY = {"everyMs": "1h", "message": "report"}


def declaring(*tokens, roles=("consume",), schedules=()):
    values = {"tokens": {"declared": {name: {"roles": list(roles)} for name in tokens}}}
    return values | ({"topics": {"apps": {"schedules": dict.fromkeys(schedules, HOURLY)}}} if schedules else {})


class Release:
    """A node with tokens, and the jobs of a release of the chart."""

    def __init__(self, directory, **environment):
        self.directory = directory
        self.node = Node("n1", directory, *free_ports(1), 0, settings={"admin_token": ADMIN})
        self.node.start(**environment)
        self.admin = Client(self.node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS)
        self.admin.tokens()
        for name, secret in {**SECRETS, "admin": ADMIN}.items():
            (directory / name).write_text(secret)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.admin.close()
        self.node.kill()

    def start_job(self, values, step="apply"):
        command, script = write_job(values, self.directory), self.directory / "prepare.py"
        script.write_text(script.read_text().replace("/run/secrets/falconq-tokens", str(self.directory)))
        environment = {"FALCONQ_URL": self.node.url, "FALCONQ_TOKEN_FILE": str(self.directory / "admin")}
        environment |= {"127.0.0.1_SERVICE_HOST": "127.0.0.1", "PYTHONPATH": ROOT}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen([*command, step, "--seconds=120"], env=environment, **output)

    def run_job(self, values, step="apply", *, code=0):
        """Returns the job's log."""
        with self.start_job(values, step) as job:
            try:
                output, _ = job.communicate(timeout=300)
            finally:
                job.kill()
        assert job.returncode == code, output
        return output

    def roles(self):
        return {token.name: token.roles for token in self.admin.tokens()}

    def schedules(self):
        return {each.schedule for each in self.admin.schedules("apps")}

    def accepts(self, secret):
        with Client(self.node.url, token=secret) as client:
            try:
                client.topics()
            except Unauthenticated:
                return False
        return True


@pytest.mark.parametrize("roles", [["consume"], ["consume", "publish"]], ids=["the same roles", "other roles"])
def test_a_revoked_token_stays_revoked_until_it_has_a_new_secret(tmp_path, roles):
    with Release(tmp_path) as release, Client(release.node.url, token=SECRETS["billing"]) as thief:
        release.run_job(declaring(*SECRETS))
        release.admin.revoke_token("billing")
        assert "falconq-billing-token" in release.run_job(declaring(*SECRETS, roles=roles), code=1)
        assert release.roles() == {"mail": roles}
        (tmp_path / "billing").write_text("a-new-secret-of-billing")
        release.run_job(declaring(*SECRETS, roles=roles))
        assert release.roles() == {"billing": roles, "mail": roles}
        with pytest.raises(ProblemError, match="revoked"):
            thief.topics()


def test_what_is_no_longer_declared_ends_and_a_rollback_brings_it_back_unless_it_was_revoked(tmp_path):
    first = declaring(*SECRETS, schedules=["report"])
    with Release(tmp_path) as release:
        release.run_job(first)
        release.admin.create_token("own", ["publish"])
        release.admin.create_token("of-a-script", ["publish"], token_set="script")
        release.admin.put_schedule("apps", "own", "report", every_ms="1h")
        release.admin.revoke_token("mail")

        release.run_job({})
        assert (release.roles().keys(), release.schedules()) == ({"own", "of-a-script"}, {"own"})
        assert not release.accepts(SECRETS["billing"])

        assert "falconq-mail-token" in release.run_job(first, code=1)
        assert (release.accepts(SECRETS["billing"]), release.accepts(SECRETS["mail"])) == (True, False)
        assert release.schedules() == {"own", "report"}


def test_a_renamed_token_keeps_its_secret(tmp_path):
    with Release(tmp_path) as release:
        release.run_job(declaring("billing"))
        shutil.copy(tmp_path / "billing", tmp_path / "invoices")
        release.run_job(declaring("invoices"))
        assert (release.roles(), release.accepts(SECRETS["billing"])) == ({"invoices": ["consume"]}, True)


def test_the_hooks_print_the_changes_that_the_job_beside_the_rollout_makes(tmp_path):
    def changes(log):
        return {line for line in log.splitlines() if line.startswith(("+", "-", "~", " "))}

    second = declaring("billing", roles=["publish"], schedules=["kept"])
    with Release(tmp_path) as release:
        release.run_job(declaring(*SECRETS, schedules=["kept", "report"]))
        (tmp_path / "billing").write_text("a-new-secret-of-billing")
        announced = changes(release.run_job(second, "check"))
        assert release.roles().keys() == SECRETS.keys()
        assert announced == changes(release.run_job(second))
        assert announced == {
            "- token mail",
            "~ token billing",
            '    roles: ["consume"] -> ["publish"]',
            "    secret: replaced",
            "- schedule apps/report",
        }
        assert "no changes" not in release.run_job(second)
        assert "change no topic" in release.run_job(second, "check")


def test_an_upgrade_waits_for_the_rollout_and_adopts_what_is_still_declared(tmp_path, client_for_any_release):
    values = declaring(*SECRETS, schedules=["report"])
    with Release(tmp_path, **earlier_release(LAST_RELEASE, tmp_path).environment) as release:
        release.admin.put_topic("apps")
        release.admin.put_schedule("apps", "report", "report", every_ms="1h")
        release.admin.create_token("billing", ["consume"], secret=SECRETS["billing"])
        release.admin.create_token("own", ["publish"])
        assert "+ token mail" in release.run_job(values, "check")
        assert "heldPods" in release.run_job(values | {"heldPods": 1})

        with release.start_job(values) as job:
            try:
                assert "has not reached n1" in job.stdout.readline()
                release.node.kill()
                release.node.start()
                output, _ = job.communicate(timeout=300)
            finally:
                job.kill()
        assert (job.returncode, release.accepts(SECRETS["mail"])) == (0, True), output

        release.run_job({})
        assert (release.roles().keys(), release.schedules()) == ({"own"}, set())
