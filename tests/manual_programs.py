"""`.ci/run manual`: the Python of all pages has correct types, and each page names the packages that it needs."""

import re
import shutil
import sys

from tests.deploy.tools import ROOT, tool
from tests.tutorial import FENCED, INDENTED, activated, programs, shell, tutorial, wheel  # noqa: F401 (fixtures)
from tools.site.generate import site_text

IMPORTED = re.compile(r"^(?:from|import) (\w+)(?=[\w.]*(?: import |$))", re.MULTILINE)


def test_a_page_names_each_package_that_its_programs_need_beside_the_product(wheel, tmp_path):  # noqa: F811
    listing = "import importlib.metadata as m; print(*m.packages_distributions())"
    installed = shell(f"python -c '{listing}'", tmp_path, activated(wheel.parent, wheel)).split()
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")):
        prose = INDENTED.sub("", FENCED.sub("", site_text(page))).lower()
        needed = set(IMPORTED.findall("".join(programs(page)))) - {*sys.stdlib_module_names, *installed}
        assert {name for name in needed if name not in prose} == set(), page


def test_the_manuals_programs_pass_a_strict_type_check(tutorial, tmp_path):  # noqa: F811
    shop, environment = shutil.copytree(tutorial[0], tmp_path / "shop"), tutorial[1]
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")):
        if page.parent.name == "guides" and page.stem != "recipes":  # Its blocks are one program.
            (shop / f"guide_{page.stem.replace('-', '_')}.py").write_text("".join(FENCED.findall(page.read_text())))
            continue
        whole = ""
        for number, text in enumerate(programs(page)):
            if "@worker." in text and "falconq_cluster" not in text:
                text = whole + text  # noqa: PLW2901 (it continues the program before it)
            if re.search(r"^from falconq_cluster\.(client|testing)", text, re.MULTILINE):
                whole = text
                (shop / f"{page.stem.replace('-', '_')}_{number}.py").write_text(text)
    (shop / "mypy.ini").write_text(
        "[mypy]\n[mypy-asgiref.*,django.*,flask.*,psycopg.*,sentry_sdk.*,sqlalchemy.*]\nignore_missing_imports = true\n"
        # This page defines one model twice, with two libraries that are not installed here.
        "[mypy-guide_outbox]\ndisable_error_code = misc, no-redef\n"
    )
    (shop / "mistakes.py").write_text(
        "from billing import bill\nfrom falconq_cluster.client import Client\n"
        "Client().worker('a', 'b', message_type=int).handler(bill)  # type: ignore[type-var]\n"
        "Client().publish('a', 1, colour='red')  # type: ignore[call-arg]\n"
        "text: str = Client().publish('a', 1).id\n"
    )
    printed = shell(f"{tool('mypy')} --strict --python-executable $(command -v python) .", shop, environment)
    assert int(re.search(r"in (\d+) source files", printed)[1]) > 20
