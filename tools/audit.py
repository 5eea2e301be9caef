"""Looks for known weaknesses in the code and in what the image is made of, and writes a bill of materials.

Run by `.ci/run audit`, which installs the tools. It fails for what bandit finds, and with `--strict` for published
advisories and for packages that could not be checked. Without that it only lists them:
a build must not depend on what others publish meanwhile.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
TOOLS = Path(sys.executable).parent
REQUIREMENTS = ROOT / "deploy/docker/requirements.txt"
MATERIALS = ROOT / "build/falconq-cluster.cdx.json"
ADVISORY_SECONDS = 30
STRICT = "--strict"
UNREACHABLE = ("ConnectionError", "ServiceError", "Could not connect", "network may be blocking")
"""What pip-audit says when its service does not answer."""


def main() -> int:
    code = run("bandit", "-q", "-c", "pyproject.toml", "-r", "falconq_cluster", "deploy", "tools").returncode
    print("bandit: nothing found" if code == 0 else "bandit: see above; mend it, or say why not with '# nosec'")
    fails, text = verdict(*advisories())
    print(f"advisories: {text}")
    MATERIALS.parent.mkdir(exist_ok=True)
    options = ("--pyproject", "pyproject.toml", "--output-reproducible", "-o", str(MATERIALS))
    written = run("cyclonedx-py", "requirements", str(REQUIREMENTS), *options)
    if written.returncode == 0:
        print(f"bill of materials: {MATERIALS.relative_to(ROOT)} (CycloneDX)")
    return int(code != 0 or (fails and STRICT in sys.argv) or written.returncode != 0)


def run(tool: str, *words: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONWARNINGS": "ignore::UserWarning"}  # The bill is a list and says so as a warning.
    return subprocess.run([TOOLS / tool, *words], cwd=ROOT, env=environment, text=True, check=False)  # noqa: S603 (own words)  # nosec B603


def advisories() -> tuple[str, str]:
    """The report of pip-audit as JSON, "" if there is none, and what else it said."""
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory) / "report.json"
        command = [TOOLS / "pip-audit", "--disable-pip", "--require-hashes", "--progress-spinner", "off"]
        command += ["--requirement", REQUIREMENTS, "--format", "json", "--output", report]
        try:
            done = subprocess.run(  # noqa: S603 (own words)  # nosec B603
                command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=ADVISORY_SECONDS
            )
        except subprocess.TimeoutExpired:
            return "", f"{UNREACHABLE[0]}: no answer in {ADVISORY_SECONDS} s"
        return report.read_text() if report.exists() else "", done.stderr


def verdict(report: str, said: str) -> tuple[bool, str]:
    """Whether a strict audit fails, and what to print."""
    if not report:
        if any(words in said for words in UNREACHABLE):
            return True, "NOT CHECKED, the advisory service can't be reached"
        return True, f"pip-audit failed: {said.strip()}"
    packages = json.loads(report)["dependencies"]
    skipped = [each["name"] for each in packages if "skip_reason" in each]
    found = [
        f"{each['name']} {each['version']}: {advisory['id']}, mended in {', '.join(advisory['fix_versions']) or 'none'}"
        for each in packages
        for advisory in each.get("vulns", ())
    ]
    if found:
        return True, "\n  ".join([f"{len(found)} found", *found])
    if len(skipped) == len(packages):
        return True, f"NOT CHECKED, the advisory service knows none of the {len(packages)} packages"
    text = f"none for {len(packages) - len(skipped)} packages"
    return bool(skipped), f"{text}; NOT CHECKED: {', '.join(skipped)}" if skipped else text


if __name__ == "__main__":
    sys.exit(main())
