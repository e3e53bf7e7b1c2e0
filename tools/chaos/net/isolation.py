"""Creates private network namespaces and mounts, which disappear with this process.

Only system calls are used, so neither `ip` nor iptables is needed. Each node gets a namespace with
one TUN device, and so does this process, which runs the clients. switch.py forwards packets between
the devices. The namespaces are anonymous, so the kernel removes each one when its last process
exits.

Sources: namespaces(7), user_namespaces(7), netdevice(7), and the kernel's
Documentation/networking/tuntap.rst."""

import ctypes
import fcntl
import os
import signal
import socket
import struct
from pathlib import Path

from tallykeep_testing import Failure

CLONE_NEWNS = 0x00020000
CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000
MS_BIND = 0x1000
MS_REC = 0x4000
MS_PRIVATE = 1 << 18
PR_SET_PDEATHSIG = 1

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
SIOCSIFFLAGS = 0x8914
SIOCSIFADDR = 0x8916
SIOCSIFNETMASK = 0x891C
SIOCSIFMTU = 0x8922
SIOCSIFTXQLEN = 0x8943
IFF_UP = 0x1
MTU_BYTES = 1500
# The length of a TUN device's queue. It is large, so that no packets are dropped while the switch
# process waits for a CPU.
QUEUE_PACKETS = 10_000

NETWORK = "10.77.0."
DEVICE = b"chaos"

_libc = ctypes.CDLL(None, use_errno=True)


def _call(name, *arguments):
    if getattr(_libc, name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def address(host):
    """Returns the IP address of `host`, which is a number from 1 to 254."""
    return f"{NETWORK}{host}"


def enter():
    """Moves this process into new namespaces. Returns None on success, or an error message."""
    # Test the setup in a throwaway child process first, because a half-finished setup cannot be
    # undone.
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            _enter()
            attach(1)
            os.write(writer, b"+")
        except OSError as error:
            os.write(writer, str(error).encode()[:500] or b"?")
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    with os.fdopen(reader, "rb") as file:
        reason = file.read().decode(errors="replace")
    if reason != "+":
        return reason or "the attempt failed without an error message"
    _enter()
    return None


def _enter():
    user, group = os.geteuid(), os.getegid()
    try:
        _call("unshare", CLONE_NEWNET | CLONE_NEWNS)
    except PermissionError:
        # An unprivileged user can be root in a new user namespace, if the system permits it.
        _call("unshare", CLONE_NEWUSER | CLONE_NEWNET | CLONE_NEWNS)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    _call("mount", b"none", b"/", None, MS_REC | MS_PRIVATE, None)


def attach(host):
    """Moves the main thread into a new network namespace, whose TUN device has the host's address.

    Returns the file descriptors of the namespace and of the device."""
    _call("unshare", CLONE_NEWNET)
    namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE, IFF_TUN | IFF_NO_PI))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:

        def configure(name, request, layout, *values):
            fcntl.ioctl(control, request, struct.pack(f"16s{layout}", name, *values))

        def pack_address(text):
            return struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(text))

        configure(b"lo", SIOCSIFFLAGS, "H22x", IFF_UP)
        configure(DEVICE, SIOCSIFADDR, "16s8x", pack_address(address(host)))
        configure(DEVICE, SIOCSIFNETMASK, "16s8x", pack_address("255.255.255.0"))
        configure(DEVICE, SIOCSIFMTU, "i20x", MTU_BYTES)
        configure(DEVICE, SIOCSIFTXQLEN, "i20x", QUEUE_PACKETS)
        configure(DEVICE, SIOCSIFFLAGS, "H22x", IFF_UP)
    return namespace, device


def bind_child(namespace=None):
    """Ties a forked child's lifetime to its parent, and moves the child into `namespace` if given.

    Call this in the child. Fork from the main thread, because the kernel kills the child as soon as
    the forking thread exits."""
    _call("prctl", PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if namespace is not None:
        _call("setns", namespace, CLONE_NEWNET)


def mount_memory(directory, size_bytes):
    """Mounts a small file system in memory, for this process and its children."""
    _mount("chaos", directory, b"tmpfs", 0, f"size={size_bytes},mode=700".encode())


def mount_over(path, file):
    """Bind-mounts `file` at `path`, for this process and its children."""
    _mount(file, path, None, MS_BIND, None)


def _mount(source, target, *arguments):
    try:
        _call("mount", os.fsencode(source), os.fsencode(target), *arguments)
    except OSError as error:
        raise Failure(f"cannot mount {source} at {target}: {error}") from error


def unmount(directory):
    _call("umount2", os.fsencode(directory), 0)
