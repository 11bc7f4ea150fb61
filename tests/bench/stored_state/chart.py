"""Draws a row of bar charts for each kind of message, with a bar for each size of its backlog."""

from harness.backlog import KINDS

COLUMNS = {
    "empty_receive_us": ("CPU per empty receive", "{:,.0f} µs"),
    "message_us": ("CPU per message", "{:,.0f} µs"),
    "peak_mib": ("Peak memory per node", "{:,.0f} MiB"),
    "restart_seconds": ("Restart after kill -9", "{:.1f} s"),
}
LEFT, COLUMN_WIDTH, BAR_WIDTH, ROW_HEIGHT = 270, 180, 100, 16


def collect(results):
    """Returns the values by kind and number of nodes, and then by size. A later result replaces an earlier one."""
    series = {}
    for result in results:
        if "stored" in result:
            # The measurements themselves add or remove a few messages.
            size = int(float(f"{result['stored']:.2g}"))
            series.setdefault((result["kind"], result["nodes"]), {}).setdefault(size, {}).update(result)
    return series


def draw(results):
    series = collect(results)
    largest = {field: max(row.get(field, 0) for rows in series.values() for row in rows.values()) for field in COLUMNS}
    shapes = [
        '<text x="16" y="26" font-weight="bold">Cost against the number of stored messages</text>',
        f'<text x="{LEFT - 10}" y="54" text-anchor="end">Stored</text>',
    ]
    shapes += [
        f'<text x="{LEFT + COLUMN_WIDTH * n}" y="54">{title}</text>' for n, (title, _) in enumerate(COLUMNS.values())
    ]
    top = 66
    for kind, nodes in sorted(series, key=lambda key: (list(KINDS).index(key[0]), key[1])):
        shapes.append(
            f'<text x="16" y="{top + 12}">{KINDS[kind].label}</text>'
            f'<text x="16" y="{top + 12 + ROW_HEIGHT}" fill="#666">{nodes} node{"s" * (nodes > 1)}</text>'
        )
        for size, row in sorted(series[kind, nodes].items()):
            shapes.append(f'<text x="{LEFT - 10}" y="{top + 12}" text-anchor="end">{size:,}</text>')
            for n, (field, (_, text)) in enumerate(COLUMNS.items()):
                if field in row:
                    left, width = LEFT + COLUMN_WIDTH * n, max(1, round(BAR_WIDTH * row[field] / largest[field]))
                    shapes.append(
                        f'<rect x="{left}" y="{top}" width="{width}" height="{ROW_HEIGHT - 1}" fill="#3b6ea5"/>'
                        f'<text x="{left + width + 6}" y="{top + 12}">{text.format(row[field])}</text>'
                    )
            top += ROW_HEIGHT
        top += ROW_HEIGHT
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + COLUMN_WIDTH * len(COLUMNS)}" height="{top}" '
        'font-family="sans-serif" font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n'
        + "\n".join(shapes)
        + "\n</svg>\n"
    )
