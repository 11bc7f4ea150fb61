"""Runs the application on three nodes, kills nodes and workers, and checks that nothing is lost."""

import argparse
import json
import os
import secrets
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
STALL_SECONDS = 300

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--orders", type=int, default=10_000, help="default: %(default)s")
parser.add_argument("--broker", default="tertulia", help="the path of the binary")
parser.add_argument("--port", type=int, default=7420, help="the port of the first node")
args = parser.parse_args()

broker = os.path.abspath(
    shutil.which(args.broker) or sys.exit(f"{args.broker} not found; set --broker")
)
urls = [f"https://127.0.0.1:{args.port + 10 * index}" for index in range(3)]
first_orders = min(10, args.orders)
stolen = [order for order in range(args.orders) if order % 50 == 7]
payable = [order for order in range(args.orders) if order % 50 != 7]
commands = {
    "cluster": [broker, "dev", "--port", str(args.port)],
    **{f"node-{n}": [broker, "serve", "--data-dir", f"tertulia-dev/node-{n}"] for n in (1, 2, 3)},
    "first-orders": ["node", str(HERE / "checkout.mjs"), str(first_orders)],
    "checkout": ["node", str(HERE / "checkout.mjs"), str(args.orders)],
    "payments": [sys.executable, str(HERE / "payments.py")],
    "shipping": ["node", str(HERE / "shipping.mjs")],
}
processes: dict[str, subprocess.Popen[bytes]] = {}
dead_letters: set[int] = set()
client_env = os.environ | {
    "TERTULIA_ENDPOINT": ",".join(urls),
    "TERTULIA_CA": "tertulia-dev/ca.pem",
    "TERTULIA_PROFILE": "tertulia-dev/profile.json",
    "TERTULIA_PASSWORD": secrets.token_hex(),
}


def start(name: str) -> None:
    with open(f"{name}.log", "a") as log:
        env = None if commands[name][0] == broker else client_env
        processes[name] = subprocess.Popen(commands[name], env=env, stdout=log, stderr=log)


def restart(name: str, how: signal.Signals) -> None:
    processes[name].send_signal(how)
    processes[name].wait(STALL_SECONDS)
    start(name)


def cli(command: str, check: bool = False) -> str:
    """Runs a CLI command and returns its output, which is empty if the command failed."""
    arguments = [broker, *command.split()]
    result = subprocess.run(arguments, env=client_env, capture_output=True, text=True)
    if check and result.returncode:
        sys.exit(result.stderr)
    return result.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Gives up if a program fails, or if nothing has been shipped for a long time."""
    started = time.time()
    while not condition():
        for name, process in processes.items():
            # `tertulia dev` exits once the last of the nodes that it started has been killed.
            if process.poll() and (name != "cluster" or "node-1" not in processes):
                sys.exit(f"{name} failed:\n{Path(f'{name}.log').read_text()}")
        if time.time() > max(started, os.path.getmtime("labels")) + STALL_SECONDS:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.1)


def shipped() -> list[str]:
    return os.listdir("labels")


def declined() -> list[int]:
    """Takes the orders from the dead-letter queue, and returns all that it has held so far."""
    lines = cli("receive declined --max 100 --ack --body").splitlines()
    dead_letters.update(json.loads(line)["id"] for line in lines)
    return sorted(dead_letters)


def holds(source: str, count: int) -> bool:
    page = cli(f"browse {source} -o json")
    return bool(page) and len(json.loads(page)["items"]) == count


def wait_for_progress(fraction: float) -> None:
    wait_until(
        f"{fraction:.0%} of the orders are shipped",
        lambda: len(shipped()) >= fraction * len(payable),
    )


def set_up() -> None:
    os.mkdir("labels")
    start("cluster")
    wait_until("the cluster is ready", lambda: "is ready" in Path("cluster.log").read_text())
    for command in (
        "user create alice",
        "login alice",
        "queue create declined",
        # Short leases bring back the messages of a killed worker quickly.
        "queue create orders --lease 10s --backoff-max 1s --dedup-window 1h"
        " --dead-letter-queue declined",
    ):
        cli(command, check=True)


def fail_and_redrive() -> None:
    """The topic is missing at first, so orders fail after their charge until they are dead."""
    start("payments")
    start("first-orders")
    wait_until("the first orders are dead letters", partial(holds, "declined", first_orders))
    cli("topic create paid", check=True)
    cli("subscription create paid/shipping --lease 10s", check=True)
    cli("redrive declined", check=True)
    print(f"{first_orders} dead letters: created the missing topic and redrove them", flush=True)


def kill_and_restart(node: int, program: str, how: signal.Signals) -> None:
    """Keeps a node down while a seventh of the orders is shipped, and restarts a program."""
    wait_for_progress((2 * node - 1) / 7)
    os.kill(int(Path(f"tertulia-dev/node-{node}/pid").read_text()), signal.SIGKILL)
    print(
        f"{len(shipped())} shipped: killed node-{node}, restarting {program} with {how.name}",
        flush=True,
    )
    restart(program, how)
    wait_for_progress(2 * node / 7)
    start(f"node-{node}")
    wait_until(f"node-{node} is back", lambda: cli(f"queue list --endpoint {urls[node - 1]}"))


def main() -> None:
    ledger = sqlite3.connect("ledger.db", isolation_level=None)
    ledger.execute("PRAGMA journal_mode = WAL")
    ledger.execute(
        "CREATE TABLE charges (message_uuid TEXT PRIMARY KEY, order_id INTEGER, cents INTEGER)"
    )
    set_up()
    fail_and_redrive()
    started = time.monotonic()
    for program in ("checkout", "shipping"):
        start(program)
    kill_and_restart(1, "payments", signal.SIGKILL)
    restart("checkout", signal.SIGKILL)  # It sends all orders again.
    kill_and_restart(2, "shipping", signal.SIGKILL)
    kill_and_restart(3, "payments", signal.SIGTERM)
    wait_until("all orders are sent", lambda: processes["checkout"].poll() == 0)
    wait_for_progress(1)
    for source in ("orders", "paid/shipping"):
        wait_until(f"{source} is empty", partial(holds, source, 0))
    wait_until("the rejected orders are dead letters", lambda: len(declined()) >= len(stolen))

    charged = [order for (order,) in ledger.execute("SELECT order_id FROM charges ORDER BY 1")]
    assert charged == payable, "an order was not charged exactly once"
    assert sorted(map(int, shipped())) == payable, "an order was not shipped"
    assert declined() == stolen, "a rejected order was lost"
    print(f"{len(payable)} charged once and shipped, {len(stolen)} declined, none lost")
    print(f"{args.orders} orders took {time.monotonic() - started:.0f} s")


with tempfile.TemporaryDirectory(prefix="orders-") as directory:
    os.chdir(directory)
    try:
        main()
    finally:
        # The workers stop first, because they need the cluster to shut down quickly.
        for name in reversed(commands):
            if process := processes.get(name):
                process.terminate()
                process.wait()
