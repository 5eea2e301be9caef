"""The dashboard's files come from the node, may be kept by browsers, and may load nothing from elsewhere."""

import re
from typing import Any

import pytest

from tests.unit.server.gateway.rig import Rig

MEMBERS = ("127.0.0.1:8082", "n3.example:8083", "[::1]:8084", "evil; script-src *", None)


async def test_the_page_names_files_that_are_there_and_are_kept_until_they_change(rig: Rig) -> None:
    async with rig.session.get(f"{rig.url}/dashboard") as response:
        page = await response.text()
    names = re.findall(r'(?:href|src)="dashboard/([^"]+)"', page)
    assert set(names) == {"style.css", "main.js"}
    for name in names:
        async with rig.session.get(f"{rig.url}/dashboard/{name}") as response:
            assert (response.status, response.headers["Cache-Control"]) == (200, "no-cache")
            known = {"If-None-Match": response.headers["ETag"]}
        async with rig.session.get(f"{rig.url}/dashboard/{name}", headers=known) as response:
            assert response.status == 304


@pytest.mark.parametrize("name", ["index.html", "..%2Fdocs.html", "dashboard.py", ""])
async def test_no_other_file_is_served(rig: Rig, name: str) -> None:
    async with rig.session.get(f"{rig.url}/dashboard/{name}") as response:
        assert (response.status, (await response.json(content_type=None))["code"]) == (404, "route_not_found")


async def test_the_page_may_reach_its_node_and_the_members_and_runs_only_files(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    status: dict[str, Any] = {"nodes": [{"httpAddress": address} for address in MEMBERS]}
    monkeypatch.setattr(rig.node, "status", lambda: status)
    async with rig.session.get(f"{rig.url}/dashboard") as response:
        policy = dict(part.strip().split(" ", 1) for part in response.headers["Content-Security-Policy"].split(";"))
    assert policy["connect-src"] == "'self' 127.0.0.1:8082 n3.example:8083"
    assert (policy["default-src"], policy["script-src"], policy["style-src"]) == ("'none'", "'self'", "'self'")
