"""
python -m generators write DOCUMENT STYLE       prints the program that makes every call in that style
python -m generators check DOCUMENT COMMAND...  runs the program with a URL as its last argument, and checks its requests
"""

import sys

from .calls import all_calls
from .document import Document
from .programs import STYLES
from .recorder import check


def main(action, path, *arguments):
    calls = all_calls(Document(path))

    if action == "write":
        print(STYLES[arguments[0]]().program(calls))
        return 0

    failures = check(calls, arguments)
    print(*failures[:20], f"{len(calls)} calls, {len(failures)} failed", sep="\n")
    return 1 if failures else 0


if len(sys.argv) < 4 or sys.argv[1] not in ("write", "check"):
    sys.exit(__doc__)
sys.exit(main(*sys.argv[1:]))
