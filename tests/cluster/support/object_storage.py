"""SeaweedFS as a real S3 server on loopback, or in the network namespace of tests/kube.

Every client gets its endpoint and made-up keys, so none can turn to AWS or to a metadata service.
"""

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.tools import tool

KEY, SECRET = "test-key", "test-secret"
PORTS = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]


class Storage:
    def __init__(self, host: str, port: int) -> None:
        self.port, self.endpoint = port, f"http://{host}:{port}"
        self.client = boto3.client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            aws_access_key_id=KEY,
            aws_secret_access_key=SECRET,
            config=Config(retries={"max_attempts": 0}, proxies={}),
        )

    def use(self, monkeypatch) -> None:
        """Points this process and its children at the server."""
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", self.endpoint)
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", self.endpoint)
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)

    def new_bucket(self) -> str:
        name = f"backups-{secrets.token_hex(4)}"
        self.client.create_bucket(Bucket=name)
        return name

    def addresses(self, bucket: str) -> list[str]:
        listed = self.client.list_objects_v2(Bucket=bucket).get("Contents", ())
        return sorted(f"s3://{bucket}/{each['Key']}" for each in listed)

    def takes_writes(self) -> bool:
        with suppress(BotoCoreError, ClientError):
            self.client.put_object(Bucket=self.new_bucket(), Key="probe", Body=b"probe" * 1000)
            return True
        return False


@contextmanager
def object_storage(directory: Path, host: str = "127.0.0.1") -> Iterator[Storage]:
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    keys = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [
        *(tool("weed"), "server", "-dir=.", f"-ip={host}", f"-ip.bind={host}", "-master.telemetry=false"),
        *("-volume.max=500", "-master.volumeSizeLimitMB=1024", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "AWS_EC2_METADATA_DISABLED": "true"}
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log) as server,
    ):
        try:
            storage = Storage(host, ports["s3.port"])
            wait_for("SeaweedFS takes writes", storage.takes_writes)
            yield storage
        finally:
            server.kill()
