import pytest

from tests.cluster.walk.installation import installation_in


@pytest.fixture
def installation(tmp_path):
    with installation_in(tmp_path) as made:
        yield made
