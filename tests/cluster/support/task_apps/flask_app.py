"""Adds to room_app.py each kind of code that Celery runs in a main process, under a context that is pushed once."""

import json
import threading

from celery import Task, signals
from flask import Flask, current_app
from kombu import serialization

from tests.cluster.support.task_apps.room_app import app, sleeps
from tests.cluster.support.task_apps.work import record

Flask("shop").app_context().push()


def note(kind):
    """Notes a call, with what it finds of the application."""
    record(f"called {kind}/{threading.current_thread().name}/{current_app.name if current_app else 'no-context'}")


def noting(kind, function):
    return lambda value: [note(kind), function(value)][1]


serialization.register("noting", noting("encode", json.dumps), noting("decode", json.loads), "application/json")
app.conf.update(result_serializer="noting")
for name in ("task_revoked", "task_failure", "task_unknown", "before_task_publish"):
    getattr(signals, name).connect(lambda kind=name, **_: note(kind), weak=False)


class WithHook(Task):
    def on_failure(self, *_):
        note("on_failure")


@app.task(name="hooked", base=WithHook)
def hooked():
    sleeps()


@app.task(name="inline")
def inline(request, error, traceback):
    """Celery calls an errback with these arguments in place, instead of sending it."""
    app.AsyncResult(request.id).ready()  # An outage must not end an errback that reads a state.
    note(f"errback-of-{request.id}")
