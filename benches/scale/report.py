"""Records the figures of each phase, prints them, and compares two runs."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from usage import Figures, Monitor
from workload import Table

# Sizes at the end of a phase. Other measures are peaks, or add up over the phases.
LEVELS = ("bucket_bytes", "pages")


def display(measure: str, value: float) -> str:
    return f"{value / 1e6:,.1f} MB" if measure.endswith("_bytes") else f"{round(value, 2):,}"


def show(name: str, figures: Figures) -> None:
    print(f"{time.strftime('%T')} {name}")
    for measure, values in figures.items():
        if parts := [f"{part} {display(measure, value)}" for part, value in sorted(values.items()) if value]:
            print(f"  {measure:<22}{', '.join(parts)}", flush=True)


class Report:
    def __init__(self, path: Path, setup: dict[str, object], disk_budget: int, monitor: Monitor, table: Table) -> None:
        self.path, self.setup, self.disk_budget, self.monitor, self.table = path, setup, disk_budget, monitor, table
        self.phases: dict[str, Figures] = {}
        self.total: Figures = {}
        self.previous = self.counters()
        self.save(complete=False)

    def counters(self) -> Figures:
        return {
            "seconds": {"all": time.monotonic()},
            "wal_bytes": {"all": self.table.wal_position()},
            "rows_updated": {"all": self.table.updated},
            **self.monitor.counters(),
        }

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        yield
        now = self.counters() | {"pages": self.table.pages()}
        figures: Figures = {}
        for measure, values in now.items():
            before = {} if measure in LEVELS else self.previous.get(measure, {})
            # A restore moves the WAL position back.
            figures[measure] = {part: round(max(value - before.get(part, 0), 0), 2) for part, value in values.items()}
            figures[measure].setdefault("all", round(sum(figures[measure].values()), 2))
        figures |= self.monitor.take_peaks()
        figures["peak_disk_to_budget"] = {"pageserver": round(figures["peak_disk_bytes"]["pageserver"] / self.disk_budget, 2)}
        self.previous, self.phases[name] = now, figures
        self.add_to_total(figures)
        show(name, figures)
        self.save(complete=False)

    def add_to_total(self, figures: Figures) -> None:
        for measure, values in figures.items():
            total = self.total.setdefault(measure, {})
            if measure in LEVELS:
                total.clear()
            for part, value in values.items():
                so_far = total.get(part, 0)
                total[part] = max(so_far, value) if measure.startswith("peak_") else round(so_far + value, 2)

    def save(self, complete: bool) -> None:
        result = {"setup": self.setup, "complete": complete, "phases": self.phases, "total": self.total}
        self.path.write_text(json.dumps(result, indent=2, default=str) + "\n")


def compare(small_path: Path, large_path: Path) -> None:
    small, large = (json.loads(path.read_text()) for path in (small_path, large_path))
    for name, value in small["setup"].items():
        if value != large["setup"].get(name):
            print(f"{name}: {value} against {large['setup'].get(name)}")
    sections = [(name, figures, large["phases"][name]) for name, figures in small["phases"].items() if name in large["phases"]]
    if small["complete"] and large["complete"]:
        sections.append(("total", small["total"], large["total"]))
    else:
        print("A run is incomplete, so totals are not compared.")
    for name, first, second in sections:
        print(name)
        for measure in first | second:
            pair = first.get(measure, {}), second.get(measure, {})
            for part in sorted(pair[0] | pair[1]):
                a, b = (values.get(part, 0) for values in pair)
                if (a or b) and (name == "total" or part in ("all", "pageserver")):
                    ratio = f"{b / a:.2f}" if a else "-"
                    print(f"  {measure:<22}{part:<12}{display(measure, a):>14}{display(measure, b):>14}{ratio:>9}")
