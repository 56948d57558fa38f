"""A link with a delay and a rate limit between two ranks, each in a network namespace of its own.

gloo chooses its own ports, so a TCP proxy cannot stand between ranks, and not every kernel has netem. Each rank instead
gets one end of a veth pair. This process holds the other ends, and forwards their Ethernet frames after the delay.
"""

from __future__ import annotations

import ctypes
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

INTERFACE = "eth0"
CLONE_NEWNET = 0x40000000
ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR = 3, 263, 15
MTU = 9000
MAX_FRAME_BYTES = 1 << 17
ISOLATED = "FOEDUS_DELAYED_LINK"


def isolate() -> None:
    """Restart this program in new user and network namespaces, unless it already runs there."""
    if ISOLATED not in os.environ:
        os.environ[ISOLATED] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv])  # noqa: S606


def start_link(delay_seconds: float, bytes_per_second: float) -> None:
    """Forward frames between the ranks until this process exits. Call ``isolate`` first."""
    ends = []
    for rank in range(2):
        _ip(f"link add name relay{rank} type veth peer name rank{rank}")
        _ip(f"link set relay{rank} mtu {MTU} up")
        end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)  # preserves segmentation and checksum offloading
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
        end.bind((f"relay{rank}", 0))
        ends.append(end)
    for source, target in (ends, ends[::-1]):
        frames: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        threading.Thread(target=_receive, args=(source, frames, delay_seconds, bytes_per_second), daemon=True).start()
        threading.Thread(target=_deliver, args=(frames, target), daemon=True).start()


def join_link(rank: int) -> str:
    """In a child of the process that started the link, move to a new namespace. Return the interface to use."""
    mover = ["sh", "-c", f"read go && ip link set rank{rank} netns {os.getpid()}"]
    with subprocess.Popen(mover, stdin=subprocess.PIPE) as outside:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        outside.communicate(b"\n")
    _ip(f"link set rank{rank} name {INTERFACE} mtu {MTU} up")
    _ip(f"address add 192.0.2.{rank + 1}/24 dev {INTERFACE}")
    return INTERFACE


def _receive(
    source: socket.socket, frames: queue.SimpleQueue[tuple[float, bytes]], delay: float, bytes_per_second: float
) -> None:
    busy_until = 0.0
    with suppress(OSError):  # a rank's exit removes its veth pair
        while True:
            frame = source.recv(MAX_FRAME_BYTES)
            busy_until = max(busy_until, time.monotonic()) + len(frame) / bytes_per_second
            frames.put((busy_until + delay, frame))


def _deliver(frames: queue.SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
    with suppress(OSError):
        while True:
            due, frame = frames.get()
            time.sleep(max(0.0, due - time.monotonic()))
            target.send(frame)


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
