"""With this folder on the PYTHONPATH, each Python process lacks what it would lack on macOS.

The kernel and the compiled libraries remain those of Linux, so this is no substitute for a Mac.
"""

import asyncio  # noqa: F401 (these choose their code by `sys.platform`, and must find the real one)
import ctypes.util  # noqa: F401
import errno
import multiprocessing  # noqa: F401
import os
import platform
import resource
import select
import selectors
import signal
import socket
import sys
import sysconfig
import time
import urllib.request  # noqa: F401

MISSING = {
    os: (
        "fdatasync posix_fadvise posix_fallocate POSIX_FADV_ memfd_create MFD_ pidfd_open P_PIDFD eventfd pipe2 waitid"
        " sched_getaffinity sched_setaffinity splice copy_file_range getrandom"
        " O_PATH O_NOATIME"
    ),
    select: "epoll EPOLL POLLRDHUP",
    socket: (
        "TCP_INFO TCP_KEEPIDLE TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT TCP_DEFER_ACCEPT SO_PEERCRED SO_DOMAIN"
        " SO_PROTOCOL SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE"
    ),
    signal: "SIGRTMIN SIGRTMAX sigtimedwait sigwaitinfo pidfd_send_signal",
    time: "CLOCK_BOOTTIME",
    resource: "prlimit",
}
"""The beginnings of the names that each module lacks."""
HIDDEN = ("/proc", "/sys", "/dev/shm")
OPEN_FILES_DEFAULT, OPEN_FILES_MAX = 256, 10_240
SLEPT_S = 86_400
"""The clocks of uvloop and of `time.monotonic` differ on a Mac, because only the first one counts its sleep."""

real_getrlimit, real_setrlimit, real_access = resource.getrlimit, resource.setrlimit, os.access
real_monotonic, real_monotonic_ns = time.monotonic, time.monotonic_ns


def getrlimit(kind):
    soft, hard = real_getrlimit(kind)
    return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard


def setrlimit(kind, limits):
    if kind != resource.RLIMIT_NOFILE:
        return real_setrlimit(kind, limits)
    if not 0 <= limits[0] <= OPEN_FILES_MAX:
        raise ValueError("current limit exceeds maximum limit")
    hard = real_getrlimit(kind)[1]
    return real_setrlimit(kind, (min(limits[0], hard), hard))


def hide_folders(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(HIDDEN):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


sysconfig.get_config_vars()
sys.platform, platform.system = "darwin", lambda: "Darwin"
for module, beginnings in MISSING.items():
    for name in [name for name in vars(module) if name.startswith(tuple(beginnings.split()))]:
        delattr(module, name)
selectors.DefaultSelector = selectors.PollSelector
os.process_cpu_count = os.cpu_count
resource.getrlimit, resource.setrlimit = getrlimit, setrlimit
setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES_DEFAULT, resource.RLIM_INFINITY))
time.monotonic = lambda: real_monotonic() + SLEPT_S
time.monotonic_ns = lambda: real_monotonic_ns() + SLEPT_S * 10**9
os.access = lambda path, *more, **named: not str(path).startswith(HIDDEN) and real_access(path, *more, **named)
sys.addaudithook(hide_folders)
