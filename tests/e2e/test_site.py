"""The site of docs/, as `make site` builds it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.clients.tools import modules_with
from tests.e2e.browser import browsing, shared_loop

ROOT = Path(__file__).parents[2]
BUILD = (sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir")
FIRST_PAGES = {
    "install": "start/install",
    "docker": "start/install",
    "retry": "guides/retries",
    "timeout": "guides/workers",
    "result": "guides/results",
    "cron": "guides/schedules",
    "authentication": "operate/security",
    "unique": "guides/unique-jobs",
    "cancel": "guides/retries",
    "progress": "guides/retries",
    "django": "clients/django",
    "outbox": "guides/outbox",
    "sentry": "clients/middleware",
    "backup": "operate/backup",
}
"""What a stranger searches for, and the page that must come first."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A link or an anchor that leads nowhere fails it, and so does a page that the index leaves out."""
    directory = tmp_path_factory.mktemp("site")
    environment = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(
        [*BUILD, str(directory)], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return directory


@shared_loop
async def test_a_reader_without_a_network_finds_the_right_page_first_and_opens_it(browser: Browser, site: Path) -> None:
    async with browsing(browser, f"{site.as_uri()}/") as (page, complaints):
        await page.goto(f"{site.as_uri()}/index.html")
        search, first = page.get_by_role("textbox", name="Search"), page.locator(".md-search-result__item").first
        for word, wanted in FIRST_PAGES.items():
            await search.fill(word[:-1])
            await search.press(word[-1])  # The site searches when a key is released.
            found = first.locator(f'a[href*="?h={word}"]').first  # An earlier word's results have no such link.
            await expect(found, word).to_have_attribute("href", re.compile(rf"/{wanted}\.html"))
        await found.click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("Backup")
        assert (complaints.elsewhere, complaints.console) == ([], [])


def test_links_to_files_beside_the_documents_lead_to_pages_with_them(site: Path) -> None:
    for page, target in (
        ("internals/architecture", "../repository/tests/unit/test_architecture.py"),
        ("index", "repository/CONTRIBUTING"),
        ("repository/CONTRIBUTING", "../internals/architecture"),
    ):
        assert f'href="{target}.html' in (site / f"{page}.html").read_text()
        assert (site / page).parent.joinpath(f"{target}.html").exists()


def test_the_site_has_the_python_reference(site: Path) -> None:
    assert 'id="clientpublish"' in (site / "reference/python-client.html").read_text()


def test_the_site_has_the_typescript_reference_if_the_compiler_is_installed(site: Path) -> None:
    modules_with("typescript")
    assert 'id="workeroptions"' in (site / "reference/typescript-client.html").read_text()
