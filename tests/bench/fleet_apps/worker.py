"""Usage: worker.py QUEUE OPTIONS. Each job has a name, and sleeps without checking for cancellation."""

import json
import os
import sys
import time

import tertulia


def report(event, name):
    os.write(1, f"{event} {name} {time.time()}\n".encode())


def handle(message):
    name, seconds = message.text().split()
    if message.suspect:
        report("suspect", name)

    report("start", name)
    time.sleep(float(seconds))
    report("end", name)


if __name__ == "__main__":
    with tertulia.connect() as client:
        client.consume(sys.argv[1], handle, standalone=True, **json.loads(sys.argv[2]))
