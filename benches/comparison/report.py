"""The tables of a comparison."""

import itertools
import json
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from statistics import median

from .costs import MEASURES, Costs
from .workloads import ROWS

SIGNIFICANCE = 0.05


@dataclass
class Rounds:
    """The results of one row on one system."""

    name: str
    speeds: list[float] = field(default_factory=list)
    # Sums, because a median would omit work that falls into few rounds, such as a compaction.
    costs: Costs = field(default_factory=Counter)
    units: defaultdict[tuple[str, str], float] = field(default_factory=lambda: defaultdict(float))

    def add_costs(self, costs: Costs, units: float) -> None:
        self.costs.update(costs)
        for key in costs:
            self.units[key] += units

    def cost(self, key: tuple[str, str]) -> str:
        if key not in self.units:
            return ""
        each = self.costs[key] / self.units[key]
        return f"{each:,.{0 if each >= 100 else 1}f}"


def verdict(ratios: list[float]) -> str:
    """An exact, two-sided permutation test: between equal builds, each round's ratio is as likely as its inverse."""
    if 2 / 2 ** len(ratios) > SIGNIFICANCE:
        return "too few rounds to tell"
    logs = list(map(math.log, ratios))
    extreme = sum(abs(sum(flipped)) >= abs(sum(logs)) for flipped in itertools.product(*((log, -log) for log in logs)))
    if extreme / 2 ** len(logs) > SIGNIFICANCE:
        return "within the noise"
    return "faster" if sum(logs) > 0 else "slower"


def spread(values: list[float], form: str) -> str:
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def divide(own: list[float], other: list[float]) -> list[float]:
    return [mine / theirs for mine, theirs in zip(own, other, strict=True)]


def against(own: list[float], other: list[float]) -> str:
    ratios = divide(own, other)
    return f"{spread(ratios, '.2f')}, {verdict(ratios)}"


def line(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def heading(*titles: str) -> None:
    line(*titles)
    print("|---" * len(titles) + "|")


def print_speeds(row: str, baselines: list[Rounds], builds: list[Rounds]) -> None:
    form = ",.0f" if min(baselines[0].speeds) >= 100 else ".1f"
    for own in baselines:
        line(f"`{row}`" if own is baselines[0] else "", own.name, spread(own.speeds, form), *[""] * (len(baselines) + 1))
    for own in builds:
        ratios = ("" if own is other else against(own.speeds, other.speeds) for other in [*baselines, builds[0]])
        line("", own.name, spread(own.speeds, form), *ratios)


def print_json(row: str, baselines: list[Rounds], builds: list[Rounds]) -> None:
    for own, other in itertools.product(builds, baselines):
        ratios = divide(own.speeds, other.speeds)
        figures = {
            "per_second": median(own.speeds), "baseline_per_second": median(other.speeds),
            "ratio": median(ratios), "ratio_lowest": min(ratios), "ratio_highest": max(ratios),
        }
        names = {"bench": "compare", "row": row, "program": own.name, "against": other.name}
        print(json.dumps(names | {name: round(figure, 3) for name, figure in figures.items()}), flush=True)


def print_costs(rows: dict[str, list[Rounds]]) -> None:
    print()
    heading("Row, for each", "System", "Role", *MEASURES)
    for row, systems in rows.items():
        title = f"`{row}`, {ROWS[row]}"
        for system in systems:
            name = system.name
            for role in sorted({role for role, _ in system.costs}):
                line(title, name, role, *(system.cost((role, measure)) for measure in MEASURES))
                title = name = ""
