"""Tasks are acknowledged late, unless the application or the task says otherwise."""

from types import SimpleNamespace

import pytest
from celery import Celery, Task

from falconq_cluster.celery.acknowledgement import acknowledge_late


class Early(Task):
    acks_late = False


def work():
    pass


def attributes(settings, namespace=None, **options):
    with Celery(set_as_current=False) as app:
        app.config_from_object(SimpleNamespace(**settings), namespace=namespace)
        task = app.task(name="t", shared=False, **options)(work)
        app.finalize()
        acknowledge_late(app)
        return task.acks_late, task.reject_on_worker_lost


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, (True, True)),
        ({"CELERY_TASK_SERIALIZER": "json"}, (True, True)),
        ({"task_acks_late": False}, (False, True)),
        ({"CELERY_ACKS_LATE": False}, (False, True)),
        ({"task_reject_on_worker_lost": False}, (True, False)),
        ({"task_annotations": {"t": {"acks_late": False}}}, (False, True)),
    ],
)
def test_the_settings_of_an_application_are_kept(settings, expected):
    assert attributes(settings) == expected


def test_the_settings_of_a_django_project_are_kept():
    assert attributes({"CELERY_TASK_SERIALIZER": "json"}, "CELERY") == (True, True)
    assert attributes({"CELERY_TASK_ACKS_LATE": False}, "CELERY") == (False, True)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"acks_late": False}, (False, True)),
        ({"base": Early}, (False, True)),
        ({"reject_on_worker_lost": False}, (True, False)),
    ],
)
def test_the_options_of_a_task_are_kept(options, expected):
    assert attributes({}, **options) == expected


def test_another_application_keeps_the_defaults_of_celery():
    attributes({})
    with Celery(set_as_current=False) as other:
        assert other.task(name="t", shared=False)(work).acks_late is False
