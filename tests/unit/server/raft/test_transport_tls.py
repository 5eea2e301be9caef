"""Mutual TLS between members: who has no certificate of the cluster's authority, or one of another node, stays out."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from falconq_cluster.server import tls as tls_files
from falconq_cluster.server.tls import Tls
from tests.certificates import Authority
from tests.unit.server.raft.transport_rig import QUICK, Caller, Member, on_both_loops, started, stopped, until

DIRECTORIES: list[TemporaryDirectory[str]] = []


@pytest.fixture(autouse=True)
def _removed() -> Iterator[None]:
    yield
    while DIRECTORIES:
        DIRECTORIES.pop().cleanup()


def directory() -> Path:
    """A directory for one test; `on_both_loops` takes no fixtures."""
    DIRECTORIES.append(TemporaryDirectory())
    return Path(DIRECTORIES[-1].name)


def certified(authority: Authority, directory: Path, name: str, *names: str) -> Member:
    """A member whose certificate is made out to itself, or to `names`."""
    others = {"a": "b", "b": "a"}[name]
    return Member(name, others, tls=Tls(authority.write(directory / name, *(names or (name,))), lambda: 0))


def are_connected(a: Member, b: Member) -> bool:
    return a.transport.is_connected(b.name) and b.transport.is_connected(a.name)


@on_both_loops
async def test_members_of_one_authority_connect():
    authority, tmp_path = Authority(), directory()
    a, b = certified(authority, tmp_path, "a"), certified(authority, tmp_path, "b", "b.falconq.svc")
    await started(a, b)
    await until(lambda: are_connected(a, b))
    await stopped(a, b)


@on_both_loops
async def test_members_connect_although_no_temporary_file_can_be_written():
    authority, tmp_path = Authority(), directory()
    a, b = certified(authority, tmp_path, "a"), certified(authority, tmp_path, "b")
    with patch("tempfile.tempdir", str(tmp_path / "missing")):
        await started(a, b)
        await until(lambda: are_connected(a, b))
    await stopped(a, b)


@on_both_loops
async def test_a_certificate_of_another_node_or_authority_is_refused():
    authority, tmp_path = Authority(), directory()
    for b in (certified(authority, tmp_path, "b", "c"), certified(Authority(), tmp_path, "b")):
        a = certified(authority, tmp_path, "a")
        await started(a, b)
        await until(partial(are_refused, a, b))
        assert not are_connected(a, b)
        await stopped(a, b)


def are_refused(a: Member, b: Member) -> bool:
    return bool(a.events.refusals.get("b") or b.events.refusals.get("a"))


@on_both_loops
async def test_a_stranger_without_a_certificate_or_without_tls_gets_no_answer():
    authority, tmp_path = Authority(), directory()
    b = certified(authority, tmp_path, "b")
    await started(b)
    for data in (b"", bytes(100), b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500)):
        caller = await Caller.connected(b.address)
        caller.send_raw(data)
        await caller.ends()
        await caller.close()
    assert b.events.story == []
    await stopped(b)


@on_both_loops
async def test_the_oldest_silent_strangers_are_closed_once_too_many_are_in_their_handshake():
    tls = Tls(Authority().write(directory() / "b", "b"), lambda: 0)
    b = Member("b", "a", tls=tls, limits=replace(QUICK, pending_count_max=4, handshake_timeout_ms=600_000))
    await started(b)
    strangers = [await Caller.connected(b.address) for _ in range(10)]
    for each in strangers[:6]:
        await each.ends()
    assert len(b.transport._pending) == 4
    for each in strangers:
        await each.close()
    await until(lambda: not b.transport._pending)
    await stopped(b)


async def test_authorities_are_exchanged_without_a_pause(monkeypatch: pytest.MonkeyPatch):
    """First both authorities are trusted everywhere, then each node gets a certificate of the new one."""
    authority, tmp_path = Authority(), directory()
    monkeypatch.setattr(tls_files, "LOOK_MS", 0)
    following = Authority()
    both = authority.pem + following.pem
    a, b = certified(authority, tmp_path, "a"), certified(authority, tmp_path, "b")
    for member in (a, b):
        authority.write(tmp_path / member.name, member.name, trusted=both)
    following.write(tmp_path / "a", "a", trusted=both)
    await started(a, b)
    await until(lambda: are_connected(a, b))
    following.write(tmp_path / "b", "b")
    connection = b.transport.link("a", "main").current
    assert connection is not None
    connection.end("to connect again")
    await until(lambda: not are_connected(a, b))
    await until(lambda: are_connected(a, b))
    await stopped(a, b)


async def test_files_that_do_not_fit_leave_the_old_certificate_in_use(monkeypatch: pytest.MonkeyPatch):
    authority, tmp_path = Authority(), directory()
    monkeypatch.setattr(tls_files, "LOOK_MS", 0)
    files = authority.write(tmp_path / "a", "a")
    tls = Tls(files, lambda: 0)
    before = tls.server()
    files.key_file.write_text("being written")
    assert tls.server() is before
    files.key_file.unlink()
    assert tls.server() is before
    authority.write(tmp_path / "a", "a")
    assert tls.server() is not before
