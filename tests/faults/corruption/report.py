"""Prints the campaign's results as tables."""

from collections import Counter, defaultdict

from .plan import JOURNAL, TABLES
from .rounds import CLUSTER_OUTCOMES, SINGLE_OUTCOMES

CLUSTER_LEGEND = """\
Each fault is counted under the largest repair in its round: nothing visible, a local repair from a second copy,
messages or queues copied from peers, or the entire store replaced. restarted: the process exited and was restarted.
unavailable: a queue could not be drained while another node was down (G19)."""
SINGLE_LEGEND = """\
Each fault is counted under the outcome of its round: nothing visible, a local repair from a second copy, reported
corruption without or with data loss, an exit with a corruption error, or an unreported loss at the journal's tail."""


def print_report(results, is_single_node):
    columns = [
        "faults",
        *(SINGLE_OUTCOMES if is_single_node else [*CLUSTER_OUTCOMES, "restarted", "unavailable"]),
        "violations",
    ]
    print(f"\nAll {len(results)} rounds\n\n{_table(results, columns)}")
    single_fault = [result for result in results if len(result.faults) == 1]
    print(f"\nThe {len(single_fault)} rounds with one fault\n\n{_table(single_fault, columns)}")
    print(f"\n{SINGLE_LEGEND if is_single_node else CLUSTER_LEGEND}\n")


def _table(results, columns):
    rows = defaultdict(Counter)
    for result in results:
        counts = {
            "faults": 1,
            result.outcome: 1,
            "restarted": result.restarts > 0,
            "unavailable": result.was_unavailable,
            "violations": result.violation is not None,
        }
        for fault in result.faults:
            file = fault.file.removeprefix("store/") if fault.file in (TABLES, JOURNAL) else "other"
            rows[fault.kind, file, result.plan.state].update(counts)
    lines = [*sorted(rows.items()), (("total", "", ""), sum(rows.values(), Counter()))]
    cells = [["fault", "file", "node", *columns]]
    cells += [[*key, *(str(int(counts[column])) for column in columns)] for key, counts in lines]
    widths = [max(map(len, column)) for column in zip(*cells)]
    cells.insert(1, ["-" * width for width in widths])
    return "\n".join("| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in cells)
