"""Sends through a real client to a stand-in for the broker, which fails on purpose."""

import asyncio
import contextlib
import json
import random

import pytest

import tertulia

TIMEOUT_SECONDS = 120
# A retry does not back off until it has tried them all, which keeps the tests quick.
ENDPOINT_COUNT = 10


class FakeBroker:
    """Stores each body once, and never leaves a gap in a group, like an ordered queue."""

    def __init__(self, fault_rate=0.0, seed=0):
        self.stored = []
        self.requests = []
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.has_request = asyncio.Event()
        self._fault_rate = fault_rate
        self._random = random.Random(seed)

    async def serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                length = head.partition(b"content-length:")[2].partition(b"\r")[0]
                body = await reader.readexactly(int(length or 0))

                status, response = await self._respond(body) if body else (200, {})
                content = json.dumps(response).encode()
                writer.write(
                    b"HTTP/1.1 %d -\r\ncontent-length: %d\r\n\r\n" % (status, len(content))
                )
                writer.write(content)

    async def _respond(self, body):
        messages = json.loads(body)["messages"]
        self.requests.append([message["body"] for message in messages])
        self.has_request.set()
        await self.is_open.wait()

        # Concurrent requests are served in any order.
        await asyncio.sleep(self._random.random() / 200)
        if any(message["body"].endswith("invalid") for message in messages):
            return 422, {"code": "validation-failed", "detail": "invalid", "retryable": False}

        results = self._store(messages)
        if self._random.random() < self._fault_rate:
            raise ConnectionError
        return 201, {"results": results}

    def _store(self, messages):
        results = []
        failed_groups = set()
        for message in messages:
            if self._random.random() < self._fault_rate / 20:
                failed_groups.add(message["group_id"])

            if message["body"] in self.stored:
                results.append({"status": "duplicate", "id": message["body"]})
            elif message["group_id"] in failed_groups:
                results.append({"status": "failed", "code": "overloaded", "retryable": True})
            else:
                self.stored.append(message["body"])
                results.append({"status": "stored", "id": message["body"]})
        return results


def run(scenario, **faults):
    """Runs `scenario(client, broker)`, and returns the broker once the client is closed."""

    async def main():
        broker = FakeBroker(**faults)
        async with contextlib.AsyncExitStack() as stack:
            endpoints = []
            for _ in range(ENDPOINT_COUNT):
                server = await asyncio.start_server(broker.serve, "127.0.0.1", 0)
                await stack.enter_async_context(server)
                endpoints.append(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")

            client = await tertulia.connect_async(endpoints, token="key", timeout=TIMEOUT_SECONDS)
            await stack.enter_async_context(client)
            await asyncio.wait_for(scenario(client, broker), TIMEOUT_SECONDS)

        return broker

    return asyncio.run(main())


def batch(bodies):
    """The group of a message is the first letter of its body."""
    return [tertulia.OutgoingMessage(body, group=body[0], dedup_id=body) for body in bodies]


def numbered(count):
    return [f"a{number}" for number in range(count)]


def test_send_does_not_overtake_a_batch_that_was_called_before_it():
    async def scenario(client, _):
        first = client.send_batch("orders", batch(numbered(150)))
        await asyncio.gather(first, client.send("orders", "a-last", group="a"))

    assert run(scenario).stored == [*numbered(150), "a-last"]


def test_cancelled_batch_sends_no_more_but_holds_its_group_until_the_response():
    async def scenario(client, broker):
        broker.is_open.clear()
        cancelled = asyncio.create_task(client.send_batch("orders", batch(numbered(250))))
        await broker.has_request.wait()
        cancelled.cancel()

        broker.has_request.clear()
        later = [client.send("orders", body, group=body[0]) for body in ("a-last", "b")]
        results = asyncio.gather(*later)
        await broker.has_request.wait()
        broker.is_open.set()
        await results

    assert run(scenario).requests == [numbered(100), ["b"], ["a-last"]]


def test_body_that_cannot_be_encoded_fails_alone():
    async def scenario(client, _):
        messages = batch(numbered(2))
        messages.insert(1, tertulia.OutgoingMessage(object(), group="a"))

        with pytest.raises(tertulia.InvalidRequest, match="cannot encode") as raised:
            await client.send_batch("orders", messages)
        assert isinstance(raised.value.results[1], TypeError)

    assert run(scenario).stored == numbered(2)


@pytest.mark.parametrize("seed", range(5))
def test_groups_stay_in_order_through_random_faults(seed):
    choose = random.Random(seed)
    bodies = [
        f"{choose.choice('aaabc')}{number}{'invalid' if choose.random() < 0.01 else ''}"
        for number in range(600)
    ]

    async def scenario(client, _):
        calls = []
        remaining = batch(bodies)
        while remaining:
            size = choose.choice([1, 1, 7, 150])
            calls.append(asyncio.create_task(client.send_batch("orders", remaining[:size])))
            del remaining[:size]
            await asyncio.sleep(choose.random() / 200)

        await asyncio.gather(*calls, return_exceptions=True)

    stored = run(scenario, fault_rate=0.3, seed=seed).stored

    valid = [body for body in bodies if not body.endswith("invalid")]
    assert sorted(stored, key=lambda body: body[0]) == sorted(valid, key=lambda body: body[0])
