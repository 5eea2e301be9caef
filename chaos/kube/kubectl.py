"""Runs kubectl against one context and namespace."""

import json
import subprocess
from dataclasses import dataclass
from typing import Any

Resource = dict[str, Any]
COMMAND_TIMEOUT_S = 180


class RunError(Exception):
    """A problem that ends the run. The message says what to do."""


def run(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Runs kubectl, and returns its result whatever its exit code is."""
    command = ["kubectl", *words]
    try:
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S
        )
    except FileNotFoundError as error:
        raise RunError("kubectl is not installed, or is not on the PATH.") from error
    except subprocess.TimeoutExpired as error:
        raise RunError(f"'{' '.join(command)}' did not end within {COMMAND_TIMEOUT_S} s.") from error


def output_of(result: subprocess.CompletedProcess[str]) -> str:
    """Returns what a command printed. Raises RunError if it failed."""
    if result.returncode:
        raise RunError(f"kubectl failed: {result.stderr.strip()}")
    return result.stdout


def parse(manifests: str) -> list[Resource]:
    """Returns the resources in YAML text, which the standard library can't read."""
    as_lines = ("--type", "merge", "-p", "{}", "-o", r'jsonpath={@}{"\n"}')
    lines = output_of(run("patch", "--local", "-f", "-", *as_lines, stdin=manifests))
    return [json.loads(line) for line in lines.splitlines()]


@dataclass(frozen=True)
class Kubectl:
    """Every command names the context, so that switching contexts in another terminal can't redirect it."""

    context: str
    namespace: str

    def attempt(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return run("--context", self.context, "--namespace", self.namespace, *words, stdin=stdin)

    def __call__(self, *words: str, stdin: str = "") -> str:
        return output_of(self.attempt(*words, stdin=stdin))

    def items(self, *words: str) -> list[Resource]:
        return list(json.loads(self("get", *words, "-o", "json"))["items"])

    def items_if_permitted(self, *words: str) -> list[Resource] | None:
        """Returns None for a user whose rights end at the namespace."""
        result = self.attempt("get", *words, "-o", "json")
        return None if "(Forbidden)" in result.stderr else list(json.loads(output_of(result))["items"])
