"""`manage.py falconq_worker`, which is `falconq worker` for the queues of a backend.

Each child starts the command again, as the child of `runserver` does, and runs its workers inside it. So whatever
`manage.py`, the command line and the system checks set up applies to tasks.
"""

import json
import os
import sys
from argparse import ArgumentParser
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from falconq_cluster.client import ProblemError
from falconq_cluster.client.workers.leasing.leases import is_transient
from falconq_cluster.client.workers.options import CONCURRENCY, STOP_S
from falconq_cluster.common.single_options import Once
from falconq_cluster.supervisor import command, startup
from falconq_cluster.supervisor.program import Script
from falconq_cluster.tasks.django import worker
from falconq_cluster.tasks.django.api import task_backends
from falconq_cluster.tasks.django.backend import Backend

CHECK_S = 3.0
"""The timeout for checking the topics at startup.

Health probes are served only after that check, so it must not wait for the end of an outage.
"""
WORKER_OPTIONS = (
    ("concurrency", int, f"Run so many tasks of each queue at a time in each process. Defaults to {CONCURRENCY}."),
    ("time_limit_s", float, "End a task that runs for so many seconds."),
    ("stop_s", float, f"After a signal, let tasks run for so many seconds. Defaults to {STOP_S:g}."),
)


class Command(BaseCommand):
    help = "Run the tasks of a FalconQ backend."
    _script: Script | None = None
    """How this process was started, so that children can start the same way.

    It is None with `call_command`, whose caller may be any program, which the children must not run again.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", metavar="QUEUE", help="Defaults to all QUEUES of the backend.")
        parser.add_argument("--backend", action=Once, metavar="ALIAS", help="The backend's key in TASKS.")
        for name, kind, text in WORKER_OPTIONS:
            parser.add_argument(f"--{name.replace('_', '-')}", action=Once, type=kind, metavar="N", help=text)
        command.add_options(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        self._script = _own_script()
        super().run_from_argv(argv)

    def check(self, *args: Any, **kwargs: Any) -> None:
        if startup.resume is None:
            super().check(*args, **kwargs)
        else:  # The supervisor has shown the warnings. A child needs what the checks import, such as the URLconf.
            checks.run_checks()

    def handle(self, **given: Any) -> None:
        if code := startup.resume() if startup.resume else self._supervise(**given):
            sys.exit(code)

    def _supervise(self, *, queues: list[str], backend: str | None, **given: Any) -> int:
        backend = "default" if backend is None else backend
        options = {name: given[name] for name, _, _ in WORKER_OPTIONS if given[name] is not None}
        supervising = {name: given[name] for name in command.HELP if name in given}
        app_dir = given.get("app_dir") and str(Path(given["app_dir"]).resolve())
        plain = "django", ["django", "falconq_worker", *(["--skip-checks"] if given["skip_checks"] else [])]
        try:
            queues = self._prepare(task_backends[backend], queues, options)
            os.environ[worker.VARIABLE] = json.dumps([backend, queues, options, app_dir])
            return command.run([f"{worker.__name__}:make_workers"], script=self._script or plain, **supervising)
        except (command.UsageError, ImproperlyConfigured, ProblemError) as error:
            raise CommandError(error) from error

    def _prepare(self, backend: Any, queues: list[str], options: dict[str, Any]) -> list[str]:
        """Checks the arguments, creates the missing topics, and returns the queues."""
        if not isinstance(backend, Backend):
            raise CommandError(f"the BACKEND of TASKS[{backend.alias!r}] is not falconq_cluster.tasks.django.Backend")
        if not (queues := sorted(set(queues) or backend.queues)):
            raise CommandError("the backend's QUEUES are empty, so name the queues to run")
        if backend.queues and (unknown := set(queues) - backend.queues):
            raise CommandError(f"{min(unknown)!r} is not among the QUEUES: {', '.join(sorted(backend.queues))}")
        try:
            backend.client.worker(*backend.source(queues[0]), **options)
        except ValueError as error:
            raise CommandError(error) from error
        backend = copy(backend)
        backend.config = replace(backend.config, timeout_s=CHECK_S)
        try:
            for name in queues:
                backend.ensure(name)
        except ProblemError as error:
            if not is_transient(error):
                raise
            # The workers wait for the cluster, and the first task of a queue creates its topic.
            self.stderr.write(f"The topics could not be checked: {error}")
        return queues


def _own_script() -> Script | None:
    """Returns how this process was started, or None if its main module has no file.

    The arguments are the interpreter's own, because `manage.py` may have taken some out of `sys.argv`. Those before the
    script are left out, since they belong to the interpreter or to a debugger.
    """
    main = sys.modules["__main__"]
    if not (file := Path(getattr(main, "__file__", ""))).is_file():
        return None
    module = main.__spec__.name.removesuffix(".__main__") if main.__spec__ else None
    if module == "__main__":  # A directory was run.
        module, file = None, file.parent
    names = (module, f"-m{module}") if module else (file.name,)
    words = [(at, each) for at, each in enumerate(sys.orig_argv) if at and not each.startswith("--")]
    rests = (sys.orig_argv[at + 1 :] for at, each in words if Path(each).name in names)
    return module, [str(file), *next(rests, sys.argv[1:])]
