"""Turns the results into Markdown tables and SVG charts.

The results of a part are `{"brokers": {name: version}, "runs": {row: {name: [report, ...]}}}`. A row lacks the brokers
that cannot run its workload. The charts show the last Tertulia binary, and RabbitMQ without TLS. That of the
failovers also shows NATS.
"""

import math
import statistics
from xml.sax.saxutils import escape

from .workloads import WORKLOADS

RABBITMQ = "RabbitMQ"
RABBITMQ_TLS = "RabbitMQ with TLS"
NATS = "NATS"
RATIO_TITLES = {RABBITMQ: "Ratio", RABBITMQ_TLS: "Ratio with TLS", NATS: "Ratio to NATS"}
COLORS = {"Tertulia": "#3b6ea5", RABBITMQ: "#e08a3c", NATS: "#5a9e6f"}
FAULT_LABELS = {"kill": "Node killed", "freeze": "Node frozen"}
# The prefix of the failover rows that were measured with the Python libraries.
LIBRARY_ROW = "library-"
PAUSES = {
    "Longest gap in sends": ("sends", "longest_gap_ms"),
    "Longest gap in deliveries": ("deliveries", "longest_gap_ms"),
    "Slowest send": ("sends", "max_ms"),
}


def median(reports, *path):
    """Returns the median of a field, or None if the reports do not have it."""
    values = reports
    for key in path:
        values = [value[key] for value in values if value.get(key) is not None]
    return statistics.median(values) if values else None


def number(value, unit="", decimals=1):
    return "-" if value is None else f"{value:,.{decimals if value < 10 else 0}f}{unit}"


def table(header, rows):
    return "".join(f"| {' | '.join(cells)} |\n" for cells in [header, ["---"] * len(header), *rows])


def builds(results):
    return [name for name in results["brokers"] if name not in RATIO_TITLES]


def ratio(workload, runs, build, baseline):
    """Formats the ratio of two brokers. Bold marks a missed target, which refers to RabbitMQ without TLS."""
    if baseline not in runs:
        return "-"

    if workload.has_fixed_rate:
        value = median(runs[baseline], "broker_cpu_us") / median(runs[build], "broker_cpu_us")
    else:
        value = median(runs[build], "messages_per_second") / median(runs[baseline], "messages_per_second")
    return f"**{value:.2f}**" if baseline == RABBITMQ and value < (workload.target or 0) else f"{value:.2f}"


def throughput_tables(results):
    names = list(results["brokers"])
    pairs = [(build, baseline) for baseline in RATIO_TITLES if baseline in names for build in builds(results)]
    rates, costs = [], []
    for key, runs in results["runs"].items():

        def medians(*path, **style):
            return [number(median(runs.get(name, []), *path), **style) for name in names]

        workload = WORKLOADS[key]
        latencies = ", ".join(medians("deliveries", "p50_ms", unit=" ms"))
        rates.append(
            [
                workload.label,
                *medians("messages_per_second"),
                *(ratio(workload, runs, *pair) for pair in pairs),
                str(workload.target or "-"),
                latencies if "ms" in latencies else "-",
            ]
        )
        cells = [
            medians("broker_cpu_us", unit=" µs"),
            medians("fsyncs", decimals=3),
            medians("context_switches", decimals=2),
            medians("client_cpu_us", unit=" µs"),
            [spread(runs[name]) if name in runs else "-" for name in names],
        ]
        costs.append([workload.label, *map(", ".join, cells)])
    order = f"({', '.join(names)})"
    ratio_headers = [
        RATIO_TITLES[baseline] + (f", {build}" if len(builds(results)) > 1 else "") for build, baseline in pairs
    ]
    return (
        table(
            [
                "Workload",
                *(f"{name}, messages/s" for name in names),
                *ratio_headers,
                "Target",
                f"Median end-to-end latency {order}",
            ],
            rates,
        )
        + "\n"
        + table(
            [
                "Workload",
                f"Broker CPU per message {order}",
                "Fsyncs per message",
                "Context switches per message",
                "Client CPU per message",
                "Range of the runs",
            ],
            costs,
        )
        + variants_table(results)
    )


def cpu_ratio(runs, reference_runs, name):
    """Formats a broker's CPU time per message in one row, relative to that in another."""
    cpu = median(runs.get(name, []), "broker_cpu_us")
    reference = median(reference_runs.get(name, []), "broker_cpu_us")
    return f"{cpu / reference:.2f}" if cpu and reference else "-"


def variants_table(results):
    """Returns what keys and groups cost, if the workloads with and without them have both run."""
    names = list(results["brokers"])
    rows = []
    for key, runs in results["runs"].items():
        workload = WORKLOADS[key]
        if plain_runs := results["runs"].get(workload.variant_of):
            ratios = [cpu_ratio(runs, plain_runs, name) for name in names]
            rows.append([workload.label, WORKLOADS[workload.variant_of].label, *ratios])

    header = ["Workload", "Compared with", *(f"{name}, ratio of CPU per message" for name in names)]
    return "\n" + table(header, rows) if rows else ""


def spread(reports):
    """Returns the difference between the fastest and the slowest run, relative to the median."""
    rates = [report["messages_per_second"] for report in reports]
    return f"{(max(rates) - min(rates)) / statistics.median(rates):.0%}"


def pause(reports, series, field):
    """Returns the median of a time and its text. Beyond the ceiling, all we know is that it was longer."""
    # The mean of the two middle runs would be meaningless if one of them has reached the ceiling.
    value = statistics.median_high(report[series][field] for report in reports)
    ceiling = reports[0].get("ceiling_ms", math.inf)
    return (value, number(value, " ms")) if value < ceiling else (ceiling, f"> {number(ceiling, ' ms')}")


def failover_table(results, prefix, pauses, errors_title):
    rows = [
        [
            label,
            name,
            *(pause(reports, *path)[1] for path in pauses.values()),
            str(sum(map(error_count, reports))),
            str(sum(report["duplicates"] for report in reports)),
        ]
        for fault, label in FAULT_LABELS.items()
        for name, reports in results["runs"].get(prefix + fault, {}).items()
    ]
    return table(["Fault", "Broker", *pauses, errors_title, "Duplicates"], rows)


def failover_tables(results):
    library_pauses = PAUSES | {"Slowest delivery": ("deliveries", "max_ms")}
    return (
        "Each broker's Python library, connected to the node that fails:\n\n"
        + failover_table(results, LIBRARY_ROW, library_pauses, "Failed sends")
        + "\nThe load generator, connected to the healthy nodes:\n\n"
        + failover_table(results, "", PAUSES, "Failed requests")
    )


def scaling_table(results):
    names = list(results["brokers"])
    three_nodes = results["runs"].get("3", {})
    rows = [
        [
            size,
            *(number(median(runs[name], "broker_cpu_us"), " µs") for name in names),
            *(cpu_ratio(runs, three_nodes, name) for name in names),
            *(number(median(runs[name], "messages_per_second")) for name in names),
        ]
        for size, runs in results["runs"].items()
    ]

    units = ("CPU per message", "ratio to 3 nodes", "messages/s")
    return table(["Nodes", *(f"{name}, {unit}" for unit in units for name in names)], rows)


def error_count(report):
    return sum(report["errors"].values())


def summary(results):
    """Returns the versions and what the ledgers found."""
    lines = [f"- Machine: {results['machine']}"]
    for name, version in results["brokers"].items():
        rows = {row: runs[name] for row, runs in results["runs"].items() if name in runs}
        # Some rows share their runs.
        reports = {report["queue"]: report for runs in rows.values() for report in runs}.values()

        def total(field):
            return sum(report[field] for report in reports)

        others = [report for row, runs in rows.items() if row != "separate-acks" for report in runs]
        acks = ", with separate acknowledgment requests" if any(it.get("separate_acks") for it in others) else ""
        lines.append(
            f"- {name}: {version}{acks}. Of {total('confirmed'):,} confirmed messages, {total('lost')} were lost and "
            f"{total('duplicates')} were duplicated. {sum(map(error_count, reports))} requests failed."
        )
    return "\n".join(lines) + "\n"


def paired_bars(results, label, field, unit=""):
    """Returns a bar for Tertulia and one for RabbitMQ in each shared row without a fixed rate."""

    def bar(reports):
        value = median(reports, field)
        return value, number(value, unit)

    return {
        label(key): {"Tertulia": bar(runs[builds(results)[-1]]), RABBITMQ: bar(runs[RABBITMQ])}
        for key, runs in results["runs"].items()
        if RABBITMQ in runs and not (key in WORKLOADS and WORKLOADS[key].has_fixed_rate)
    }


def library_bars(results):
    series = dict(zip(COLORS, [builds(results)[-1], RABBITMQ, NATS]))
    return {
        f"{label}, {kind}": {
            broker: pause(runs[name], kind, "longest_gap_ms") for broker, name in series.items() if name in runs
        }
        for fault, label in FAULT_LABELS.items()
        if (runs := results["runs"].get(LIBRARY_ROW + fault))
        for kind in ("sends", "deliveries")
    }


def chart(title, rows):
    """Returns a bar chart of `{label: {broker: (value, text)}}`."""
    brokers = [broker for broker in COLORS if any(broker in bars for bars in rows.values())]
    left, row_height = 30 + 7 * max(map(len, rows), default=0), 10 + 16 * len(brokers)
    scale = 400 / max((value for bars in rows.values() for value, _ in bars.values()), default=1)

    shapes = [f'<text x="16" y="26" font-weight="bold">{escape(title)}</text>']
    for n, broker in enumerate(brokers):
        shapes.append(
            f'<rect x="{left + 100 * n}" y="40" width="12" height="12" fill="{COLORS[broker]}"/>'
            f'<text x="{left + 100 * n + 18}" y="51">{broker}</text>'
        )

    for row, (label, bars) in enumerate(rows.items()):
        top = 66 + row_height * row
        shapes.append(f'<text x="{left - 10}" y="{top + row_height // 2 - 1}" text-anchor="end">{escape(label)}</text>')
        for n, (broker, (value, text)) in enumerate(bars.items()):
            y, width = top + 16 * n, max(1, round(value * scale))
            shapes.append(
                f'<rect x="{left}" y="{y}" width="{width}" height="15" fill="{COLORS[broker]}"/>'
                f'<text x="{left + width + 6}" y="{y + 12}">{escape(text)}</text>'
            )

    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + 490}" height="{72 + row_height * len(rows)}" '
        'font-family="sans-serif" font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n'
        + "\n".join(shapes)
        + "\n</svg>\n"
    )


# For each part: the function that formats its tables, the chart's title, and the function that returns its bars.
FORMATS = {
    "throughput": (
        throughput_tables,
        "Messages per second: three nodes, fsync on a majority, 1 KiB messages unless noted",
        lambda results: paired_bars(results, lambda key: WORKLOADS[key].label, "messages_per_second"),
    ),
    "failover": (
        failover_tables,
        "Longest gap when a Python client's own node fails, with default settings",
        library_bars,
    ),
    "scaling": (
        scaling_table,
        "CPU time of all nodes per message, end to end",
        lambda results: paired_bars(
            results, lambda size: "1 node" if size == "1" else f"{size} nodes", "broker_cpu_us", " µs"
        ),
    ),
}


def write(part, results, directory):
    """Writes the tables and the chart of a part, and returns the tables."""
    tables, title, bars = FORMATS[part]
    text = f"{tables(results)}\n{summary(results)}"
    (directory / f"{part}.md").write_text(text)
    if RABBITMQ in results["brokers"]:
        (directory / f"rabbitmq-{part}.svg").write_text(chart(title, bars(results)))
    return text
