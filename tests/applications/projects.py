"""Whole applications, with the settings that docs/clients/applications.md gives them."""

import asyncio
import json
import re

import psycopg
import pytest

from falconq_cluster.client import Client
from falconq_cluster.testing.node import running_node
from tests.applications.environments import CLIENT, broker_of, installed, kill, newer_python
from tests.cluster.support.pages import DOCS
from tests.cluster.support.postgres import postgres
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

PAGE = (DOCS / "clients/applications.md").read_text()
ADDRESS = re.compile(r"falconq://\S+//")
PATIENCE_SECONDS = 4 * DEADLINE_SECONDS
DAG = """
import os, pathlib, time
from airflow.sdk import dag, task

@dag(schedule="@once", start_date=__import__("datetime").datetime(2020, 1, 1), is_paused_upon_creation=False)
def shop():
    @task(retries=3, retry_delay=1)
    def step(number):
        folder = pathlib.Path(os.environ["HOME"])
        (folder / f"started{number}").touch()
        while not (folder / "gate").exists():
            time.sleep(0.1)

    for number in range(3):
        step(number)

shop()
"""
EDITS = """
import os, time
from django.contrib.auth import get_user_model
from django.test import Client
from wagtail.models import Page
from wagtail.signals import page_published

word, browser = os.environ["WORD"], Client()
browser.force_login(get_user_model().objects.create_superuser(word))
page_published.connect(lambda **_: time.sleep(0.2), weak=False)  # A task that does not wait overtakes the commit.

def publish(path, title, slug):
    response = browser.post(f"/admin/pages/{path}/", {"title": title, "slug": slug, "action-publish": "yes"})
    assert response.status_code == 302, response

parent = Page.objects.get(depth=2)
kind = parent.content_type
for number in range(10):
    slug = f"{word}-{number}"
    publish(f"add/{kind.app_label}/{kind.model}/{parent.pk}", "first draft", slug)
    publish(f"{Page.objects.get(slug=slug).pk}/edit", f"edited {word}", slug)
"""


def block_of(title):
    """Returns the first fenced block of the page's section."""
    return re.search(rf"## {title}\n.*?```\w+\n(.*?)```", PAGE, re.DOTALL)[1]


@pytest.fixture
def database():
    with postgres() as port:
        yield port


async def test_airflow_runs_a_dag_through_a_killed_worker_and_leader(cluster, tmp_path, database):
    pins = ("apache-airflow-core==3.3.2", "apache-airflow-providers-celery==3.26.0", "celery<5.7")
    [port] = free_ports(1)
    with installed(
        tmp_path, *pins, f"{CLIENT}[celery]", "psycopg[binary]", "psycopg2-binary", "asyncpg", python=newer_python()
    ) as place:
        settings = ADDRESS.sub(broker_of(*(node.url for node in cluster.running)), block_of("Airflow"))
        place.variables |= dict(line.split("=", 1) for line in settings.splitlines())
        place.variables |= {
            "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN": f"postgresql+psycopg2://postgres@127.0.0.1:{database}/postgres",
            "AIRFLOW__CORE__DAGS_FOLDER": str(tmp_path / "dags"),
            "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
            "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{port}/execution/",
            "AIRFLOW__SCHEDULER__TASK_INSTANCE_HEARTBEAT_TIMEOUT": "45",
            "AIRFLOW__CELERY_BROKER_TRANSPORT_OPTIONS__VISIBILITY_TIMEOUT": "10",
        }
        (tmp_path / "dags").mkdir()
        (tmp_path / "dags/shop.py").write_text(DAG)
        await asyncio.to_thread(place.shell, "airflow db migrate && airflow dags reserialize")
        place.start(f"airflow api-server --host 127.0.0.1 --port {port} --apps execution")
        place.start("airflow scheduler --skip-serve-logs")
        command = "airflow celery worker --skip-serve-logs --concurrency 2 --celery-hostname {0} --pid {0}.pid"
        worker = place.start(command.format("first"))

        async def has_started():
            return any(tmp_path.glob("started*"))

        async def state_at_end():
            with psycopg.connect(host="127.0.0.1", port=database, user="postgres") as connection:
                return connection.execute("select state from dag_run where end_date is not null").fetchone()

        await until("a task has started", has_started, timeout=PATIENCE_SECONDS)
        (await cluster.leader()).kill()
        kill(worker)
        (tmp_path / "gate").touch()
        place.start(command.format("second"))
        assert await until("the DAG has ended", state_at_end, timeout=PATIENCE_SECONDS) == ("success",)
        with Client([node.url for node in cluster.running]) as client:
            assert client.topic("celery.results").stored_count >= 3


def test_pretalx_sends_a_mail_with_its_own_task(tmp_path):
    settings = f"""
from pretalx.settings import *
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "{tmp_path}/mails"
"""
    call = """
import celery, django
django.setup()
from pretalx.common.mail import mail_send_task
mail_send_task.delay(["speaker@shop.test"], "Your talk", "It was accepted.", None).get(timeout=120)
print(celery.__version__)
"""
    with (
        running_node() as node,
        installed(tmp_path, "pretalx==2026.1.2", f"{CLIENT}[celery]") as place,
    ):
        (tmp_path / "site_settings.py").write_text(settings)
        (tmp_path / "call.py").write_text(call)
        place.variables |= dict.fromkeys(("PRETALX_CELERY_BROKER", "PRETALX_CELERY_BACKEND"), broker_of(node.url))
        place.variables |= {"CELERY_SKIP_CHECKS": "1"}
        place.variables |= {"DJANGO_SETTINGS_MODULE": "site_settings", "PRETALX_DATA_DIR": str(tmp_path / "data")}
        place.shell("python -c 'import site_settings'")  # It creates its secret key, which both processes need.
        place.start("celery -A pretalx.celery_app worker -c 1 --without-mingle")
        assert place.shell("python call.py").splitlines()[-1].startswith("5.6.")
        [mail] = (tmp_path / "mails").iterdir()
        assert "Subject: Your talk" in mail.read_text()


def test_wagtail_finds_all_edits_with_and_without_atomic_requests(tmp_path, database):
    settings = f"""
import os
WAGTAIL_ENABLE_UPDATE_CHECK = False
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={database}, NAME="postgres", USER="postgres",
    ATOMIC_REQUESTS=os.environ.get("WORD") == "atomic",
)
INSTALLED_APPS += ["django.contrib.postgres"]
{block_of("Wagtail")}
"""
    with (
        running_node() as node,
        installed(tmp_path, "wagtail==8.1.1", "psycopg[binary]", CLIENT, python=newer_python()) as place,
    ):
        place.variables["FALCONQ_URL"] = node.url
        place.shell("wagtail start mysite .")
        with (tmp_path / "mysite/settings/base.py").open("a") as file:
            file.write(settings)
        (tmp_path / "edits.py").write_text(EDITS)
        place.shell("python manage.py migrate")
        place.start("python manage.py falconq_worker")
        with Client(node.url) as client:

            def is_done():
                seen = client.consumer("django.default", "django")
                return not seen.lag_count + seen.in_flight + seen.returned

            for word in ("plain", "atomic"):
                place.shell(f'WORD={word} python manage.py shell -v 0 -c "import edits"')
                wait_for("all tasks have run", is_done)
                search = (
                    f"from wagtail.models import Page; print(len(Page.objects.search('edited {word}', operator='and')))"
                )
                assert json.loads(place.shell(f'python manage.py shell -v 0 -c "{search}"')) == 10
            assert client.topic("django.default").dead_letter_count == 0
