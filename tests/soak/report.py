"""Compares the fault-free periods of a run, checks their throughput, and plots the whole run."""

import bisect
import collections
import itertools
import math
import statistics

from harness import MIB

from .flows import CONTINUOUS
from .history import FAULT_FREE
from .streams import BATCH, LIMITED

GROWTH_MAX = 0.2
# In a fault-free period, the bulk queues must reach this share of the rate that their producer offers.
OFFERED_SHARE_MIN = 0.9
# The other traffic is lighter and comes in bursts, so it only has to reach this share of its rate in the first period.
FIRST_SHARE_MIN = 0.5
PLOT_POINTS = 120
PANELS = {
    "memory": "Resident memory, MiB",
    "disk": "Disk space of the store, MiB",
    "CPU": "CPU time of all nodes per message sent, ms",
    "latency": "Latency, ms",
    "throughput": "Messages processed per second",
    "machine": "Share of the machine's CPU time, %",
}
# An increase in these is not a sign of a leak.
MAY_GROW = ("throughput", "machine")
COLORS = ["#3b6ea5", "#d1752b", "#3f9050", "#b8403e", "#8062a8", "#7a5c4f", "#777777", "#c45fa5"]
WIDTH = 1100
LEFT = 70
RIGHT = 970
TOP = 150
PANEL_HEIGHT = 190
PLOT_HEIGHT = 140


class Series:
    """Values in the order of their times."""

    def __init__(self, points):
        self._points = sorted(points, key=lambda it: it[0])

    def between(self, start, end):
        first, last = (bisect.bisect(self._points, at, key=lambda it: it[0]) for at in (start, end))
        return [value for _, value in self._points[first:last]]


class Measurements:
    def __init__(self, checker, job_checker, streams):
        self.periods = checker.records["period"]
        self.samples = Series((it["at"], it) for it in checker.records["sample"])
        flows = {flow.target: flow for flow in CONTINUOUS}
        sends = [it for it in checker.confirmed if it["target"] in flows]
        # A latency counts when it ends, so that a fault does not affect the period before it.
        self._sends = Series((it["finished"], it["finished"] - it["started"]) for it in sends)
        # The time from the start of a send, or the end of its delay, until a handler first runs.
        self._deliveries = Series(
            (at, at - it["started"] - it["delay"])
            for it in sends
            for source in flows[it["target"]].sources
            if (at := checker.first_handled.get((source, it["key"])))
        )

        self._processed = Series((at, 1) for at in checker.completed.values())
        self._jobs = job_checker.throughput
        self._bulk = [stream for stream in streams if stream.pool == BATCH]

    def between(self, start, end):
        """Returns the values for an interval, by panel and name."""
        samples = self.samples.between(start, end)
        values = {}
        # The store grows and shrinks by whole segments, so only its peaks are comparable.
        for panel, summarize in ("memory", statistics.median), ("disk", max):
            for name in sorted({name for it in samples for name in it[panel]}):
                values[panel, name] = summarize(it[panel][name] for it in samples if name in it[panel]) / MIB
        # The CPU time since the last sample before the interval, so that consecutive intervals leave no gap.
        counters = self.samples.between(-math.inf, start)[-1:] + samples
        if len(counters) > 1:
            values |= self._cpu_between(counters[0], counters[-1])
        for name, series in ("send", self._sends), ("delivery", self._deliveries):
            if seconds := sorted(series.between(start, end)):
                for percentile in 50, 99:
                    values["latency", f"{name} p{percentile}"] = 1000 * seconds[len(seconds) * percentile // 100]

        values["throughput", "mixed"] = len(self._processed.between(start, end)) / (end - start)
        values["throughput", "at a limit"] = self._job_rate(LIMITED.queue, start, end)
        values["throughput", "bulk"] = sum(self._job_rate(stream.queue, start, end) for stream in self._bulk)
        return values

    def _job_rate(self, queue, start, end):
        seconds = range(int(start), max(int(end), int(start) + 1))
        return sum(self._jobs[queue][second] for second in seconds) / len(seconds)

    def _cpu_between(self, first, last):
        """Returns the CPU values between two samples. `other` is the libraries' processes, and whatever else runs."""
        spent = {name: last[name] - first[name] for name in first if name.endswith("_seconds")}
        shares = {
            name: 100 * spent[field] / spent["machine_seconds"]
            for name, field in [("idle", "idle_seconds"), ("nodes", "cpu_seconds"), ("harness", "harness_cpu_seconds")]
        }
        shares["other"] = max(0, 100 - sum(shares.values()))
        values = {("machine", name): share for name, share in shares.items()}

        start = first["at"]
        end = last["at"]
        jobs = sum(self._job_rate(queue, start, end) for queue in self._jobs) * (end - start)
        if count := len(self._sends.between(start, end)) + jobs:
            values["CPU", "per message"] = 1000 * spent["cpu_seconds"] / count
        return values

    def _fault_free_intervals(self):
        return [(it["started"], it["finished"]) for it in self.periods if it["name"] == FAULT_FREE]

    def fault_free(self):
        return [self.between(start, end) for start, end in self._fault_free_intervals()]

    def idle_percent(self):
        """Returns how idle the machine was from the start of the first fault-free period to the end of the last."""
        intervals = self._fault_free_intervals()
        return self.between(intervals[0][0], intervals[-1][1]).get(("machine", "idle"), math.nan)

    def low_throughput(self):
        """Yields the traffic whose throughput is too low in a fault-free period."""
        for number, (start, end) in enumerate(self._fault_free_intervals(), start=1):
            for stream in self._bulk:
                if (rate := self._job_rate(stream.queue, start, end)) < OFFERED_SHARE_MIN * stream.rate:
                    yield f"period {number}: {stream.queue} processed {rate:.1f} of {stream.rate:.1f} messages a second"

        periods = self.fault_free()
        for number, period in enumerate(periods[1:], start=2):
            for name in "mixed", "at a limit":
                first = periods[0]["throughput", name]
                if (rate := period["throughput", name]) < FIRST_SHARE_MIN * first:
                    yield f"period {number}: the throughput ({name}) fell from {first:.1f} to {rate:.1f} a second"


def compare(periods):
    """Yields the lines of a table of the periods' values, and then one for each that exceeds the first by more than `GROWTH_MAX`."""
    grown = []
    for panel, title in PANELS.items():
        yield title
        for name in [name for it, name in periods[0] if it == panel]:
            first, *later = (period.get((panel, name), math.nan) for period in periods)
            row = f"  {name:<14}" + "".join(f"{value:10.1f}" for value in (first, *later))
            if panel in MAY_GROW:
                yield row
                continue

            growth = max(later) / first - 1
            yield f"{row}{growth:+9.0%}"
            if growth > GROWTH_MAX:
                grown.append(f"GROWTH: {panel}, {name}: {growth:+.0%}, from {first:.1f} to {max(later):.1f}")
    yield from grown


def plot(measurements):
    """Returns an SVG image with one panel for each kind of value. Fault-free periods are green, and events are red."""
    samples = measurements.samples.between(-math.inf, math.inf)
    start = samples[0]["at"]
    end = samples[-1]["at"]
    count = min(PLOT_POINTS, len(samples) // 2)
    height = TOP + len(PANELS) * PANEL_HEIGHT

    def x_of(at):
        return LEFT + (RIGHT - LEFT) * (at - start) / (end - start)

    lines = collections.defaultdict(dict)
    for since, until in itertools.pairwise(start + (end - start) * step / count for step in range(count + 1)):
        for (panel, name), value in measurements.between(since, until).items():
            lines[panel].setdefault(name, []).append((x_of((since + until) / 2), value))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="11">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    label_x = 0
    for it in measurements.periods:
        x = x_of(it["started"])
        color = "#e2f2e2" if it["name"] == FAULT_FREE else "#fbe6e3"
        label_x = max(x + 9, label_x + 11)
        parts += [
            f'<rect x="{x:.1f}" y="{TOP - 20}" width="{x_of(it["finished"]) - x:.1f}" height="{height - TOP - 30}" '
            f'fill="{color}" stroke="white"/>',
            f'<text transform="translate({label_x:.1f} {TOP - 24}) rotate(-90)">{it["name"]}</text>',
        ]
    for index, panel in enumerate(PANELS):
        parts += plot_panel(panel, lines[panel], TOP + index * PANEL_HEIGHT)
    for minute in range(0, int(end - start) // 60 + 1, math.ceil((end - start) / 60 / 15)):
        parts.append(
            f'<text x="{x_of(start + 60 * minute):.1f}" y="{height - 30}" text-anchor="middle">{minute} min</text>'
        )
    return "\n".join([*parts, "</svg>\n"])


def plot_panel(panel, lines, top):
    highest = max((value for points in lines.values() for _, value in points), default=0) or 1
    if panel == "latency":
        # A failover is several orders of magnitude slower than a normal request.
        ticks = [10**power for power in range(max(1, math.ceil(math.log10(highest))) + 1)]
    else:
        magnitude = 10 ** math.floor(math.log10(highest / 4))
        step = math.ceil(highest / 4 / magnitude) * magnitude
        ticks = [step * index for index in range(5)]

    def y_of(value):
        share = math.log(max(value, 1), ticks[-1]) if panel == "latency" else value / ticks[-1]
        return top + PLOT_HEIGHT * (1 - share)

    yield f'<text x="{LEFT}" y="{top - 7}" font-size="13" font-weight="bold">{PANELS[panel]}</text>'
    for tick in ticks:
        yield f'<path d="M{LEFT} {y_of(tick):.1f}H{RIGHT}" stroke="#cccccc"/>'
        yield f'<text x="{LEFT - 6}" y="{y_of(tick) + 4:.1f}" text-anchor="end">{tick:,g}</text>'
    for index, (name, color) in enumerate(zip(sorted(lines), COLORS)):
        points = " ".join(f"{x:.1f},{y_of(value):.1f}" for x, value in lines[name])
        yield f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>'
        yield f'<text x="{RIGHT + 10}" y="{top + 10 + 15 * index}" fill="{color}">{name}</text>'
