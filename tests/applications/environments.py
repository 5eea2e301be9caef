"""A virtual environment with the client and an application, and the processes that run in it."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

from tests.deploy.tools import ROOT, run, tool
from tests.interpreters import find
from tests.tutorial import INSTALL_SECONDS, shell

CLIENT = ROOT / "clients/python"
NO_TELEMETRY = {"DO_NOT_TRACK": "1", "SCARF_NO_ANALYTICS": "true", "SCARF_ANALYTICS": "false"}


def newer_python():
    python = find("3.15")
    assert python, "these applications need Python 3.15; install it or micromamba"
    return python


def broker_of(*urls):
    return f"falconq://{','.join(url.removeprefix('http://') for url in urls)}//"


class Environment:
    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.variables = {"PATH": f"{folder}/venv/bin:/usr/bin:/bin", "HOME": str(folder), "C_FORCE_ROOT": "1"}
        self.variables |= {"PYTHONPATH": str(folder), **NO_TELEMETRY}

    def shell(self, command):
        return shell(command, self.folder, self.variables)

    def start(self, command):
        """Starts a command, which is killed at the end with all its children."""
        with (self.folder / "output").open("ab") as file:
            options = {"cwd": self.folder, "env": self.variables, "stdout": file, "stderr": file}
            process = subprocess.Popen(["bash", "-c", f"exec {command}"], start_new_session=True, **options)
        self._stack.callback(kill, process)
        return process

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@contextmanager
def installed(folder, *requirements, python=sys.executable):
    run(tool("uv"), "venv", "--quiet", "--python", python, venv := folder / "venv")
    run(tool("uv"), "pip", "install", "--quiet", "--python", venv, *requirements, timeout=INSTALL_SECONDS)
    with ExitStack() as stack:
        made = Environment(folder, stack)
        stack.callback(lambda: print(made.read("output")[-20_000:]))
        yield made
