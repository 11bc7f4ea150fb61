"""Usage: sender.py QUEUE INTERVAL KIND...

Starts a send every INTERVAL seconds, without waiting for earlier ones. The kinds take turns: `keyed`, `plain`, and
`unwritten`, which is the first send of a new client.
"""

import itertools
import os
import sys
import threading
import time

import tertulia


def report(event, name):
    os.write(1, f"{event} {name} {time.time()}\n".encode())


def send(shared_client, queue, kind, name):
    client = tertulia.connect() if kind == "unwritten" else shared_client

    report("start", name)
    try:
        client.send(queue, name, idempotent=kind == "keyed")
        report("end", name)
    except tertulia.TertuliaError:
        report("error", name)

    if client is not shared_client:
        client.close()


def main():
    queue, interval, *kinds = sys.argv[1:]
    client = tertulia.connect()
    for number, kind in enumerate(itertools.cycle(kinds)):
        threading.Thread(target=send, args=[client, queue, kind, f"{kind}-{number}"]).start()
        time.sleep(float(interval))


if __name__ == "__main__":
    main()
