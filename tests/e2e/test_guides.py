#!/usr/bin/env python3
"""Follows the READMEs and the guides in docs/ as a reader does, and compares what each block prints.

    tests/guides.py BINARY [FILE ...]    all of them, or these; exit code 1 if one differs

The blocks tagged `sh` of a file run in order in one plain bash, without `-e` and `pipefail`, in a folder that has only
docs/ and openapi/. A block tagged `text` or `json` right after one is all that it prints, errors included; `…` stands
for any part of a line. Without such a block it must print nothing. Each link must lead somewhere.

`cargo build --release` provides the binary given. The ports from 7420 on are moved to README_PORT.
"""

import contextlib, os, re, shutil, signal, subprocess, sys, tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PORT = int(os.environ.get("README_PORT", 17430))
BLOCK = re.compile(r"^```sh\n(.*?)^```\n(?:\n```(?:text|json)\n(.*?)^```\n)?", re.S | re.M)
BETWEEN = "--- the next block ---"
SECONDS_MAX = 300
# Only what a node's default port is differs from the reader's program.
PROGRAM = """#!/bin/bash
[ "$1" = dev ] && exec {binary} "$@" --port {port}
[ $# = 0 ] && [ -z "$TERTULIA_DATA_DIR" ] && export TERTULIA_HTTP__LISTEN=127.0.0.1:{port}
[ "$1" = login ] && export TERTULIA_ENDPOINT=https://localhost:{port}
exec {binary} "$@"
"""


def moved(text):
    return re.sub(r"\b74[234][01]\b", lambda port: str(int(port[0]) - 7420 + PORT), text)


def program(path, text):
    path.parent.mkdir(parents=True)
    path.write_text(text)
    path.chmod(0o755)


def printed(binary, commands):
    """What each of the blocks prints."""
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        shutil.copytree(ROOT / "openapi", work / "openapi", ignore=shutil.ignore_patterns("clients"))
        (work / "docs").mkdir()
        (work / "docs/guide.sh").write_text(moved((ROOT / "docs/guide.sh").read_text()))
        program(work / "target/release/tertulia", PROGRAM.format(binary=binary, port=PORT))
        program(work / "bin/cargo", '#!/bin/sh\n[ "$1 $2" = "build --release" ] || echo "no such cargo: $*"\n')
        (work / "script").write_text(f"echo {BETWEEN}\n".join(commands))
        env = {name: value for name, value in os.environ.items() if not name.startswith("TERTULIA_")}
        env |= {"PATH": f"{work}/bin:{env['PATH']}", "XDG_CONFIG_HOME": f"{work}/config", "TMPDIR": folder}
        with open(work / "output", "w") as output:
            shell = subprocess.Popen(["bash", "script"], cwd=work, env=env, stdin=subprocess.DEVNULL, stdout=output,
                                     stderr=output, start_new_session=True)
        with contextlib.suppress(subprocess.TimeoutExpired):
            shell.wait(SECONDS_MAX)
        left = subprocess.run(["pkill", f"-{signal.SIGKILL.value}", "--session", str(shell.pid)]).returncode == 0
        return ((work / "output").read_text() + left * "(something still ran at the end)\n").split(BETWEEN + "\n")


def differences(binary, name):
    text = moved((ROOT / name).read_text())
    blocks = list(BLOCK.finditer(text))
    outputs = printed(binary, [block[1] for block in blocks])
    for block, output in zip(blocks, outputs + ["(not reached)"] * len(blocks)):
        shown = block[2] or ""
        if not re.fullmatch(".*".join(map(re.escape, shown.split("…"))), output):
            line = text.count("\n", 0, block.start()) + 1
            yield f"{name}:{line}: the block should print\n{shown}but printed\n{output[:2000]}"
    print(f"guides: {len(blocks)} blocks of {name}", flush=True)


def dead_links(name):
    for target, _, heading in re.findall(r"\]\((?!http)([^)#]*)(#([^)]*))?\)", (ROOT / name).read_text()):
        path = (ROOT / name).parent / target if target else ROOT / name
        is_there = path.exists() and (not heading or re.search(f"(?im)^#+ {heading.replace('-', '[-, ]+')}$", path.read_text()))
        if not is_there:
            yield f"{name}: the link to {target}#{heading} leads nowhere"


def outline(name):
    """What a translation has in common with its original: headings, rows, blocks and links, in order."""
    return re.findall(r"(?m)^#+ |^\| |^```\w+|\]\(docs/[^)]*\)", (ROOT / name).read_text())


def main(binary, *names):
    texts = [str(path.relative_to(ROOT)) for pattern in ("*.md", "docs/*.md") for path in sorted(ROOT.glob(pattern))]
    names = names or [name for name in texts if name.startswith("README") or ". docs/guide.sh" in (ROOT / name).read_text()]
    found = [link for name in texts for link in dead_links(name)]
    found += ["README.es.md is not level with README.md"] * (outline("README.md") != outline("README.es.md"))
    found += [difference for name in names for difference in differences(os.path.realpath(binary), name)]
    print(*found, f"guides: {len(names)} followed, {len(found)} differences", sep="\n")
    return int(bool(found) or not names)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
