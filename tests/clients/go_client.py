"""The stage `go-client`: the manual's command generates a Go client that compiles, and works against a real node.

Unlike `make test-all`, it needs Maven Central, from which it fetches OpenAPI Generator once.
"""

import json
import re
import shutil

from tests.clients.test_generated import Served, served  # noqa: F401 (a fixture)
from tests.clients.tools import HERE, ROOM, run
from tests.deploy.tools import ROOT, need

VERSION = "7.27.0"
GENERATOR = ROOT / ROOM / f"openapi-generator-cli-{VERSION}.jar"


def generate(served: Served) -> None:  # noqa: F811
    if not GENERATOR.exists():
        artifact = f"-Dartifact=org.openapitools:openapi-generator-cli:{VERSION}"
        run(served.directory, "mvn", "-q", "-B", "dependency:copy", artifact, f"-DoutputDirectory={GENERATOR.parent}")
    page = (ROOT / "docs/clients/languages.md").read_text().replace("\\\n", "")
    [words] = re.findall(r"^ {4}openapi-generator-cli (generate .*-g go .*)", page, re.MULTILINE)
    run(served.directory, "java", "-jar", str(GENERATOR), *words.split())


def test_a_go_client_runs_a_job_and_a_retention_of_30_days_though_the_node_is_newer(served: Served) -> None:  # noqa: F811
    need("go", "java", "mvn")
    document = json.loads((served.directory / "openapi.json").read_text())
    # The node now sends a field that the client does not know, as the next release will.
    topic = document["components"]["schemas"]["TopicAnswer"]
    del topic["properties"]["overflow"]
    topic["required"].remove("overflow")
    (served.directory / "openapi.json").write_text(json.dumps(document))
    generate(served)
    shutil.copy(HERE / "generated.go", served.directory / "main.go")
    (served.directory / "go.mod").write_text("module example\n\ngo 1.27\n")
    assert run(served.directory, "go", "run", ".", served.url).splitlines() == [
        "topic: 2592000000 7 5",
        "ready: true",
        "job: map[build:17]",
        "result: app-17.tar.gz",
        "error: topic_not_found",
    ]
