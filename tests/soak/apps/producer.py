"""A producer on the Python library: `producer.py LOG STREAMS`. fleet.py describes its log, and SIGTERM stops it.

STREAMS is a JSON list with the fields of each `Stream`.
"""

import itertools
import json
import os
import random
import signal
import sys
import threading
import time

import tertulia

TICK_SECONDS = 0.1
# A producer that has fallen behind catches up on this much at most.
CATCH_UP_SECONDS = 2
# The largest takes longer than the library's timeout to get into a full queue, so part of it has to be sent again.
UNPACED_BATCH_SIZES = (250, 1, 10, 40)
# Well within the deduplication window.
RETRY_SECONDS = 240

log = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
writing = threading.Lock()
stop = threading.Event()


def report(event, **fields):
    with writing:
        os.write(log, json.dumps({"event": event, "at": time.monotonic()} | fields).encode() + b"\n")


def batch_sizes(rate):
    """Yields the number of messages that are due, once per tick. Without a rate, there always are some."""
    if rate is None:
        yield from itertools.cycle(UNPACED_BATCH_SIZES)

    sent_until = time.monotonic()
    while not stop.wait(max(0, sent_until + max(TICK_SECONDS, 1 / rate) - time.monotonic())):
        now = time.monotonic()
        sent_until = max(sent_until, now - CATCH_UP_SECONDS - 1 / rate)
        if size := int((now - sent_until) * rate):
            sent_until += size / rate
            yield size


def new_message(stream, number, generator):
    key = f"{stream['queue']}/{number}"
    body = {
        "key": key,
        "number": number,
        "seconds": generator.choice(stream["job_seconds"]),
        "is_cancellable": generator.random() < 0.5,
        "padding": "x" * generator.choice(stream["padding_bytes"]),
    }
    group = str(number % stream["groups"]) if stream["groups"] else None
    return tertulia.OutgoingMessage(body, dedup_id=key, group=group)


def send_all(client, queue, messages):
    """Follows docs/guides/sending.md: the failed messages are sent again in order, with their ids, before newer ones."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return client.send_batch(queue, messages)
        except (tertulia.Unavailable, tertulia.RateLimited, tertulia.OutcomeUnknown) as error:
            if time.monotonic() > deadline:
                raise

            results = zip(messages, error.results, strict=True)
            messages = [message for message, result in results if isinstance(result, BaseException)]
            report("refused", queue=queue, code=error.code, count=len(messages))


def produce(client, stream):
    generator = random.Random(stream["queue"])
    total = 0
    for size in batch_sizes(stream["rate"]):
        if stop.is_set():
            return

        messages = [new_message(stream, number, generator) for number in range(total, total + size)]
        report("sending", queue=stream["queue"], count=size)
        send_all(client, stream["queue"], messages)
        report("confirmed", queue=stream["queue"], count=size)
        total += size


def crash(failure):
    sys.__excepthook__(failure.exc_type, failure.exc_value, failure.exc_traceback)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = crash
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    with tertulia.connect() as client:
        threads = [threading.Thread(target=produce, args=[client, stream]) for stream in json.loads(sys.argv[2])]
        for thread in threads:
            thread.start()

        report("ready")
        for thread in threads:
            thread.join()
