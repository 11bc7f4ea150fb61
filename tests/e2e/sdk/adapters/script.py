"""A worker as a user would write it: `script.py sync|asyncio hang|outlast|raise|wait QUEUE none|handler|standalone`. See `Driver.script`."""

import asyncio
import contextlib
import os
import signal
import sys
import time

import tertulia

language, action, queue, host = sys.argv[1:]
limits = {"hang": {"max_processing": 1, "grace": 1}, "outlast": {"concurrency": 3, "grace": 0}}
options = limits.get(action, {"prefetch": 1, "grace": 3600}) | {"standalone": host == "standalone"}
host_signals = [signal.SIGINT, signal.SIGTERM] if host == "handler" else []


def on_signal(*_):
    os.write(1, b"the host got the signal\n")


def steps(message):
    os.write(1, f"handling {message.text()} {'alone' if message.suspect else 'together'}\n".encode())
    if action == "raise":
        raise RuntimeError("out of coffee")
    while not os.path.exists(f"{queue}.finish"):
        yield 0.05


def handle(message):
    for seconds in steps(message):
        time.sleep(seconds)


async def handle_async(message):
    if action == "outlast":
        return await asyncio.to_thread(handle, message)

    try:
        for seconds in steps(message):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(seconds)
    finally:
        await asyncio.sleep(0)  # As at the end of an `async with` block.


async def main():
    for number in host_signals:
        asyncio.get_running_loop().add_signal_handler(number, on_signal)
    async with await tertulia.connect_async() as client:
        await client.consume(queue, handle_async, **options)


if language == "sync":
    for number in host_signals:
        signal.signal(number, on_signal)
    with tertulia.connect() as client:
        client.consume(queue, handle, **options)
else:
    asyncio.run(main())
print("consume returned")
