"""The judge of a run on Kubernetes: one that the run starts itself, or the job of chaos/mesh/judge."""

import base64
import io
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.kube.kubectl import Resource, RunError, parse
from chaos.kube.target import Target

CHAOS = Path(__file__).parents[1]
JOB = CHAOS / "mesh/judge/job.yaml"
LOAD_FILE, EXIT_FILE = "/tmp/load", "/tmp/exit"  # noqa: S108 (They are in the judge's own pod.)
SECONDS_MAX = 4 * 3600
"""If the run is killed, the load ends by itself after this time."""
CREDENTIALS = {"admin-token": "token", "tls": "ca.crt"}
"""Maps the nodes' volumes to the keys that a client needs."""


class Judge:
    """A running `python -m chaos watch`."""

    def __init__(self, target: Target, pod: str) -> None:
        self._target, self._pod = target, pod

    def _run(self, script: str, *arguments: str) -> str | None:
        """Returns None if the script fails."""
        result = self._target.kubectl.attempt("exec", self._pod, "--", "sh", "-ec", script, "sh", *arguments)
        return None if result.returncode else result.stdout

    @property
    def has_load(self) -> bool:
        return self._run(f"test -e {LOAD_FILE}") is not None

    @property
    def exit_code(self) -> int | None:
        text = self._run(f"cat {EXIT_FILE}")
        return int(text) if text else None

    @property
    def log(self) -> str:
        return self._target.kubectl.attempt("logs", self._pod).stdout.strip()

    def tell(self, line: str) -> None:
        """Tells the judge of an experiment. Raises RunError if its load has ended."""
        if self._run(f'test -e {LOAD_FILE}; echo "$1" >> {LOAD_FILE}', line) is None:
            raise RunError(f"The judge's load ended before the experiments did.\n{self.log}")

    def finish(self, reports: Path) -> None:
        """Ends the load, prints the verdict, and copies the reports. Raises RunError unless it is valid."""
        self._run(f"rm {LOAD_FILE}")
        self._target.until(lambda: self.exit_code is not None, lambda: f"the judge has no verdict.\n{self.log}")
        reports.mkdir(parents=True, exist_ok=True)
        self._target.kubectl("cp", f"{self._pod}:/runs", str(reports), "--retries=3")
        print(self.log.replace("/runs/", f"{reports}/"))
        if self.exit_code != 0:
            raise RunError("The verdict is not valid.")

    def stop(self) -> None:
        """Ends a load that runs or is about to, and waits for the judge, which deletes its topics before it exits."""

        def has_ended() -> bool:
            return self._run(f"rm -f {LOAD_FILE}; test ! -e {EXIT_FILE}") is None

        if has_ended():
            return
        print("Waiting for the judge to delete its topics, whose names begin with judged-.")
        self._target.until(has_ended, lambda: "the judge has not ended. Delete its topics with 'falconq topic delete'.")
        print("\n".join(line for line in self.log.splitlines() if "topic delete" in line) or "The judge has ended.")


def judge_of_job(target: Target) -> Judge | None:
    """Returns the job's judge while its load runs."""
    judge = Judge(target, "job/falconq-judge")
    return judge if target.name == "falconq" and target.get("job/falconq-judge") and judge.has_load else None


def _source() -> str:
    """Returns this package as a zip file in base64. On the nodes' image, it needs nothing else."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as files:
        for path in CHAOS.rglob("*.py"):
            files.write(path, path.relative_to(CHAOS.parent))
    return base64.b64encode(archive.getvalue()).decode()


def _pod(target: Target, name: str) -> Resource:
    """Returns the pod of the judge's job, for this target. It stays after the verdict, for its reports."""
    job = next(each for each in parse(JOB.read_text(encoding="utf-8")) if each["kind"] == "Job")
    (container,) = job["spec"]["template"]["spec"]["containers"]
    script = f'python -m chaos "$@"; echo $? > {EXIT_FILE}; exec sleep 3600'
    variables = {"SECONDS": str(SECONDS_MAX), "FAULTS_MIN": "1", "PYTHONPATH": "/opt/judge/chaos.zip"}
    container |= {
        "command": ["sh", "-c", script, "sh"],
        "args": [word.replace("=falconq:", f"={target.name}:") for word in container["args"]],
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "volumeMounts": [*container["volumeMounts"], {"name": "source", "mountPath": "/opt/judge"}],
    }
    del container["readinessProbe"]
    secrets = [
        {"secret": {"name": volume["secret"]["secretName"], "items": [{"key": key, "path": key}]}}
        for volume in target.pod.get("volumes", ())
        if (key := CREDENTIALS.get(volume["name"]))
    ]
    volumes = [
        {"name": "runs", "emptyDir": {}},
        {"name": "tmp", "emptyDir": {}},
        {"name": "source", "configMap": {"name": name}},
        {"name": "credentials", "projected": {"defaultMode": 0o440, "sources": secrets}},
    ]
    return target.helper_pod(name, container, volumes=volumes, restartPolicy="Never")


@contextmanager
def own_judge(target: Target) -> Iterator[Judge]:
    """Starts a judge on the nodes' image, and yields it once its load runs."""
    name = f"{target.name}-chaos-judge"
    files = {"chaos.zip": _source()}
    source = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "binaryData": files}
    with target.created(source, _pod(target, name)):
        target.wait_for_pod(name)
        judge = Judge(target, name)
        try:
            target.until(
                lambda: judge.has_load or judge.exit_code is not None, lambda: f"the load did not start.\n{judge.log}"
            )
            yield judge
        finally:
            judge.stop()
