"""Turns the results into Markdown tables and SVG charts.

The results of a part are `{"brokers": {name: version}, "runs": {row: {name: [report, ...]}}}`. RabbitMQ is the last broker,
and the charts show the Tertulia binary before it.
"""

import statistics
from xml.sax.saxutils import escape

from .workloads import WORKLOADS

RABBITMQ = "RabbitMQ"
COLORS = {"Tertulia": "#3b6ea5", RABBITMQ: "#e08a3c"}
FAULT_LABELS = {"kill": "Node killed", "freeze": "Node frozen"}


def median(reports, *path):
    """Returns the median of a field, or None if the reports do not have it."""
    values = reports
    for key in path:
        values = [value[key] for value in values if value.get(key) is not None]
    return statistics.median(values) if values else None


def number(value, unit=""):
    return "-" if value is None else f"{value:,.{int(value < 10)}f}{unit}"


def table(header, rows):
    return "".join(f"| {' | '.join(cells)} |\n" for cells in [header, ["---"] * len(header), *rows])


def throughput_tables(results):
    names = list(results["brokers"])
    compared = [name for name in names if name != RABBITMQ] if RABBITMQ in names else []
    rates, costs = [], []
    for key, runs in results["runs"].items():
        workload = WORKLOADS[key]
        rate = {name: median(runs[name], "messages_per_second") for name in names}
        ratios = [rate[name] / rate[RABBITMQ] for name in compared]
        # Bold marks a missed target.
        ratios = [f"**{ratio:.2f}**" if ratio < (workload.target or 0) else f"{ratio:.2f}" for ratio in ratios]
        latencies = ", ".join(number(median(runs[name], "deliveries", "p50_ms"), " ms") for name in names)
        rates.append([workload.label, *map(number, rate.values()), *ratios, str(workload.target or "-"),
                      latencies if "ms" in latencies else "-"])
        costs.append([workload.label, *(", ".join(number(median(runs[name], field), " µs") for name in names)
                                        for field in ("broker_cpu_us", "client_cpu_us")),
                      ", ".join(spread(runs[name]) for name in names)])
    order = f"({', '.join(names)})"
    ratio_headers = ["Ratio"] if len(compared) == 1 else [f"Ratio, {name}" for name in compared]
    return (table(["Workload", *(f"{name}, messages/s" for name in names), *ratio_headers, "Target",
                   f"Median end-to-end latency {order}"], rates) + "\n"
            + table(["Workload", f"Broker CPU per message {order}", "Client CPU per message", "Range of the runs"], costs))


def spread(reports):
    """Returns the difference between the fastest and the slowest run, relative to the median."""
    rates = [report["messages_per_second"] for report in reports]
    return f"{(max(rates) - min(rates)) / statistics.median(rates):.0%}"


def failover_table(results):
    fields = [("sends", "longest_gap_ms"), ("deliveries", "longest_gap_ms"), ("sends", "max_ms")]
    rows = [[FAULT_LABELS[fault], name, *(number(median(reports, *field), " ms") for field in fields),
             str(sum(map(error_count, reports))), str(sum(report["duplicates"] for report in reports))]
            for fault, runs in results["runs"].items() for name, reports in runs.items()]
    return table(["Fault", "Broker", "Longest gap in sends", "Longest gap in deliveries", "Slowest send", "Failed requests",
                  "Duplicates"], rows)


def scaling_table(results):
    names = list(results["brokers"])
    rows = [[size, *(number(median(runs[name], "broker_cpu_us"), " µs") for name in names),
             *(number(median(runs[name], "messages_per_second")) for name in names)] for size, runs in results["runs"].items()]
    return table(["Nodes", *(f"{name}, {unit}" for unit in ("CPU per message", "messages/s") for name in names)], rows)


def error_count(report):
    return sum(report["errors"].values())


def summary(results):
    """Returns the versions and what the ledgers found."""
    lines = [f"- Machine: {results['machine']}"]
    for name, version in results["brokers"].items():
        # Some rows share RabbitMQ's runs.
        reports = {report["queue"]: report for runs in results["runs"].values() for report in runs[name]}.values()
        total = lambda field: sum(report[field] for report in reports)
        acks = ", with separate acknowledgment requests" if any(it.get("separate_acks") for it in reports) else ""
        lines.append(f"- {name}: {version}{acks}. Of {total('confirmed'):,} confirmed messages, {total('lost')} were lost and "
                     f"{total('duplicates')} were duplicated. {sum(map(error_count, reports))} requests failed.")
    return "\n".join(lines) + "\n"


def chart(title, results, label, path, unit=""):
    """Returns a bar chart of the field at `path`, with a pair of bars for each row."""
    series = dict(zip(COLORS, list(results["brokers"])[-2:]))
    rows = {label(key): {broker: median(runs[name], *path) for broker, name in series.items()}
            for key, runs in results["runs"].items()}
    left = 30 + 7 * max(map(len, rows))
    scale = 400 / max(value for values in rows.values() for value in values.values())
    shapes = [f'<text x="16" y="26" font-weight="bold">{escape(title)}</text>']
    for n, (broker, color) in enumerate(COLORS.items()):
        shapes.append(f'<rect x="{left + 100 * n}" y="40" width="12" height="12" fill="{color}"/>'
                      f'<text x="{left + 100 * n + 18}" y="51">{broker}</text>')
    for row, (text, values) in enumerate(rows.items()):
        top = 66 + 42 * row
        shapes.append(f'<text x="{left - 10}" y="{top + 20}" text-anchor="end">{escape(text)}</text>')
        for n, (broker, value) in enumerate(values.items()):
            y, width = top + 16 * n, max(1, round(value * scale))
            shapes.append(f'<rect x="{left}" y="{y}" width="{width}" height="15" fill="{COLORS[broker]}"/>'
                          f'<text x="{left + width + 6}" y="{y + 12}">{number(value, unit)}</text>')
    return (f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + 490}" height="{72 + 42 * len(rows)}" '
            'font-family="sans-serif" font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n'
            + "\n".join(shapes) + "\n</svg>\n")


# For each part: the function that formats its tables, then the chart's title, row labels, field and unit.
FORMATS = {
    "throughput": (throughput_tables, "Messages per second: three nodes, 1 KiB messages, fsync on a majority",
                   lambda key: WORKLOADS[key].label, ["messages_per_second"], ""),
    "failover": (failover_table, "Longest gap in deliveries when the queue's node fails",
                 FAULT_LABELS.get, ["deliveries", "longest_gap_ms"], " ms"),
    "scaling": (scaling_table, "CPU time of all nodes per message, end to end",
                lambda size: "1 node" if size == "1" else f"{size} nodes", ["broker_cpu_us"], " µs"),
}


def write(part, results, directory):
    """Writes the tables and the chart of a part, and returns the tables."""
    tables, title, *bars = FORMATS[part]
    text = f"{tables(results)}\n{summary(results)}"
    (directory / f"{part}.md").write_text(text)
    if RABBITMQ in results["brokers"]:
        (directory / f"rabbitmq-{part}.svg").write_text(chart(title, results, *bars))
    return text
