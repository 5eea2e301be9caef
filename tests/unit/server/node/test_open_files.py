"""The limit of open files: raised at the start, and kept apart from what clients may take."""

import resource

import pytest

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.node.resources.open_files import CONNECTIONS_MIN, RESERVED, OpenFiles, raise_limit


def test_clients_get_what_is_left_beside_the_reserve_and_not_more_than_is_wanted() -> None:
    files = OpenFiles(was=1024, limit=4096)
    assert files.connections(10_000) == 4096 - RESERVED
    assert files.connections(100) == 100


def test_a_limit_that_leaves_too_few_connections_refuses_the_start_and_says_what_to_do() -> None:
    least = RESERVED + CONNECTIONS_MIN
    assert OpenFiles(was=least, limit=least).connections(10_000) == CONNECTIONS_MIN
    with pytest.raises(ConfigurationError, match=f"may open {least - 1} files, a node needs {least}.*LimitNOFILE"):
        OpenFiles(was=least - 1, limit=least - 1).connections(10_000)


def test_the_soft_limit_is_raised_to_the_hard_one() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(512, before[1]), before[1]))
        files = raise_limit()
        assert files.was == min(512, before[1])
        assert files.limit == resource.getrlimit(resource.RLIMIT_NOFILE)[0] == before[1]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
