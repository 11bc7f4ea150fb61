"""Proxies that block, delay or throttle TCP connections, or intercept HTTP requests."""

import asyncio
import contextlib
import http.server
import json
import socket
import threading

from .client import Client


class Proxy:
    """Forwards connections from `port` to `target_port` until the sandbox closes.

    `delay` is the latency in each direction, in seconds. `rate` limits the data from the target, in bytes per second
    across all connections.
    """

    def __init__(self, sandbox, port, target_port):
        self.port, self.delay, self.rate = port, 0, None
        self._target_port, self._idle_at = target_port, 0
        self._loop, self._unblocked, self._stopped = asyncio.new_event_loop(), asyncio.Event(), asyncio.Event()
        self._unblocked.set()
        thread = threading.Thread(target=self._run, args=[socket.create_server(("127.0.0.1", port))], daemon=True)
        thread.start()
        sandbox.cleanup.callback(thread.join)
        sandbox.cleanup.callback(self._loop.call_soon_threadsafe, self._stopped.set)

    def block(self):
        """Holds back all data without closing any connection, like a firewall that drops packets."""
        self._loop.call_soon_threadsafe(self._unblocked.clear)

    def reset(self):
        """Removes the block, the delay and the rate limit."""
        self.delay, self.rate = 0, None
        self._loop.call_soon_threadsafe(self._unblocked.set)

    def _run(self, listener):
        async def serve():
            server = await asyncio.start_server(self._forward, sock=listener)
            await self._stopped.wait()
            server.close()

        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(serve())

    async def _forward(self, client_reader, client_writer):
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(client_writer):
            client_writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._unblocked.wait()
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self._target_port)
            with contextlib.closing(target_writer):
                await asyncio.gather(
                    self._copy(client_reader, target_writer, is_throttled=False),
                    self._copy(target_reader, client_writer, is_throttled=True),
                )

    async def _copy(self, reader, writer, is_throttled):
        def write(data):
            if not writer.is_closing():
                writer.write(data)

        with contextlib.suppress(OSError):
            while data := await reader.read(4096 if self.rate else 65536):
                await self._unblocked.wait()
                if is_throttled and (rate := self.rate):
                    # The 50 ms of credit make up for oversleeping on a busy machine.
                    self._idle_at = max(self._idle_at, self._loop.time() - 0.05) + len(data) / rate
                    await asyncio.sleep(self._idle_at - self._loop.time())
                if self.delay:
                    self._loop.call_later(self.delay, write, data)
                else:
                    write(data)
        await self._unblocked.wait()
        await asyncio.sleep(self.delay)
        writer.close()


class Interceptor(http.server.ThreadingHTTPServer):
    """Forwards plain HTTP to a node. `hook(path, body, forward)` returns the response, or None to drop the connection."""

    daemon_threads = True

    def __init__(self, node, hook):
        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                client = Client(node.port, node.ca_file, self.headers["authorization"], timeout=60)
                response = hook(
                    self.path, json.loads(body or "{}"), lambda: client.request(self.command, self.path, body or None)
                )
                self.close_connection = response is None
                with contextlib.suppress(OSError):
                    if response is not None:
                        self.send_response(response.status)
                        self.send_header("content-length", len(response.body))
                        self.end_headers()
                        self.wfile.write(response.body)

            do_DELETE = do_GET = do_POST

            def log_message(self, *_):
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.1], daemon=True).start()
        node.sandbox.cleanup.callback(self.server_close)
        node.sandbox.cleanup.callback(self.shutdown)
