"""Follows the READMEs and the guides in docs/ as a reader does, and compares what each block prints.

The blocks tagged `sh` of a file run in order in one plain bash, without `-e` and `pipefail`, in a directory that has
only docs/ and openapi/. A block tagged `text` or `json` right after one is all that it prints, errors included; `…`
stands for any part of a line. Without such a block it must print nothing. To show commands without running them, tag
their block `console`.

`cargo` is a stub: `cargo build --release` does nothing, because the binary under test is already in its place, and any
other use fails the test. The ports from 7420 up are moved to the test's own.
"""

import os
import re
import shutil

import pytest

from harness import ROOT

PAGES = [str(path.relative_to(ROOT)) for pattern in ("*.md", "docs/*.md") for path in sorted(ROOT.glob(pattern))]
GUIDES = [name for name in PAGES if name.startswith("README") or ". docs/guide.sh" in (ROOT / name).read_text()]
BLOCK = re.compile(r"^```sh\n(.*?)^```\n(?:\n```(?:text|json)\n(.*?)^```\n)?", re.S | re.M)
BETWEEN = "--- the next block ---"
SECONDS_MAX = 600
# Only what a node's default port is differs from the reader's program.
PROGRAM = """#!/bin/bash
[ "$1" = dev ] && exec {binary} "$@" --port {port}
[ $# = 0 ] && [ -z "$TERTULIA_DATA_DIR" ] && export TERTULIA_HTTP__LISTEN=127.0.0.1:{port}
[ "$1" = login ] && export TERTULIA_ENDPOINT=https://localhost:{port}
exec {binary} "$@"
"""


def moved(text, first_port):
    return re.sub(r"\b74[234][01]\b", lambda port: str(int(port[0]) - 7420 + first_port), text)


def program(path, text):
    path.parent.mkdir(parents=True)
    path.write_text(text)
    path.chmod(0o755)


def run_blocks(sandbox, commands):
    """Runs the blocks in one shell, and returns the output of each."""
    work = sandbox.directory / "checkout"
    shutil.copytree(ROOT / "openapi", work / "openapi", ignore=shutil.ignore_patterns("clients"))
    (work / "docs").mkdir()
    (work / "docs/guide.sh").write_text(moved((ROOT / "docs/guide.sh").read_text(), sandbox.first_port))
    program(work / "target/release/tertulia", PROGRAM.format(binary=sandbox.binary, port=sandbox.first_port))
    program(work / "bin/cargo", '#!/bin/sh\n[ "$1 $2" = "build --release" ] || echo "no such cargo: $*"\n')
    (work / "script").write_text(f"echo {BETWEEN}\n".join(commands))
    env = {"PATH": f"{work}/bin:{os.environ['PATH']}", "XDG_CONFIG_HOME": f"{work}/config"}
    _, left_running = sandbox.run("guide", ["bash", "script"], SECONDS_MAX, env=env, cwd=work)
    assert left_running == 0, "the guide leaves processes running"
    return sandbox.log("guide").split(BETWEEN + "\n")


@pytest.mark.timeout(SECONDS_MAX + 30)
@pytest.mark.parametrize("name", GUIDES)
def test_guide_prints_what_it_shows(sandbox, name):
    text = moved((ROOT / name).read_text(), sandbox.first_port)
    blocks = list(BLOCK.finditer(text))
    assert blocks, f"{name} has no block tagged sh"
    outputs = run_blocks(sandbox, [block[1] for block in blocks])
    print(f"{len(blocks)} blocks")
    for block, output in zip(blocks, outputs + ["(not reached)"] * len(blocks)):
        expected, line = block[2] or "", text.count("\n", 0, block.start()) + 1
        assert re.fullmatch(".*".join(map(re.escape, expected.split("…"))), output), (
            f"{name}:{line}: the block should print\n{expected}but printed\n{output[:2000]}")


def dead_links(name):
    for target, _, heading in re.findall(r"\]\((?!http)([^)#]*)(#([^)]*))?\)", (ROOT / name).read_text()):
        path = (ROOT / name).parent / target if target else ROOT / name
        is_there = path.exists() and (not heading or re.search(f"(?im)^#+ {heading.replace('-', '[-, ]+')}$", path.read_text()))
        if not is_there:
            yield f"{name}: the link to {target}#{heading} leads nowhere"


def test_links_have_targets():
    assert [link for name in PAGES for link in dead_links(name)] == []


def outline(name):
    """What a translation has in common with its original: headings, rows, blocks and links, in order."""
    return re.findall(r"(?m)^#+ |^\| |^```\w+|\]\(docs/[^)]*\)", (ROOT / name).read_text())


def test_spanish_readme_has_the_same_outline():
    assert outline("README.es.md") == outline("README.md")
