"""`falconq outbox` as a child process."""

import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from tests.cluster.support.processes import free_ports, node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for


class Relay:
    def __init__(self, database: str, nodes: str, log: Path, *options: str) -> None:
        self._address, self._log = f"127.0.0.1:{free_ports(1)[0]}", log
        command = [sys.executable, "-m", "falconq_cluster", "outbox", "--health-address", self._address, *options]
        with log.open("wb") as output:
            environment = node_environment({"url": nodes}) | {"DATABASE_URL": database}
            self.process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)

    @property
    def log(self) -> str:
        return self._log.read_text()

    def get(self, path: str) -> tuple[int, str]:
        """Returns the status and the body from the health address. The status is 0 if nothing listens."""
        try:
            with build_opener(ProxyHandler({})).open(f"http://{self._address}{path}", timeout=DEADLINE_SECONDS) as got:
                return got.status, got.read().decode()
        except HTTPError as error:
            with error:
                return error.code, ""
        except OSError:
            return 0, ""

    def wait_ready(self, status: int = 200) -> None:
        wait_for(f"the relay's /readyz responds with {status}", lambda: self.get("/readyz")[0] == status)

    def metrics(self) -> dict[str, float]:
        """Returns the metrics by their names without the common prefix."""
        lines = [line.split() for line in self.get("/metrics")[1].splitlines() if not line.startswith("#")]
        return {name.removeprefix("falconq_outbox_"): float(value) for name, value in lines}

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
