"""Runs the examples of a page from top to bottom, as a reader would, so that a page needs no code for its test.

- `python` blocks continue one program. They run as `__main__` of this process, which saves starting an interpreter.
- Each `ts` block and each `sh` block is a program of its own.
- A `text` block that follows an example is all that the example prints. A `json` block is a part of it.
- An example that runs a worker is stopped once it has printed its text.
"""

import asyncio
import io
import json
import os
import re
import shlex
import signal
import sys
from contextlib import redirect_stdout
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from falconq_cluster.client import Client, Worker
from tests.clients.tools import modules_with
from tests.clients.typescript import compile_programs, install, need_tools
from tests.clients.ways import running
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import DOCS, fenced, run
from tests.cluster.support.sqs import DEBIAN_CLI, ENVIRONMENT, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.tools import leave_out

README = "../README.md"
INDEX = "README.md"
PAGES = [README, INDEX, *re.findall(r"^- .*\]\((\w+/[\w-]+\.md)\)", (DOCS / INDEX).read_text(), re.MULTILINE)]
"""The pages in the order of the index."""
SQS_URL = "http://127.0.0.1:9324"
"""The SQS endpoint of `make run`, as the pages name it."""
STRICT_CURL = 'curl() { command curl --fail-with-body "$@"; }\n'
"""A refused request fails the script."""
VARYING = re.compile(r"id|leases|\w+At")
"""These fields differ from run to run, so only their presence is checked."""


def need_aws():
    if not DEBIAN_CLI.exists():
        leave_out("the AWS CLI is not installed (Debian: awscli)")


def with_local_aws(script, url):
    """Points the script's `aws` commands at this endpoint. Each must name one, or a reader's would go to Amazon."""
    need_aws()
    assert len(re.findall(r"\baws ", script)) == script.count(f"aws --endpoint-url {SQS_URL} "), script
    variables = shlex.join(f"{name}={value}" for name, value in ENVIRONMENT.items())
    return f'aws() {{ env {variables} {DEBIAN_CLI} "$@"; }}\n{script.replace(SQS_URL, url)}'


def is_part_of(shown, actual):
    if isinstance(shown, dict):
        return all(
            name in actual and (VARYING.fullmatch(name) or is_part_of(value, actual[name]))
            for name, value in shown.items()
        )
    if isinstance(shown, list):
        return len(shown) == len(actual) and all(map(is_part_of, shown, actual))
    return shown == actual


@dataclass
class Reader:
    cluster: Cluster
    folder: Path

    async def follow(self, page, variables=""):
        """Runs the page's examples, each after these assignments if it is a shell's."""
        # A page runs wholly or not at all, because half of it would leave jobs behind for the next pages.
        for language, text in fenced(page, self.cluster):
            if language == "ts":
                need_tools()
            elif language == "sh" and "aws " in text:
                need_aws()
        with (
            mock.patch.object(Client, "__init__", autospec=True, side_effect=Client.__init__) as clients,
            pytest.MonkeyPatch.context() as patches,
        ):
            module = ModuleType("__main__")
            patches.setitem(sys.modules, "__main__", module)  # Annotations are resolved through this entry.
            try:
                await self._follow(page, variables, module)
            finally:
                for call in clients.call_args_list:  # A reader's clients end with their process.
                    call.args[0].close()

    async def _follow(self, page, variables, module):
        for (language, text), (kind, after) in pairwise([*fenced(page, self.cluster), ("", "")]):
            shown = after if kind in ("text", "json") else ""
            if language == "python":
                printed = await self._python(text, module, shown)
            elif language == "ts":
                printed = await self._typescript(text, shown)
            elif language == "sh":
                printed = await self._shell(variables + text, is_strict=kind != "json")
            else:
                continue
            if kind == "json":
                assert is_part_of(json.loads(shown), json.loads(printed)), f"{text}\nprinted\n{printed}"
            elif kind == "text":
                assert printed == shown, f"{text}\nprinted\n{printed}"
            if all(node.is_running for node in self.cluster.nodes.values()):
                await self.cluster.converge()  # A reader is slower than replication.

    async def _shell(self, script, *, is_strict):
        if "aws " in script:
            script = with_local_aws(script, sqs_url(self.cluster["n1"]))
        script = (STRICT_CURL if is_strict else "") + script
        return await run("bash", "-ec", script, folder=self.folder, cluster=self.cluster)

    async def _python(self, text, module, shown):
        with (
            mock.patch.dict(os.environ, FALCONQ_URL=",".join(node.url for node in self.cluster.nodes.values())),
            mock.patch.object(Worker, "run", autospec=True, side_effect=Worker.run) as runs,
            redirect_stdout(io.StringIO()) as output,
        ):
            code = compile(text, "<example>", "exec", dont_inherit=True)
            program = asyncio.create_task(asyncio.to_thread(exec, code, vars(module)))

            async def has_finished():
                return program.done() or (runs.called and output.getvalue().count("\n") >= shown.count("\n"))

            try:
                await until(f"this example has printed its text:\n{text}", has_finished)
            finally:
                for call in runs.call_args_list:
                    call.args[0].stop()
            await program
        return output.getvalue()

    async def _typescript(self, text, shown):
        programs = await asyncio.to_thread(lambda: self._compiled)
        async with asyncio.timeout(DEADLINE_SECONDS), running("node", programs[text]) as process:
            lines = [await process.stdout.readline() for _ in shown.splitlines()]
            if "SIGTERM" in text:
                process.send_signal(signal.SIGTERM)
            lines.append(await process.stdout.read())
            assert await process.wait() == 0, text
        return b"".join(lines).decode()

    @cached_property
    def _compiled(self):
        """Maps the TypeScript of all pages to its JavaScript. It is compiled together, beside the installed package."""
        pages = [page for page in PAGES if page != "guides/outbox.md"]  # Its own test compiles it, with Drizzle.
        texts = [text for page in pages for language, text in fenced(page, self.cluster) if language == "ts"]
        programs = {f"example{number}": text for number, text in enumerate(texts)}
        project = install(self.folder)
        (project / "node_modules/zod").symlink_to(modules_with("zod") / "zod")
        compile_programs(project, programs)
        return {text: project / f"{name}.js" for name, text in programs.items()}
