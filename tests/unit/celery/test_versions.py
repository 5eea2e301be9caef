"""An adapter refuses a library that is too old, and the extras name the same bounds."""

import tomllib

import pytest

from falconq_cluster.tasks import versions
from tests.history import ROOT


@pytest.mark.parametrize(("found", "is_refused"), [("5.3.6", True), ("5.4.0rc1", False), ("5.10.0", False)])
def test_a_library_that_is_too_old_is_refused_with_both_versions(monkeypatch, found, is_refused):
    monkeypatch.setattr(versions.metadata, "version", lambda _: found)
    if is_refused:
        with pytest.raises(ImportError, match=rf"needs celery 5\.4 or later, but {found} is installed"):
            versions.require_supported("celery")
    else:
        versions.require_supported("celery")


def test_the_extras_have_the_bounds_that_the_adapters_check():
    extras = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]["optional-dependencies"]
    stated = {each.partition(",")[0] for name in ("celery", "dramatiq", "taskiq") for each in extras[name]}
    checked = {f"{name}>={major}.{minor}" for name, (major, minor) in versions.OLDEST.items()}
    assert checked - stated == {"django-tasks>=0.12"}
