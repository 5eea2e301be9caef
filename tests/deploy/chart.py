"""Renders the Helm chart, either offline or against a stand-in for the API server that holds given objects."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

from tests.deploy.tools import ROOT, only, tool

CHART = ROOT / "k8s/chart"
KINDS = {
    "v1": ["Secret", "ServiceAccount", "Pod", "PersistentVolumeClaim", "ConfigMap", "Service"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job", "CronJob"],
    "policy/v1": ["PodDisruptionBudget"],
    "networking.k8s.io/v1": ["NetworkPolicy", "Ingress"],
}


class RefusedError(Exception):
    """Helm refused to render the chart."""


def plural(kind):
    return kind.lower().replace("policy", "policie").replace("ingress", "ingresse") + "s"


class ApiServer(ThreadingHTTPServer):
    """Answers discovery and reads, which is all that rendering needs."""

    def __init__(self, objects):
        super().__init__(("127.0.0.1", 0), Handler)
        groups = [{"name": name.split("/")[0], "versions": [{"groupVersion": name, "version": "v1"}]} for name in KINDS]
        self.bodies = {
            "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
            "/api": {"kind": "APIVersions", "versions": ["v1"]},
            "/apis": {"kind": "APIGroupList", "groups": groups[1:]},
        }
        for version, kinds in KINDS.items():
            base = "/api/v1" if version == "v1" else f"/apis/{version}"
            resources = [{"name": plural(kind), "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
            self.bodies[base] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
            for kind in kinds:
                items = [{"apiVersion": version, **each} for each in objects if each["kind"] == kind]
                path = f"{base}/namespaces/falconq/{plural(kind)}"
                self.bodies[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
                self.bodies |= {f"{path}/{item['metadata']['name']}": item for item in items}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.server.bodies.get(self.path.partition("?")[0])
        missing = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
        self.send_response(200 if body else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body or missing).encode())

    def log_message(self, *_):
        pass


@contextmanager
def connected(objects) -> Iterator[list[str]]:
    """Yields the flags that make Helm read these objects. With None, it reads no cluster."""
    if objects is None:
        yield []
        return
    with ApiServer(objects) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            address = f"--kube-apiserver=http://127.0.0.1:{server.server_port}"
            yield [address, "--dry-run=server", "--disable-openapi-validation", "--take-ownership"]
        finally:
            server.shutdown()
            thread.join()


def text(values=None, *, release="falconq", chart: Path = CHART, existing=None, is_upgrade=False) -> str:
    """Returns the manifests of a release in the namespace falconq, including hooks. Raises: RefusedError."""
    with connected(existing) as flags, tempfile.TemporaryDirectory() as home:
        kind = ["--is-upgrade"] if is_upgrade else []
        done = subprocess.run(
            [tool("helm"), "template", release, chart, "--namespace=falconq", "--values=-", *kind, *flags],
            input=json.dumps(values or {}),
            # Without the user's configuration, Helm can't reach a real cluster.
            env={"PATH": os.environ["PATH"], "HOME": home},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    if done.returncode:
        raise RefusedError(done.stderr)
    return done.stdout


def template(values=None, **options) -> list[dict[str, Any]]:
    """Returns the resources that `text` renders."""
    documents = filter(None, yaml.load_all(text(values, **options), yaml.CSafeLoader))
    return [resource for document in documents for resource in document.get("items", [document])]


def write_job(values, directory):
    """Writes the files that the jobs mount, and returns the command that runs their steps."""
    files = only(template(values), "ConfigMap", "falconq-setup")["data"]
    for name, content in files.items():
        (directory / f"{name}.new").write_text(content)
        (directory / f"{name}.new").replace(directory / name)
    return [sys.executable, "-u", directory / "prepare.py", "--plan", json.loads(files["plan.json"])["id"]]
