"""Runs the programs in docs/sqs.md with the variables that the CLI prints. test_guides.py runs its shell blocks."""

import os
import re
import sys

import pytest

from harness import PASSWORD, ROOT, wait_until

from .helpers import prepare_libraries

# In a fresh checkout, Python first compiles Celery and boto3.
TIMEOUT_SECONDS = 180
PROGRAM = r"(?ms)^### {heading}\n.*?^```(?:python|js)\n(.*?)^```"
CELERY = """python -c 'import tasks; tasks.prepare.delay("two coffees")' && python -m celery -A tasks worker --pool=solo"""


@pytest.mark.parametrize(("heading", "file", "command"), [
    ("boto3", "main.py", "python main.py"),
    ("Celery", "tasks.py", CELERY),
    ("Node.js", "worker.mjs", "node worker.mjs"),
], ids=["boto3", "celery", "node"])
def test_program_runs_as_printed(sandbox, node, node_modules, heading, file, command):
    directory = sandbox.directory
    prepare_libraries(directory, node, node_modules)
    (directory / file).write_text(re.search(PROGRAM.format(heading=heading), (ROOT / "docs/sqs.md").read_text())[1])
    script = f"""
        '{sandbox.binary}' login alice --endpoint {node.url} --ca '{node.ca_file}' &&
        '{sandbox.binary}' api-key create {file} | grep ^export >sqs.env && . ./sqs.env && {command}"""
    env = {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}", "HOME": str(directory), "TERTULIA_PASSWORD": PASSWORD}
    process = sandbox.spawn("program", ["bash", "-c", script], env)
    # Celery logs each argument of `print` separately.
    wait_until("the program ends or prints", lambda: process.poll() is not None or "coffees" in sandbox.log("program"), TIMEOUT_SECONDS)
    assert re.search(r"(?s)preparing.*two coffees", sandbox.log("program"))
