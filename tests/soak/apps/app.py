"""An application on the Python library: `app.py SOCKET SOURCE...`. libraries.py describes what it reads and reports."""

import json
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import tertulia

connection = socket.socket(socket.AF_UNIX)
connection.connect(sys.argv[1])
writing = threading.Lock()
stop = threading.Event()


def report(event, **fields):
    line = json.dumps({"event": event, "at": time.monotonic()} | fields) + "\n"
    with writing:
        connection.sendall(line.encode())


async def observed_request(self, method, url, request=aiohttp.ClientSession.request, **options):
    started = time.monotonic()
    response = await request(self, method, url, **options)
    if response.status == 200:
        report("response", url=url, started=started, text=await response.text())
    return response


def describe(error):
    return {"type": type(error).__name__, "text": str(error), "retryable": getattr(error, "retryable", False)}


def handler(source):
    def handle(message):
        action = message.json()["action"]
        if message.dead_letter or (action == "retry" and message.failure_count):
            action = "process"
        report("handled", source=source, uuid=message.uuid, action=action)
        if action == "retry":
            raise tertulia.Retry(1)
        if action == "reject":
            raise tertulia.Reject("the producer asked for it")

    return handle


def send(client, command):
    method = client.publish_message if command["is_topic"] else client.send_message
    try:
        result = method(command["target"], command["body"], **command["options"])
        report("returned", tag=command["tag"], duplicate=result.duplicate)
    except Exception as error:
        report("returned", tag=command["tag"], error=describe(error))


def read_commands(client):
    with ThreadPoolExecutor(32) as pool:
        for line in connection.makefile():
            pool.submit(send, client, json.loads(line))
    stop.set()


aiohttp.ClientSession.request = observed_request

if __name__ == "__main__":
    with tertulia.connect() as client:
        threading.Thread(target=read_commands, args=[client], daemon=True).start()
        handlers = {tuple(source.split("/")) if "/" in source else source: handler(source) for source in sys.argv[2:]}
        client.consume(
            handlers,
            concurrency=8,
            standalone=True,
            stop=stop,
            on_error=lambda error, _: report("error", **describe(error)),
        )
