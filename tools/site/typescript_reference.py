"""The TypeScript reference of the site, from the client's declarations and their comments."""

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "clients/typescript"
MODULES = (SOURCE / "node_modules", ROOT / ".venv-tools/node_modules")
"""`make site` installs the compiler in the first of these folders, and CI in the second."""
HEAD = """\
[The guide](../clients/typescript.md) shows how to use these. Import them from `falconq-cluster`. The last types, whose
names end with `Answer` or `Body`, are parts of other types and are not exported. A node's `/v1/docs` has those that
are missing here.

A field with `?` is optional, and so is a parameter in brackets. Where a signature says `WithUnits`, each option whose
name ends with `Ms` takes milliseconds or a text with a unit, such as `"30s"`. In results, a time such as `createdAt` is
an RFC 3339 string.

"""


def page(modules: Path) -> str:
    """Returns the page's text. `modules` is a folder of npm's packages that has the TypeScript compiler."""
    command = ["node", Path(__file__).with_suffix(".cjs"), modules / "typescript", SOURCE / "src/index.ts"]
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)  # noqa: S603 (our script)  # nosec B603
    return HEAD + done.stdout


def installed_page() -> str | None:
    """Returns the page's text, or None if Node.js or the compiler is not installed."""
    if not shutil.which("node"):
        return None
    return next((page(modules) for modules in MODULES if (modules / "typescript").exists()), None)
