"""A new route can't wait for the release check to be missed by the soak."""

from collections import Counter

from tests.soak.routes import ACTOR_ROUTES, SCRIPT_ROUTES, SHARD_ROUTES, UNUSED_ROUTES, documented_routes

NAMED = Counter([*SCRIPT_ROUTES, *ACTOR_ROUTES, *SHARD_ROUTES, *UNUSED_ROUTES])


async def test_the_soak_names_every_route():
    missing = sorted(documented_routes() - NAMED.keys())
    assert not missing, f"Use {missing} in a script of tests/soak/scripts, and name them in tests/soak/routes.py."


async def test_the_soak_names_no_route_twice_and_none_that_does_not_exist():
    assert NAMED - Counter(documented_routes()) == {}
