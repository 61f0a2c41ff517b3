"""The checker of tests/deployment/soak, and its self-test. docs/internals/verification.md states the rules.

Each writer increments its own counter, and adds a unique token to a ledger in the same transaction. A read returns every
counter with its last token. The ledger at the end of a timeline decides which writes took effect.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

# These faults may delay the clients of main, but must give them no error.
KEEP_SESSIONS = re.compile(r"start|(drain|handover|move)-.*|.*-(controller|safekeeper|pageserver|store|warmer)")
JUDGED_SECONDS = 1800
GROWTH = 1.2
SLACK = {"memory": 16, "descriptors": 16, "disk": 48}
# The rule, and the evidence.
Violations = Iterator[tuple[str, object]]


@dataclass
class Event:
    client: str
    action: str
    start: float
    end: float = 0
    # For each writer, its counter and token. In a ledger, all its tokens.
    state: dict[str, list[int]] = field(default_factory=dict)
    timeline: str = "main"
    session: int = 0
    # The start time of the postmaster.
    compute: float = 0
    # A primary's end of WAL after the snapshot, or a replica's replay LSN before it.
    lsn: int = 0
    in_recovery: bool = False
    intact: bool = True
    error: str = ""
    date: str = ""

    @property
    def token(self) -> int:
        return token_at(self.start)

    @property
    def wants_replica(self) -> bool:
        return self.client.startswith("replica")


class Fault(NamedTuple):
    kind: str
    began: float
    healed: float
    recovered: float
    host: str = ""
    date: str = ""


class Sample(NamedTuple):
    time: float
    resource: str
    role: str
    owner: str
    value: float


def token_at(time: float) -> int:
    return round(time * 1e6)


def succeeded(events: list[Event], *actions: str) -> list[Event]:
    return [event for event in events if event.action in actions and not event.error]


def first_beyond(events: list[Event], writer: str) -> dict[int, Event]:
    """Maps each value of the writer's counter to the first event that has a higher one."""
    first: dict[int, Event] = {}
    for event in events:
        first.update(dict.fromkeys(range(len(first), event.state[writer][0]), event))
    return first


def check_counter(writer: str, ledger: list[int], events: list[Event]) -> Violations:
    """The events are those of one timeline, in the order of their ends."""
    attempts = [event for event in events if event.action == "write" and event.client == writer]
    foreign = set(ledger) - {event.token for event in attempts}
    if foreign or len(set(ledger)) < len(ledger):
        yield "foreign or repeated commit", (events[0].timeline, writer, sorted(foreign)[:5])
    tokens = dict(enumerate([0, *ledger]))
    writes = succeeded(attempts, "write")
    yield from (("lost commit", write) for write in writes if tokens.get(write.state[writer][0]) != write.token)

    reads = [read for read in succeeded(events, "read", "head") if writer in read.state]
    acknowledged = first_beyond(writes, writer)
    logged = first_beyond(sorted((read for read in reads if read.lsn and not read.in_recovery), key=lambda read: read.lsn), writer)
    seen: dict[tuple[str, int], int] = {}
    for read in reads:
        n, token = read.state[writer]
        if tokens.get(n) != token:
            yield f"{read.action} has a commit that did not survive", (writer, read)
        if token > token_at(read.end):
            yield f"{read.action} has a later commit", (writer, read)
        if read.action == "read" and n < seen.get((read.client, read.session), 0):
            yield "session went back", (writer, read)
        seen[read.client, read.session] = n
        if read.in_recovery:
            if n in logged and logged[n].lsn <= read.lsn:
                yield "replica misses a replayed commit", (writer, read, logged[n])
        elif n in acknowledged and acknowledged[n].end < read.start:
            yield f"stale {read.action}", (read, acknowledged[n])


def check_data(events: list[Event]) -> Violations:
    timelines: dict[str, list[Event]] = defaultdict(list)
    for event in events:
        timelines[event.timeline].append(event)
    forks = succeeded(events, "fork")
    for fork in forks:
        # The counters of main's writers are a read of main during the command. The branch's own must start at zero.
        inherited = [read.state | {"branch": [0, 0]} for read in succeeded(timelines[fork.timeline], "read")]
        timelines["main"] += [replace(fork, action="head", state=state) for state in inherited[:1]]
        if any(state != inherited[0] for state in inherited):
            yield "inherited data changed", fork
    for name in ["main", *(fork.timeline for fork in forks)]:
        history = sorted(timelines[name], key=lambda event: event.end)
        if ledgers := succeeded(history, "ledger"):
            for writer, ledger in ledgers[-1].state.items():
                yield from check_counter(writer, ledger, history)
        else:
            yield "no final ledger", name
    for read in succeeded(events, "read"):
        if not read.intact:
            yield "tables disagree", read
        if read.in_recovery != read.wants_replica:
            yield "wrong kind of compute", read


def stalled(events: list[Event], clients: list[str], since: float, until: float) -> list[str]:
    """Returns the clients that neither wrote nor read a commit from that period."""
    recent = succeeded([event for event in events if since < event.end <= until], "read", "write")
    active = {event.client for event in recent if any(token > token_at(since) for _, token in event.state.values())}
    return [client for client in clients if client not in active]


def is_expected(failed: Event, faults: list[Fault]) -> bool:
    if failed.wants_replica and "conflict with recovery" in failed.error:
        return True
    # Every client has the right password.
    if "authenticat" in failed.error:
        return False
    kinds = [fault.kind for fault in faults if fault.began <= failed.end and failed.start <= fault.recovered]
    if failed.timeline != "main":
        return any(kind != "start" for kind in kinds)
    return any(failed.wants_replica if kind == "crash-reader" else not KEEP_SESSIONS.fullmatch(kind) for kind in kinds)


def check(events: list[Event], faults: list[Fault], clients: list[str]) -> Violations:
    yield from check_data(events)
    yield from ((f"unexpected error: {event.error}", event) for event in events if event.error and not is_expected(event, faults))
    for fault in faults:
        if waiting := stalled(events, clients, fault.healed, fault.recovered):
            yield "no progress", (waiting, fault)


def check_resources(samples: list[Sample], services: list[str]) -> tuple[list[str], list[str]]:
    """Returns a table, with the judged series and the longest of each role, and the findings."""

    def duration(series: list[Sample]) -> float:
        return series[-1].time - series[0].time

    def level(series: list[Sample], third: int, quartile: int = 1) -> float:
        """The lower quartile ignores the peaks of branches, compactions and WAL segments."""
        values = sorted(sample.value for sample in series[len(series) * third // 3 : math.ceil(len(series) * (third + 1) / 3)])
        return values[len(values) * quartile // 4]

    grouped: dict[tuple[str, str, str], list[Sample]] = defaultdict(list)
    for sample in samples:
        grouped[sample.resource, sample.role, sample.owner].append(sample)
    row = ("{:>13}" * 8).format
    table, findings = [], []
    longest: dict[tuple[str, str], list[Sample]] = {}
    for (resource, role, owner), series in sorted(grouped.items(), key=lambda item: -duration(item[1])):
        first, middle, last = (round(level(series, third)) for third in range(3))
        # Shards and leaders move, so a process may return to an earlier level. Under a steady leak, the middle third is the higher one.
        limit = max(middle, level(series, 0, quartile=3)) * GROWTH + SLACK[resource]
        verdict = "not judged" if duration(series) < JUDGED_SECONDS else "grows" if last > limit else "level"
        if longest.setdefault((resource, role), series) is series or verdict != "not judged":
            table.append(row(resource, role, owner, round(duration(series) / 60), first, middle, last, verdict))
        if verdict == "grows":
            findings.append(f"{resource} of {role} {owner} grew from {middle} to {last}")
    rounds = max(map(len, grouped.values()), default=0)
    findings += [f"no {role} ran throughout" for role in services if len(longest.get(("memory", role), [])) < rounds]
    return [row("resource", "role", "process", "minutes", "first third", "middle third", "last third", ""), *sorted(table)], findings


def self_test() -> None:
    """Each case adds events to a correct history, and must break exactly the given rule."""

    def write(at: float, n: int, client: str = "w", timeline: str = "main") -> Event:
        return Event(client, "write", at, at + 0.5, {client: [n, token_at(at)]}, timeline, compute=2)

    def read(at: float, n: int, compute: int = 2) -> Event:
        return Event("r", "read", at, at + 0.1, {"w": [n, token_at(n)]}, session=token_at(at), compute=compute)

    def replica(at: float, n: int, lsn: int) -> Event:
        return replace(read(at, n), client="replica", in_recovery=True, lsn=lsn, session=0)

    def ledger(*times: float, writer: str = "w", timeline: str = "main") -> Event:
        return Event("final", "ledger", 99, 99, {writer: [token_at(at) for at in times]}, timeline)

    def branch(at: float, *counters: int) -> list[Event]:
        reads = [replace(read(9, n), timeline="b") for n in counters]
        return [Event("branch", "fork", at, at + 0.1, timeline="b"), *reads, ledger(writer="branch", timeline="b")]

    def expect(rule: str, *events: Event, fault: str = "kill-agent", clients: tuple[str, ...] = ()) -> None:
        correct = [write(1, 1), write(2, 2), replace(read(3, 2), lsn=20), ledger(1, 2)]
        found = [name for name, _ in check([*correct, *events], [Fault(fault, 4, 30, 40)], list(clients))]
        assert found == ([rule] if rule else []), f"expected {rule!r}, found {found} in {events}"

    unknown = Event("w", "write", 5, 6, error="closed")
    expect("", read(2.1, 1), read(2.2, 2), replica(50, 1, 19), unknown, *branch(3, 2, 2))
    expect("", unknown, ledger(1, 2, 5))
    expect("lost commit", write(5, 3))
    expect("lost commit", write(5, 3), write(6, 3), ledger(1, 2, 6))
    expect("lost commit", *branch(3, 2), write(10, 1, "branch", "b"))
    expect("foreign or repeated commit", ledger(1, 2, 2))
    expect("foreign or repeated commit", *branch(3, 2), ledger(1, writer="branch", timeline="b"))
    expect("read has a commit that did not survive", read(5, 3))
    expect("read has a later commit", read(1.6, 2))
    expect("stale read", read(5, 1))
    expect("stale read", read(5, 1, compute=3))
    expect("stale read", read(5, 1, compute=1))
    expect("session went back", replica(5, 2, 0), replica(6, 1, 0))
    expect("replica misses a replayed commit", replica(5, 1, 20))
    expect("wrong kind of compute", replace(read(5, 2), client="replica"))
    expect("tables disagree", replace(read(5, 2), intact=False))
    expect("stale head", *branch(3, 1))
    expect("head has a later commit", *branch(1.6, 2))
    expect("inherited data changed", *branch(1.6, 1, 2))
    expect("no final ledger", *branch(3, 2)[:-1])
    expect("unexpected error: closed", replace(unknown, start=41, end=42))
    for kind in "start", "drain-agent", "freeze-controller", "crash-reader":
        expect("unexpected error: closed", unknown, fault=kind)
    expect("unexpected error: cannot authenticate", replace(unknown, error="cannot authenticate"))
    expect("", write(35, 3), ledger(1, 2, 35), clients=("w",))
    expect("no progress", replica(35, 2, 20), clients=("replica",))

    # A sawtooth, a leak, a leak in a short run, and a leak that restarts would hide.
    for minutes, period, lifetime, findings in (60, 7, 60, 0), (60, 60, 60, 1), (20, 60, 60, 0), (60, 20, 20, 1):
        samples = [Sample(60 * at, "memory", "agent", str(at // lifetime), 50 + 3 * (at % period)) for at in range(minutes)]
        samples += [Sample(60 * at, "disk", "agent", "all", 1) for at in range(minutes)]
        assert len(check_resources(samples, ["agent"])[1]) == findings, (minutes, period, lifetime)

    # A second shard that is absent in the middle third, without and with a leak.
    for leak in 0, 3:
        samples = [Sample(60 * at, "memory", "pageserver", "1", (60 if at < 6 or 18 < at < 36 else 110) + leak * at) for at in range(60)]
        assert len(check_resources(samples, ["pageserver"])[1]) == bool(leak), leak
