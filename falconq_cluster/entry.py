"""The entry point of the `falconq` command: signal handling before the slow imports.

Rules:
- SIGTERM ends a starting node at once, with exit code 0. Without a handler, process 1 of a container would ignore it
  and be killed after the whole grace period.
- A launcher may block the signal until then (deploy/docker/falconq), so that none is lost while the interpreter starts.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys


def main() -> None:
    """Runs the command in the arguments."""
    is_node = sys.argv[1:2] == ["serve"]
    if is_node:
        # No data is open yet; the running node installs its own handler.
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    if is_node:
        import_node()
        importlib.import_module("falconq_cluster.cli.serve").main()
    else:
        importlib.import_module("falconq_cluster.cli.main").app()


def import_node() -> None:
    """Imports all that a node needs, and spares its libraries the preparations that a node has no use for."""
    gc.disable()  # Modules are no garbage.
    _import_without("structlog", "rich", "colorama", "greenlet")  # For coloured tracebacks; ours are text by then.
    _import_without("pysyncobj", "cryptography")  # For its own transport.
    importlib.import_module("mimetypes").knownfiles.clear()  # aiohttp reads them for the files that it could serve.
    # aiohttp reads all of the system's authorities, twice, for its client. Without them that client trusts nobody.
    _import_with("aiohttp", "SSL_CERT_FILE", os.devnull)
    # pydantic opens the metadata of every installed package to find plugins.
    _import_with("falconq_cluster.app", "PYDANTIC_DISABLE_PLUGINS", "__all__")
    importlib.import_module("falconq_cluster.cli.serve")
    gc.freeze()
    gc.enable()


def _import_with(module: str, variable: str, value: str) -> None:
    """Imports a module while a variable of the environment has this value."""
    before = os.environ.get(variable)
    os.environ[variable] = value
    importlib.import_module(module)
    del os.environ[variable]
    if before is not None:
        os.environ[variable] = before


def _import_without(library: str, *optional: str) -> None:
    """Imports a library as if those that it can do without were not installed; others may import them later."""
    hidden = [name for name in optional if name not in sys.modules]
    for name in hidden:
        sys.modules[name] = None  # type: ignore[assignment]  # makes its import fail
    importlib.import_module(library)
    for name in hidden:
        del sys.modules[name]
