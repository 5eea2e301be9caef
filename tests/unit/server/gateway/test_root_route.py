"""The first thing that somebody types leads further."""

from tests.unit.server.gateway.rig import Rig


async def test_a_browser_is_led_to_the_dashboard(rig: Rig) -> None:
    browser = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    async with rig.session.get(rig.url + "/", headers=browser) as response:
        assert (response.status, response.url.path, response.content_type) == (200, "/dashboard", "text/html")


async def test_a_program_gets_paths_that_all_answer(rig: Rig) -> None:
    async with rig.session.get(rig.url + "/") as response:
        links = await response.json()
        assert (await response.read()).endswith(b"}\n")
    paths = [value for value in links.values() if value.startswith("/")]
    assert len(paths) == 6
    for path in paths:
        async with rig.session.get(rig.url + path) as response:
            assert response.status == 200, path
