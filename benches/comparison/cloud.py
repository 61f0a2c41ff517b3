"""Conditions like a cloud's, for all systems alike: a round trip between zones, and a limited disk for each host. Needs root."""

import ctypes
import fcntl
import multiprocessing
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path

from .commands import require, run
from .systems import System

ROUND_TRIP_SECONDS = 0.001
DISK_OPERATIONS, DISK_BYTES = 3000, 125_000_000
CLONE_NEWNET, TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x40000000, 0x400454CA, 0x1, 0x1000
DEVICE, TABLE, MTU = "zones", 100, 65_000


def delay(device: int) -> None:
    """Returns each packet to the kernel a round trip later. Unlike netem, a TUN device is in nearly every kernel."""
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    packets: deque[tuple[float, bytes]] = deque()
    while True:
        if select.select([device], [], [], max(0, packets[0][0] - time.monotonic()) if packets else None)[0]:
            packets.append((time.monotonic() + ROUND_TRIP_SECONDS, os.read(device, MTU)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])


class Zones:
    """Moves this process into a network namespace of its own, so it must precede the systems, and outlive them."""

    def __init__(self, stack: ExitStack) -> None:
        require("ip", "iproute2")
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            sys.exit("error: cannot create a network namespace")
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
        for name, value in {"route_localnet": 1, "accept_local": 1, "rp_filter": 0}.items():
            for scope in ("all", DEVICE):
                Path(f"/proc/sys/net/ipv4/conf/{scope}/{name}").write_text(str(value))
        commands = [
            f"link set lo mtu {MTU} up", f"link set {DEVICE} mtu {MTU} txqueuelen 10000 up",
            f"route add 127.0.0.1 dev {DEVICE} src 127.0.0.1 table {TABLE}",
            # The rules for single ports must come before this one.
            "rule add pref 2 lookup local", "rule del pref 0",
        ]
        run("ip", "-batch", "-", text="\n".join(commands))
        relay = multiprocessing.get_context("fork").Process(target=delay, args=(device,))
        relay.start()
        stack.callback(relay.join)
        stack.callback(relay.kill)
        # If the relay dies, the device must stay and drop the packets. Otherwise they would pass without a delay.
        stack.callback(os.close, device)

    def apply(self, system: System) -> None:
        for port in system.remote_ports:
            run("ip", *f"rule add pref 1 iif lo ipproto tcp dport {port} lookup {TABLE}".split())

    def forget(self, system: System) -> None:
        for port in system.remote_ports:
            run("ip", *f"rule del pref 1 iif lo ipproto tcp dport {port} lookup {TABLE}".split())


class Cloud(Zones):
    """Also limits the writes of each host's processes."""

    def __init__(self, stack: ExitStack, home: Path) -> None:
        super().__init__(stack)
        self.groups = stack.enter_context(ExitStack())
        disk = Path(f"/sys/dev/block/{os.major(home.stat().st_dev)}:{os.minor(home.stat().st_dev)}")
        if not disk.exists():
            sys.exit(f"error: {home} is not on a block device; set TMPDIR")
        self.disk = (disk / ("../dev" if (disk / "partition").exists() else "dev")).read_text().strip()

    def apply(self, system: System) -> None:
        super().apply(system)
        for process in system.processes():
            with suppress(ProcessLookupError):
                (self.group(process.host) / "cgroup.procs").write_text(str(process.pid))

    def group(self, host: str) -> Path:
        root = Path("/sys/fs/cgroup/blkio")
        limits = {"blkio.throttle.write_iops_device": str(DISK_OPERATIONS), "blkio.throttle.write_bps_device": str(DISK_BYTES)}
        if not root.exists():
            root, limits = root.parent, {"io.max": f"wiops={DISK_OPERATIONS} wbps={DISK_BYTES}"}
        group = root / f"lakebed-compare-{host}"
        if not group.exists():
            group.mkdir()
            self.groups.callback(group.rmdir)
            for name, limit in limits.items():
                (group / name).write_text(f"{self.disk} {limit}")
        return group
