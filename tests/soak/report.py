"""Compares the fault-free periods of a run, and plots the whole run."""

import bisect
import collections
import itertools
import math
import statistics

from harness import MIB

from .flows import CONTINUOUS
from .history import FAULT_FREE

GROWTH_MAX = 0.2
PLOT_POINTS = 120
PANELS = {
    "memory": "Resident memory, MiB",
    "disk": "Disk space of the store, MiB",
    "CPU": "CPU time of all nodes per message sent, ms",
    "latency": "Latency, ms",
}
COLORS = ["#3b6ea5", "#d1752b", "#3f9050", "#b8403e", "#8062a8", "#7a5c4f", "#777777"]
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
    def __init__(self, checker):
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
        if counters and (count := len(self._sends.between(counters[0]["at"], counters[-1]["at"]))):
            values["CPU", "per message"] = 1000 * (counters[-1]["cpu_seconds"] - counters[0]["cpu_seconds"]) / count
        for name, series in ("send", self._sends), ("delivery", self._deliveries):
            if seconds := sorted(series.between(start, end)):
                for percentile in 50, 99:
                    values["latency", f"{name} p{percentile}"] = 1000 * seconds[len(seconds) * percentile // 100]
        return values

    def fault_free(self):
        return [self.between(it["started"], it["finished"]) for it in self.periods if it["name"] == FAULT_FREE]


def compare(periods):
    """Yields the lines of a table of the periods' values, and then one for each that exceeds the first by more than `GROWTH_MAX`."""
    grown = []
    for panel, title in PANELS.items():
        yield title
        for name in [name for it, name in periods[0] if it == panel]:
            first, *later = (period.get((panel, name), math.nan) for period in periods)
            growth = max(later) / first - 1
            yield f"  {name:<14}" + "".join(f"{value:10.1f}" for value in (first, *later)) + f"{growth:+9.0%}"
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
    highest = max((value for points in lines.values() for _, value in points), default=1)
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
