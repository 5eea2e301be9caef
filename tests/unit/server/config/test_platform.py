"""A hint that the system lacks, refuses or shortens is never an error."""

import errno
import os
import re
import socket
from pathlib import Path

import pytest

from falconq_cluster.server.config import platform


class Emulated(socket.socket):
    """QEMU treats each option of TCP as an integer."""

    def getsockopt(self, *arguments):
        return super().getsockopt(*arguments)[:4]


def refuse(*_arguments):
    raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))


class Refusing(socket.socket):
    getsockopt = setsockopt = refuse


@pytest.mark.parametrize("kind", [Emulated, Refusing])
def test_a_silence_that_the_system_does_not_tell_is_zero(kind):
    with kind() as connected:
        assert platform.silence_ms(connected) == 0


def test_an_option_that_is_unknown_or_refused_does_not_keep_the_others_from_being_set(monkeypatch):
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    with socket.socket() as tuned:
        platform.tune_tcp(tuned, TCP_KEEPIDLE=5, TCP_KEEPCNT=-1, SO_KEEPALIVE=1, TCP_NODELAY=1)
        assert tuned.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert tuned.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_a_file_is_synced_also_without_fdatasync_and_a_failure_is_raised(monkeypatch):
    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.setattr(os, "fsync", refuse)
    with pytest.raises(OSError, match="Invalid argument"):
        platform.sync_data(0)


def test_no_other_module_of_a_node_asks_for_the_system_or_uses_a_call_of_linux():
    own = Path(platform.__file__)
    files = [file for file in own.parents[1].rglob("*.py") if file != own]
    asks = re.compile(r"sys\.platform|platform\.\w+\(|os\.(fdatasync|posix_|sched_)|select\.\w|socket\.TCP_")
    assert files
    assert [file.name for file in files if asks.search(file.read_text())] == []
