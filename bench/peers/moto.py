"""moto's SQS server, the usual stand-in for tests. It is one process, and keeps its messages in memory."""

import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from shutil import which

from bench.servers import Load, Servers
from bench.sqs import SqsLoads
from tests.cluster.support.processes import free_ports


class Moto(Servers):
    program = "moto_server"

    def release(self) -> str:
        """Asks the interpreter beside the server, which has no option for its version and may be a link or a shim."""
        python = Path(which(self.program) or "").resolve().with_name("python3")
        code = "from importlib.metadata import version; print(version('moto'))"
        if not python.exists():
            return "?"
        return subprocess.run([python, "-c", code], capture_output=True, text=True, check=False).stdout.strip() or "?"

    def start(self) -> None:
        (port,) = free_ports(1)
        self.spawn("moto", self.program, "--host", "127.0.0.1", "--port", str(port), AWS_EC2_METADATA_DISABLED="true")
        self._loads = self.until("the server", lambda: SqsLoads(f"http://127.0.0.1:{port}", self.directory))

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        return self._loads.works()

    def fail_over(self) -> None:
        """A single process has no other to fail over to."""
