"""A worker on the Python library: `worker.py LOG single|batch QUEUE...`. fleet.py describes its log."""

import itertools
import json
import os
import sys
import threading
import time

import tertulia

log = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
writing = threading.Lock()
runs = itertools.count()


def report(event, **fields):
    with writing:
        os.write(log, json.dumps({"event": event, "at": time.monotonic()} | fields).encode() + b"\n")


def work(queue, messages):
    jobs = [message.json() for message in messages]
    seconds = jobs[0]["seconds"]
    is_cancellable = jobs[0]["is_cancellable"]
    run = next(runs)
    report(
        "started",
        run=run,
        queue=queue,
        seconds=seconds,
        is_cancellable=is_cancellable,
        numbers=[job["number"] for job in jobs],
        failures=[message.failure_count for message in messages],
    )

    if not is_cancellable:
        time.sleep(seconds)
    elif messages[0].cancelled.wait(seconds):
        report("cancelled", run=run)
        raise InterruptedError

    report("finished", run=run)


def on_error(error, _):
    is_expected = isinstance(error, (InterruptedError, tertulia.LeaseLost)) or getattr(error, "retryable", False)
    report("error", text=f"{type(error).__name__}: {error}", is_expected=is_expected)


if __name__ == "__main__":
    mode, *queues = sys.argv[2:]
    with tertulia.connect() as client:
        report("ready")
        if mode == "batch":
            handlers = {queue: lambda messages, queue=queue: work(queue, messages) for queue in queues}
            client.consume_batch(handlers, size=100, max_wait=0.1, concurrency=8, standalone=True, on_error=on_error)
        else:
            handlers = {queue: lambda message, queue=queue: work(queue, [message]) for queue in queues}
            client.consume(handlers, concurrency=64, standalone=True, on_error=on_error)
