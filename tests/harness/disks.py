"""Small file systems that a test can fill. Requires root."""

import contextlib
import ctypes
import os
import shutil
import subprocess
import tempfile

from . import MIB

CLONE_NEWNS = 0x20000


def mount(sandbox, *arguments):
    """Runs `mount` with these arguments, and returns the mount point.

    The mount is in a private namespace, so it cannot outlive a test process that is killed. Only this thread sees it, and
    the threads and processes that it starts from now on.
    """
    assert ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) == 0, os.strerror(ctypes.get_errno())
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    path = sandbox.directory / "disk"
    path.mkdir()
    subprocess.run(["mount", *arguments, path], check=True)
    sandbox.cleanup.callback(subprocess.run, ["umount", "--lazy", path], check=True)
    return path


def fill_disk(directory, free_bytes=0):
    """Fills a disk until only `free_bytes` are free. If that is 0, also uses up the inodes."""
    with contextlib.suppress(OSError), open(f"{directory}/filler", "ab", 0) as filler:
        while (free := shutil.disk_usage(directory).free) > free_bytes:
            filler.write(bytes(min(free - free_bytes, MIB)))
    with contextlib.suppress(OSError):
        while not free_bytes:
            os.close(tempfile.mkstemp(dir=directory)[0])
