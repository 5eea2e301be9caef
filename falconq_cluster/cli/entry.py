"""The entry point of the `falconq` command, which sets up signal handling before the slow imports.

SIGTERM ends a starting node at once with exit code 0. Without a handler, process 1 of a container would ignore the
signal and be killed after the whole grace period. A launcher (deploy/docker/falconq) may block SIGTERM until the
handler is installed, so that the signal is not lost while the interpreter starts.
"""

import atexit
import gc
import importlib
import io
import os
import signal
import sys

from falconq_cluster import __version__
from falconq_cluster.common import exit_codes, installation
from falconq_cluster.common.node_requirements import why_no_node

COMMAND_GC_THRESHOLD = 100_000
"""A command collects garbage after this many more objects were created than freed."""


def main() -> None:
    """Runs the command in the arguments."""
    is_node = sys.argv[1:2] == ["serve"] and why_no_node() is None
    if is_node:
        # No data is open yet; the running node installs its own handler.
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if hasattr(signal, "pthread_sigmask"):  # Windows has no signal mask.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    if warning := installation.double_installation():
        sys.stderr.write(f"falconq: {warning}\n")
    if installation.is_client_alone():
        sys.exit(_run_with_client_alone(sys.argv[1:]))
    elif is_node:
        import_node()
        importlib.import_module("falconq_cluster.cli.node.serve").main()
    else:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")  # A pipe on Windows can't encode every character.
        # The collector would spend a quarter of a short command on its modules: while they load, and again at the exit.
        gc.set_threshold(COMMAND_GC_THRESHOLD)
        atexit.register(gc.freeze)
        importlib.import_module("falconq_cluster.cli.main").app()


def _run_with_client_alone(arguments: list[str]) -> int:
    """Runs `worker` and `outbox`, and leaves the rest to a whole installation, which this may hide on the PATH."""
    if arguments[:1] == ["worker"]:
        return int(importlib.import_module("falconq_cluster.supervisor.command").main(arguments[1:]))
    if arguments[:1] == ["outbox"]:
        return int(importlib.import_module("falconq_cluster.outbox.command").main(arguments[1:]))
    if arguments == ["--version"]:
        sys.stdout.write(f"falconq {__version__} {installation.CLIENT_ALONE}\n")
        return 0
    if (command := installation.whole_command()) is not None:
        if sys.platform == "win32":  # Its `exec` would return to the shell at once.
            return int(importlib.import_module("subprocess").call([command, *arguments]))
        os.execv(command, [command, *arguments])  # noqa: S606  # nosec B606
    advice = f"for the other commands, {installation.HOW_TO_GET_THE_WHOLE}"
    if arguments == ["--help"]:
        sys.stdout.write(importlib.import_module("falconq_cluster.supervisor.command").parser().format_help())
        sys.stdout.write(f"\nOnly the client is installed, which also has 'falconq outbox'; {advice}.\n")
        return 0
    sys.stderr.write(
        f"falconq: only the client is installed, which has 'falconq worker' and 'falconq outbox'; {advice}\n"
    )
    return exit_codes.USAGE


def import_node() -> None:
    """Imports everything that a node needs, and skips the slow library setup that it does not use."""
    gc.disable()  # Importing creates no garbage worth collecting.
    _import_without("structlog", "rich", "colorama", "greenlet")  # It wants them for coloured tracebacks.
    _import_without("pysyncobj", "cryptography")  # It wants that for its own transport.
    importlib.import_module("mimetypes").knownfiles.clear()  # aiohttp reads them for the files that it could serve.
    # aiohttp loads the system's CA certificates twice for its HTTP client, which a node does not use.
    _import_with("aiohttp", "SSL_CERT_FILE", os.devnull)
    # pydantic opens the metadata of every installed package to find plugins.
    _import_with("falconq_cluster.server.process", "PYDANTIC_DISABLE_PLUGINS", "__all__")
    importlib.import_module("falconq_cluster.cli.node.serve")
    gc.freeze()
    gc.enable()


def _import_with(module: str, variable: str, value: str) -> None:
    """Imports a module while an environment variable is set to this value."""
    before = os.environ.get(variable)
    os.environ[variable] = value
    importlib.import_module(module)
    del os.environ[variable]
    if before is not None:
        os.environ[variable] = before


def _import_without(library: str, *optional: str) -> None:
    """Imports a library as if its optional dependencies were not installed; they can still be imported later."""
    hidden = [name for name in optional if name not in sys.modules]
    for name in hidden:
        sys.modules[name] = None  # type: ignore[assignment]  # This makes the import fail.
    importlib.import_module(library)
    for name in hidden:
        del sys.modules[name]
