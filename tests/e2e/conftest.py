"""All tests in this folder share one browser, and therefore one event loop."""

from collections.abc import AsyncIterator, Generator

import pytest
import pytest_asyncio
from playwright.async_api import Browser

from tests.e2e.browser import launched
from tests.e2e.network import own_network


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    with own_network():
        return (yield)


pytest_runtest_call = pytest_runtest_teardown = pytest_runtest_setup


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser() -> AsyncIterator[Browser]:
    async with launched() as running:
        yield running
