"""A block device for each host, limited like a cloud's volume. Needs root, Linux 6.2 and cgroup v1."""

import ctypes
import fcntl
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from .cloud import DISK_BYTES, DISK_OPERATIONS
from .commands import run

BLKIO = Path("/sys/fs/cgroup/blkio")
CLONE_NEWNS, LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x20000, 0x4C80, 0x4C81
VOLUME_BYTES = 64 << 30
PERIOD_SECONDS = 0.25


def own_group(controller: str) -> Path:
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return Path("/sys/fs/cgroup", controller + next(path for _, name, path in lines if name == controller))


def fair_share(total: float, used: list[float]) -> float:
    """The limit for each user that gives the busy ones all that the others leave."""
    for position, amount in enumerate(sorted(used)[:-1]):
        if amount >= total / (len(used) - position):
            return total / (len(used) - position)
        total -= amount
    return total


@dataclass
class Budget:
    """The kernel limits reads, flushed writes and background writeback separately, so this divides one rate among them."""

    per_second: float
    counted: list[int]
    debt: float = 0

    def next_limit(self, counted: list[int], seconds: float) -> int:
        rates = [max(0, now - before) / seconds for now, before in zip(counted, self.counted)]
        self.counted, self.debt = counted, max(0, self.debt + (sum(rates) - self.per_second) * seconds)
        return round(fair_share(max(self.per_second - self.debt, self.per_second / 4), rates))


@dataclass
class Volume:
    device: Path
    # The control group of all processes. Background writeback belongs to the root, so a commit never waits behind all of it.
    group: Path
    budgets: dict[str, Budget] = field(default_factory=dict)

    def number(self) -> str:
        return (self.device / "dev").read_text().strip()

    def traffic(self) -> list[int]:
        """Reads, their bytes, writes and their bytes."""
        counts = list(map(int, (self.device / "stat").read_text().split()))
        return [counts[0], counts[2] * 512, counts[4], counts[6] * 512]

    def counted(self, unit: str) -> list[int]:
        """By reads, by the processes' own writes, and by background writeback."""
        read, written = self.traffic()[unit == "bps" :: 2]
        lines = (self.group / f"blkio.throttle.{'io_service_bytes' if unit == 'bps' else 'io_serviced'}").read_text().splitlines()
        own = sum(int(line.split()[2]) for line in lines if line.startswith(f"{self.number()} Write "))
        return [read, own, written - own]

    def limit_dirty_pages(self, memory_bytes: int) -> None:
        """As on a host with that memory. Under cgroup v1, the kernel's thresholds are those of the whole machine."""
        for name, value in {"max_bytes": memory_bytes // 5, "min_bytes": memory_bytes // 5, "strict_limit": 1}.items():
            (self.device / "bdi" / name).write_text(str(value))

    def limit(self, share: float) -> None:
        self.budgets = {unit: Budget(rate * share, self.counted(unit)) for unit, rate in {"iops": DISK_OPERATIONS, "bps": DISK_BYTES}.items()}

    def adjust(self, seconds: float) -> None:
        for unit, budget in self.budgets.items():
            rule = f"{self.number()} {budget.next_limit(self.counted(unit), seconds)}"
            for group, direction in ((self.group, "read"), (self.group, "write"), (BLKIO, "write")):
                (group / f"blkio.throttle.{direction}_{unit}_device").write_text(rule)


class Volumes:
    """Must precede the servers, and outlive them. A volume's files are sparse images in `home`."""

    def __init__(self, stack: ExitStack, home: Path) -> None:
        if not BLKIO.is_dir():
            sys.exit("error: volumes need the blkio controller of cgroup v1")
        if ctypes.CDLL(None).unshare(CLONE_NEWNS):
            sys.exit("error: cannot create a mount namespace")
        run("mount", "--make-rprivate", "/")
        self.stack, self.home, self.group = stack, home, BLKIO / f"lakebed-volumes-{os.getpid()}"
        self.by_host: dict[str, Volume] = {}
        self.group.mkdir()
        stack.callback(self.group.rmdir)
        stack.callback((own_group("blkio") / "cgroup.procs").write_text, "0")
        (self.group / "cgroup.procs").write_text("0")

    def mount(self, host: str, directory: Path) -> None:
        """Moves a directory to a new device, whose limits end with it."""
        image, control = self.home / f"{host}.volume", self.stack.enter_context(Path("/dev/loop-control").open("rb"))
        with image.open("wb") as file:
            file.truncate(VOLUME_BYTES)
        number = fcntl.ioctl(control, LOOP_CTL_ADD, -1)
        self.stack.callback(fcntl.ioctl, control, LOOP_CTL_REMOVE, number)
        run("losetup", "--direct-io=on", f"/dev/loop{number}", image)
        # While it is open or mounted, detaching only marks it to be freed afterwards, which also happens if this process is killed.
        self.stack.enter_context(Path(f"/dev/loop{number}").open("rb"))
        run("losetup", "--detach", f"/dev/loop{number}")
        image.unlink()
        device = Path(f"/sys/block/loop{number}")
        # A cloud's volume has no cache to flush, and the kernel's usual read-ahead.
        for name, value in {"write_cache": "write through", "read_ahead_kb": "128", "max_sectors_kb": "256"}.items():
            (device / "queue" / name).write_text(value)
        run("mkfs.ext4", "-q", "-E", "assume_storage_prezeroed=1", f"/dev/loop{number}")
        directory.mkdir(exist_ok=True)
        contents = directory.rename(self.home / f"{host}.contents")
        directory.mkdir()
        run("mount", "-o", "noatime", f"/dev/loop{number}", directory)
        self.stack.callback(run, "umount", directory)
        (directory / "lost+found").rmdir()
        run("cp", "-aT", contents, directory)
        self.by_host[host] = Volume(device, self.group)

    def limit(self, share: float, unlimited: set[str]) -> None:
        """Until the stack unwinds. The servers then stop at full speed."""
        volumes, ended = [volume for host, volume in self.by_host.items() if host not in unlimited], threading.Event()

        def adjust() -> None:
            before = time.monotonic()
            while not ended.wait(PERIOD_SECONDS):
                now = time.monotonic()
                for volume in volumes:
                    volume.adjust(now - before)
                before = now
            for volume in volumes:
                volume.limit(1000)
                volume.adjust(1)

        for volume in volumes:
            volume.limit(share)
        self.stack.callback(self.stack.enter_context(ThreadPoolExecutor(1)).submit(adjust).result)
        self.stack.callback(ended.set)
