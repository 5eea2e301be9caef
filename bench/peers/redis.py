"""One Redis, as the broker of another library's worker."""

from collections.abc import Callable, Mapping

from bench.servers import Load, Servers
from bench.wires import dial
from tests.cluster.support.processes import free_ports


class Redis(Servers):
    """It stores nothing on disk, and has no works of its own."""

    program = "redis-server"
    options: tuple[str, ...] = ()

    def start(self) -> None:
        [port] = free_ports(1)
        self.url = f"redis://127.0.0.1:{port}"
        self.spawn("redis", self.program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", *self.options)
        self.until("its port", lambda: dial(port)).close()

    def works(self) -> Mapping[str, Callable[[float], Load]]:
        return {}

    def fail_over(self) -> None:
        """It is alone."""


class SyncingRedis(Redis):
    """It syncs each write before it answers."""

    options = ("--appendonly", "yes", "--appendfsync", "always")
