"""Runs commands, and confines a test to its own Linux namespaces."""

import ctypes
import os
import platform
import shlex
import struct
import subprocess
import sys
import time

TIMEOUT_S = 120
# The kernel kills such a process when the thread that started it ends.
EXIT_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]
UNSHARE = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
# The numbers of fsync and fdatasync.
SYNC_CALLS = {"x86_64": (74, 75), "aarch64": (82, 83)}


class Failure(Exception):
    """A command has failed, or the cluster has not reached an expected state."""


def run(line, *arguments, **options):
    """Runs a command that must succeed, and returns its output. Only `line` is split into words."""
    command = [*shlex.split(line), *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, **options)
    if result.returncode != 0:
        raise Failure(f"`{shlex.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout


def wait_until(description, condition, timeout_s=TIMEOUT_S, interval_s=0.2):
    """Returns the first true value of `condition`."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {timeout_s} s while waiting for {description}")
        time.sleep(interval_s)
    return value


def enter_namespaces():
    """Restarts this program in new network, mount and PID namespaces. Returns False if that is not permitted.

    When the program ends, the kernel then removes its processes, mounts, loop devices and firewall rules.
    """
    if not os.environ.pop("PACSVAULT_IN_NAMESPACES", None):
        if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode != 0:
            return False
        command = [*EXIT_WITH_PARENT, *UNSHARE, sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, os.environ | {"PACSVAULT_IN_NAMESPACES": "1"})
    os.environ["PATH"] += ":/usr/sbin"
    # The names of network namespaces and libfaketime's semaphores must not collide with those of other runs.
    for path in ["/run/netns", "/dev/shm"]:
        run("mount -t tmpfs -o X-mount.mkdir tmpfs", path)
    run("ip link set lo up")
    return True


def disable_fsync():
    """Makes fsync and fdatasync succeed without effect in this thread and its future children. See seccomp(2)."""
    load_word = 0x20
    jump_if_equal = 0x15
    return_value = 0x06
    allow = 0x7FFF0000
    errno_zero = 0x00050000
    set_seccomp = 22
    filter_mode = 2
    fsync, fdatasync = SYNC_CALLS[platform.machine()]
    instructions = [
        (load_word, 0, 0, 0),
        (jump_if_equal, 2, 0, fsync),
        (jump_if_equal, 1, 0, fdatasync),
        (return_value, 0, 0, allow),
        (return_value, 0, 0, errno_zero),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    if ctypes.CDLL(None).prctl(set_seccomp, ctypes.c_ulong(filter_mode), program) != 0:
        raise Failure("cannot install the seccomp filter")
