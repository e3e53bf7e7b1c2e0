"""Describes the hardware and software on which measurements are taken."""

import os
import platform
import re
from pathlib import Path

from . import ROOT, Failure
from .processes import run_program


def describe(data, options):
    """Returns a dict of the machine's properties. The disk is the one that holds `data`."""
    disk = " on ".join(first_line(["findmnt", "-n", "-o", "FSTYPE,SOURCE", "-T", data]).split())
    if disk.startswith(("tmpfs", "ramfs")):
        raise Failure(f"{data} is in memory, where a sync costs nothing: set CARGO_TARGET_DIR")
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    is_shared = b"librocksdb.so" in Path(options.binary).read_bytes()
    return {
        "processor": f"{os.cpu_count()} cores, {model[1] if model else platform.machine()}",
        "memory": f"{memory_bytes / 1024**3:.0f} GiB",
        "kernel": f"{platform.system()} {platform.release()}",
        "disk": disk,
        "system": platform.freedesktop_os_release()["PRETTY_NAME"],
        "tallykeep": f"{first_line([options.binary, '--version'])}, commit {_commit()}",
    } | ({"RocksDB": "a shared library, unlike in the packages"} if is_shared else {})


def first_line(command):
    """Returns the first line of a program's output, or "" if the program is missing or fails."""
    try:
        return run_program(command, timeout_s=20).partition("\n")[0].strip()
    except Failure:
        return ""


def _commit():
    commit = first_line(["git", "-C", ROOT, "rev-parse", "--short=10", "HEAD"])
    changed = first_line(["git", "-C", ROOT, "status", "--porcelain", "--untracked-files=no"])
    return commit + (" with changes" if changed else "")
