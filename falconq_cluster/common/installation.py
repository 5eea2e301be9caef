"""Which of the two distributions is installed, and where the whole `falconq` command is if only the client is.

Both have the client's files, and neither can depend on the other by name, as the project is not on a package index.
So an application's environment has one of them. A node for its tests comes from a separate installation.
"""

import os
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

CLIENT_ALONE = "(only the client)"
"""The client's `falconq --version` ends with this."""
HOW_TO_GET_THE_WHOLE = (
    "install the whole distribution beside your application, with 'uv tool install --python 3.14 .' or "
    "'pipx install --python 3.14 .' in a clone of the repository, and have its `falconq` on the PATH"
)
VERSION_S = 60.0
_CLIENT, _WHOLE = "falconq_cluster_client", "falconq_cluster"


def is_client_alone() -> bool:
    """Pip leaves the libraries of what it uninstalls, so they decide only if no distribution's record does."""
    return (_owns_files(_CLIENT) and not _owns_files(_WHOLE)) or find_spec("pysyncobj") is None


def _owns_files(distribution: str) -> bool:
    return any(Path(__file__).parents[2].glob(f"{distribution}-*.dist-info"))


def whole_command() -> str | None:
    """Returns the first `falconq` of the whole distribution, on the PATH or where pipx and uv put their commands."""
    import shutil  # noqa: PLC0415 (every command imports this module, and few call this)
    import subprocess  # noqa: PLC0415  # nosec B404

    for folder in (*os.get_exec_path(), os.path.expanduser("~/.local/bin")):  # noqa: PTH111 (it never raises)
        path = shutil.which("falconq", path=folder)
        if path is not None and Path(path).parent != Path(sys.executable).parent:
            with suppress(OSError, subprocess.SubprocessError):
                version = subprocess.check_output([path, "--version"], stderr=subprocess.DEVNULL, timeout=VERSION_S)  # noqa: S603  # nosec B603
                if CLIENT_ALONE.encode() not in version:
                    return path
    return None


def double_installation() -> str | None:
    """Returns a warning if both distributions own this package's files."""
    if _owns_files(_CLIENT) and _owns_files(_WHOLE):
        return (
            "falconq-cluster and falconq-cluster-client are both installed. They share their files, so removing "
            "either breaks the other. Uninstall both, and install one: the client has `falconq worker` and the "
            "pytest plugin too."
        )
    return None
