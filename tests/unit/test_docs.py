"""What can be set, counted, refused or asked is documented, and the documents name nothing else."""

import json
import re
import tomllib
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import get_args

import aiohttp
import msgspec
from annotated_types import Le

from falconq_cluster.client import Client
from falconq_cluster.common.errors import ERROR_CODES
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.gateway.parsing.publish import ProducerBody, PublishBody
from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS
from falconq_cluster.server.machine.commands.capacity import CEILINGS
from falconq_cluster.server.machine.limits import MachineLimits
from tests.unit.doc_tables import DOCS, ROOT, rows_of
from tests.unit.server.gateway.rig import running_gateway
from tools.site import generate

DOCUMENTS = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *DOCS.rglob("*.md")]
HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
ANCHOR = re.compile(r"\]\((?!https?:)([^)#]*)#([^)]+)\)")
CODE_PATH = re.compile(r"`([a-z_.][\w./-]*/[\w.-]*)`")
"""A path in ticks: with a slash, of a module or of a folder."""
OF_THE_CODE = ("CONTRIBUTING.md", "architecture.md", "changing.md")
"""Other pages name folders of their readers, too."""
LINK = re.compile(r"\]\((?!https?:)([^)#]+)")


@cache
def site_text(page: Path) -> str:
    """A page with its generated text. The TypeScript reference needs npm, so the site's build checks its links."""
    return page.read_text() if page.name == "typescript-client.md" else generate.site_text(page)


def test_the_generated_parts_of_the_manual_are_up_to_date() -> None:
    assert not [path.name for path, text in generate.pages().items() if path.read_text() != text], "run: make reference"


def test_every_setting_is_documented_with_a_default_that_a_node_reads_as_its_own() -> None:
    shown = {name: cells[0] for name, cells in rows_of("reference/configuration.md").items()}
    assert Settings.model_fields.keys() <= shown.keys()
    written = {name: shown[name].strip("`") for name in Settings.model_fields if shown[name] != "(unset)"}
    assert Settings(**written) == Settings()


def test_the_page_about_production_explains_each_of_its_files_and_of_their_topic_defaults() -> None:
    text, files = (DOCS / "operate/production.md").read_text(), ROOT / "deploy/production"
    defaults = tomllib.loads((files / "falconq.toml").read_text())["topic_defaults"]
    assert not [name for name in (*defaults, *(path.name for path in files.glob("[!.]*"))) if f"`{name}`" not in text]


def test_a_setting_can_be_appended_to_the_production_file() -> None:
    assert "node_id" in tomllib.loads((ROOT / "deploy/production/falconq.toml").read_text() + 'node_id = "n1"')


def test_every_limit_of_capacity_is_a_setting_with_the_same_default() -> None:
    limits = asdict(MachineLimits())
    for name, ceiling in msgspec.structs.asdict(CEILINGS).items():
        field = Settings.model_fields[name]
        (most,) = [bound.le for bound in field.metadata if isinstance(bound, Le)]
        assert (field.default, most) == (limits.pop(name), ceiling)


def test_every_event_of_the_log_is_documented_and_no_other() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "falconq_cluster").rglob("*.py"))
    logged = set(re.findall(r'(?:log|\.(?:debug|info|warning|error|exception))\(\s*"([a-z]+(?:_[a-z]+)+)"', sources))
    documented = set(rows_of("reference/log-events.md"))
    assert "leader_elected" in logged
    assert not logged - documented, "add a row for each to docs/reference/log-events.md"
    assert not [event for event in documented if f'"{event}"' not in sources]


def test_every_error_has_a_remedy_and_is_retryable_by_its_status_as_the_page_says() -> None:
    for code in ERROR_CODES.values():
        assert code.remedy, code.code
        assert code.is_retryable == (code.status in (408, 429, 503)), code.code


async def test_the_example_of_an_error_is_what_a_node_answers() -> None:
    text = (DOCS / "reference/errors.md").read_text()
    example = json.loads(text[text.index("{") : text.index("}}") + 2])
    async with running_gateway() as rig, aiohttp.ClientSession() as session:
        body = {"message": 1, "colour": "red"}
        async with session.post(f"{rig.url}/v1/topics/t/messages", json=body) as response:
            answer = await response.json(content_type=None)
    assert answer == example | {"message": example["detail"]}


async def test_every_field_parameter_and_header_is_documented() -> None:
    text = "\n".join(site_text(path) for path in DOCS.rglob("*.md"))
    async with running_gateway() as rig:
        operations = [route.operation(method) for route in rig.gateway.router.routes for method in route.methods]
    parameters = [each.name for operation in operations for each in (*operation.parameters, *operation.headers)]
    for name in ProducerBody.__struct_encode_fields__:
        assert f'"{name}"' in text, name
    for name in (
        *PublishBody.__struct_encode_fields__,
        *parameters,
        *SETTINGS,
    ):
        assert f"`{name}`" in text, name


def bodies_in(kind: object, found: set[type[msgspec.Struct]]) -> None:
    """The structs of a type, and of all that they hold."""
    for part in get_args(kind):
        bodies_in(part, found)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind not in found:
        found.add(kind)
        for each in msgspec.structs.fields(kind):
            bodies_in(each.type, found)


async def test_every_field_of_every_body_is_named_in_a_guide() -> None:
    text = "\n".join(site_text(path) for path in DOCS.rglob("*.md"))
    async with running_gateway() as rig:
        operations = [route.operation(method) for route in rig.gateway.router.routes for method in route.methods]
    bodies: set[type[msgspec.Struct]] = set()
    for operation in operations:
        for kind in () if operation.body is None else operation.body.content.values():
            bodies_in(kind, bodies)
    names = {body.__name__ for body in bodies}
    assert {
        "PullBody",
        "AckBody",
        "ConsumerBody",
        "SeekBody",
        "RedriveBody",
        "LeaderBody",
        "MessageChangeBody",
    } <= names
    for body in bodies:
        for name in body.__struct_encode_fields__:
            assert f"`{name}`" in text or f'"{name}"' in text, f"{body.__name__}.{name}"


def test_the_clients_reference_explains_every_field() -> None:
    text = site_text(DOCS / "reference/python-client.md")
    assert "| `delivery_count` |" in text
    assert re.findall(r"^\| `(\w+)` \|.*\| +\|$", text, re.MULTILINE) == []


def test_the_tutorial_shows_the_files_of_its_application() -> None:
    shown = re.findall(r"^```python\n(.*?)^```$", (DOCS / "start/tutorial.md").read_text(), re.MULTILINE | re.DOTALL)
    files = {path.name: path.read_text() for path in (ROOT / "examples/shop").glob("*.py")}
    assert files.pop("test_shop.py").startswith(shown.pop())
    assert sorted(shown) == sorted(files.values())


def test_all_methods_are_in_the_clients_reference() -> None:
    text = site_text(DOCS / "reference/python-client.md")
    assert not [name for name in vars(Client) if name[0] != "_" and f"Client.{name}\n" not in text]


def test_links_between_documents_lead_somewhere() -> None:
    for document in DOCUMENTS:
        for target in LINK.findall(document.read_text() + site_text(document)):
            assert (document.parent / target).exists(), f"{document.name} links to {target}"


def test_every_make_target_that_a_document_names_has_a_recipe() -> None:
    text = "\n".join(document.read_text() for document in DOCUMENTS)
    named = set(re.findall(r"(?:`|^    )make ([a-z-]+)", text, re.MULTILINE))
    assert "run" in named
    assert named <= set(re.findall(r"^([a-z-]+):.*\n\t", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_the_index_leads_to_every_page() -> None:
    linked = set(LINK.findall((DOCS / "README.md").read_text()))
    assert not [page for page in linked if page.startswith("internals/")]
    assert "docs/internals/README.md" in LINK.findall((ROOT / "CONTRIBUTING.md").read_text())
    linked |= {f"internals/{page}" for page in ("README.md", *LINK.findall((DOCS / "internals/README.md").read_text()))}
    assert {page.relative_to(DOCS).as_posix() for page in DOCS.glob("*/*.md")} <= linked


def test_every_page_that_the_product_names_exists() -> None:
    files = [path for folder in ("falconq_cluster", "deploy", "k8s", "chaos") for path in (ROOT / folder).rglob("*")]
    texts = [path.read_bytes() for path in (*files, ROOT / "Makefile") if path.is_file() and path.suffix != ".pyc"]
    named = {name.decode() for text in texts for name in re.findall(rb"\bdocs/[a-z/-]+\.md", text)}
    assert named
    assert named <= {page.relative_to(ROOT).as_posix() for page in DOCS.glob("*/*.md")}


def test_paths_of_code_in_documents_exist() -> None:
    found = 0
    for document in DOCUMENTS:
        if document.name == "CHANGELOG.md":
            continue  # It tells of older trees.
        for path in CODE_PATH.findall(site_text(document)):
            if not path.endswith(".py") and not (path.endswith("/") and document.name in OF_THE_CODE):
                continue
            found += 1
            places = (ROOT / path, ROOT / "falconq_cluster" / path, ROOT / "falconq_cluster/server" / path)
            assert any(place.exists() for place in places), f"{document.name} names {path}, which is not there"
    assert found > 10


def slug(heading: str) -> str:
    """The anchor that a heading gets."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def test_anchors_of_links_are_headings() -> None:
    found = [(document, *link) for document in DOCUMENTS for link in ANCHOR.findall(site_text(document))]
    assert found
    for document, target, anchor in found:
        page = (document.parent / target).resolve() if target else document
        assert anchor in {slug(heading) for heading in HEADING.findall(site_text(page))}, f"{document.name}: {anchor}"
