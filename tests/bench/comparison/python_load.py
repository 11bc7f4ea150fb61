"""Sends and consumes messages in one asyncio process, with Tertulia's Python client, aio-pika or nats-py.

It measures throughput or, with --failover-ceiling, what a fault of the first endpoint costs. It follows the load generator
in tests/bench/load, and prints the same fields where it measures them.
"""

import argparse
import asyncio
import collections
import contextlib
import itertools
import json
import os
import random
import ssl
import statistics
import sys
import time
from unittest import mock

MESSAGE_BYTES, FIELD_BYTES, IN_FLIGHT, PREFETCH, BACKLOG = 1024, 12, 128, 512, 10_000
BODY_START = '{"id":"'
HEADER_BYTES = len(BODY_START) + FIELD_BYTES
BODY_VARIANTS = 256
WARM_UP_STEP_SECONDS, WARM_UP_STEPS_MAX, DRAIN_TIMEOUT_SECONDS = 0.5, 10, 60

FAILOVER_SENDS_PER_SECOND = 20
# For five seconds after it has connected, aio-pika does not reconnect. An earlier fault would add that to its pause.
FAILOVER_WARM_UP_SECONDS = 6
STALL_SECONDS = 0.5
# A node that wakes up may still store sends that were repeated elsewhere, so the run waits for those duplicates.
AFTERMATH_SECONDS = 3


@contextlib.asynccontextmanager
async def tertulia_client(options, on_delivery):
    """Runs a consumer, and yields a function that sends a message and waits for its confirmation."""
    import tertulia

    async def handle(message):
        on_delivery(message.body)

    async def connect():
        token = os.environ["TERTULIA_BENCH_TOKEN"]
        return await tertulia.connect_async(options.endpoint, token=token, ca=options.ca)

    async with contextlib.AsyncExitStack() as clients:
        if options.failover_ceiling:
            # A client starts at a random node, and has no option for that. With two clients, each has to notice the fault.
            with mock.patch("tertulia._endpoints.random", choice=lambda urls: urls[0]):
                publishing = await clients.enter_async_context(await connect())
                consuming = await clients.enter_async_context(await connect())
        else:
            publishing = consuming = await clients.enter_async_context(await connect())

        await consuming.ensure_queue(options.queue)
        stop = asyncio.Event()
        consumer = asyncio.create_task(consuming.consume(options.queue, handle, concurrency=PREFETCH, stop=stop))
        yield lambda body: publishing.send(options.queue, body)

        stop.set()
        await consumer


@contextlib.asynccontextmanager
async def aio_pika_client(options, on_delivery):
    """The same for RabbitMQ. The consumer has its own connection, so that flow control on publishes does not affect it."""
    import aio_pika

    async def handle(message):
        on_delivery(message.body)
        await message.ack()

    urls = [f"{'amqps' if options.ca else 'amqp'}://guest:guest@{endpoint}/" for endpoint in options.endpoint]
    context = options.ca and ssl.create_default_context(cafile=options.ca)
    connect = aio_pika.connect_robust if options.failover_ceiling else aio_pika.connect
    async with (
        await connect(urls[0], ssl_context=context) as publishing,
        await connect(urls[0], ssl_context=context) as consuming,
    ):
        if options.failover_ceiling:
            # aio-pika takes one address, and its maintainer recommends a DNS name with health checks (issue 104).
            # This is the best case of that: the first attempt to reconnect reaches a healthy node.
            publishing.url = consuming.url = type(publishing.url)(urls[1])

        exchange = (await publishing.channel(publisher_confirms=True)).default_exchange
        channel = await consuming.channel()
        await channel.set_qos(prefetch_count=PREFETCH)
        queue = await channel.declare_queue(options.queue, durable=True, arguments={"x-queue-type": "quorum"})
        tag = await queue.consume(handle)

        persistent = aio_pika.DeliveryMode.PERSISTENT
        yield lambda body: exchange.publish(aio_pika.Message(body.encode(), delivery_mode=persistent), options.queue)

        if not options.failover_ceiling:
            await queue.cancel(tag)
            await queue.delete(if_unused=False, if_empty=False)


@contextlib.asynccontextmanager
async def nats_client(options, on_delivery):
    """The same for NATS, with a work-queue stream and a durable pull consumer."""
    import nats

    async def consume(subscription):
        while True:
            # A fetch raises an error if it gets no message in time, or if the consumer has no leader.
            try:
                for message in await subscription.fetch():
                    on_delivery(message.data)
                    await message.ack()
            except (nats.errors.Error, TimeoutError):
                await asyncio.sleep(0.01)

    name, urls = options.queue, [f"nats://{endpoint}" for endpoint in options.endpoint]
    async with (
        await nats.connect(urls, dont_randomize=True) as publishing,
        await nats.connect(urls, dont_randomize=True) as consuming,
    ):
        jetstream = publishing.jetstream()
        await jetstream.add_stream(name=name, subjects=[name], retention="workqueue", num_replicas=len(urls))
        subscription = await consuming.jetstream().pull_subscribe(name, durable=name, stream=name)
        await asyncio.wait_for(become_nats_leader(publishing, "STREAM", name), DRAIN_TIMEOUT_SECONDS)
        await asyncio.wait_for(become_nats_leader(publishing, "CONSUMER", f"{name}.{name}"), DRAIN_TIMEOUT_SECONDS)

        consumer = asyncio.create_task(consume(subscription))
        yield lambda body: jetstream.publish(name, body.encode())
        consumer.cancel()


async def become_nats_leader(connection, kind, name):
    """Moves the leader of a stream or consumer to the node of this connection."""
    import nats

    node = connection._server_info["server_name"]
    placement = json.dumps({"placement": {"preferred": node}}).encode()
    while True:
        # The servers may ignore a request during an election.
        with contextlib.suppress(nats.errors.Error):
            info = json.loads((await connection.request(f"$JS.API.{kind}.INFO.{name}")).data)
            if info.get("cluster", {}).get("leader") == node:
                return
            await connection.request(f"$JS.API.{kind}.LEADER.STEPDOWN.{name}", placement)
        await asyncio.sleep(0.5)


def generate_order(seed):
    """Returns what follows the message's number in a JSON body of `MESSAGE_BYTES`."""
    values = random.Random(seed)
    items = [
        {
            "sku": f"{values.getrandbits(32):08X}",
            "title": values.choice(["Desk lamp", 'Monitor, 27"', "USB-C cable, 2 m", "Notebook"]),
            "quantity": values.randint(1, 12),
            "price": {"amount": values.randrange(50_000) / 100, "currency": "EUR"},
            "gift": values.random() < 0.25,
        }
        for _ in range(7)
    ]
    address = {"city": values.choice(["Leeds", "São Paulo", "Osaka"]), "floor": None}
    customer = {"id": f"{values.getrandbits(64):016x}", "address": address}

    # The note is cut so that the body has the right size.
    order = {"id": "0" * FIELD_BYTES, "customer": customer, "items": items, "note": "leave at the front desk " * 20}
    body = json.dumps(order, separators=(",", ":"), ensure_ascii=False).encode()
    return body[HEADER_BYTES : MESSAGE_BYTES - 2].decode() + '"}'


class Ledger:
    """Numbers the messages, and accounts for each of them. `orders` are the ends of the bodies."""

    def __init__(self, orders):
        self.orders = orders
        self.sent_at, self.latencies = {}, []
        self.numbered = self.confirmed = self.duplicates = self.corrupt = 0
        self.backlog_room, self.is_sending = asyncio.Semaphore(BACKLOG), True
        # A send that has raised an error may or may not be delivered.
        self.failed, self.errors = set(), collections.Counter()

    def next_message(self):
        number, self.numbered = self.numbered, self.numbered + 1
        self.sent_at[number] = time.monotonic()
        return number, f"{BODY_START}{number:0{FIELD_BYTES}}{self.orders[number % len(self.orders)]}"

    async def produce(self, send):
        """A send that fails ends the run."""
        while self.is_sending:
            await self.backlog_room.acquire()
            _, body = self.next_message()
            await send(body)
            self.confirmed += 1

    def record_delivery(self, body):
        number = int(body[len(BODY_START) : HEADER_BYTES])
        if body[HEADER_BYTES:].decode() != self.orders[number % len(self.orders)]:
            self.corrupt += 1
        elif (sent_at := self.sent_at.pop(number, None)) is None:
            self.duplicates += 1
        else:
            self.latencies.append(time.monotonic() - sent_at)
            self.backlog_room.release()

    def undelivered(self):
        """Returns the start of each send that has not failed and whose message has not arrived."""
        return [sent_at for number, sent_at in self.sent_at.items() if number not in self.failed]

    async def observe(self, seconds):
        """Returns the number of confirmations and the latencies of the deliveries in the next `seconds`."""
        confirmed, delivered = self.confirmed, len(self.latencies)
        await asyncio.sleep(seconds)
        return self.confirmed - confirmed, self.latencies[delivered:]


class FailoverLedger(Ledger):
    """Also records the times of confirmations and first deliveries."""

    def __init__(self):
        # Large bodies would fill the socket of a frozen node, which could keep a library from closing it.
        super().__init__(['"}'])
        self.confirmed_at, self.delivered_at, self.send_latencies = [], [], []

    async def produce(self, send):
        """Sends at a steady rate without waiting for earlier sends, as a web application does."""
        async with asyncio.TaskGroup() as sends:
            while self.is_sending:
                sends.create_task(self._send_once(send))
                await asyncio.sleep(1 / FAILOVER_SENDS_PER_SECOND)

    async def _send_once(self, send):
        started = time.monotonic()
        number, body = self.next_message()
        try:
            await send(body)
        except (Exception, asyncio.CancelledError) as error:
            # aio-pika cancels the pending sends when it gives up on a silent node. They were never confirmed.
            self.failed.add(number)
            self.errors[f"send: {type(error).__name__}"] += 1
        else:
            self.confirmed += 1
            self.confirmed_at.append(time.monotonic())
            self.send_latencies.append(time.monotonic() - started)

    def record_delivery(self, body):
        super().record_delivery(body)
        if len(self.latencies) > len(self.delivered_at):
            self.delivered_at.append(time.monotonic())

    def has_recovered(self):
        """Returns whether messages flow, and none is still held up."""
        oldest = min(self.confirmed_at[-1], self.delivered_at[-1], *self.undelivered())
        return time.monotonic() - oldest < STALL_SECONDS


async def poll_until(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.05)


def longest_gap_ms(times, start, end):
    edges = [start, *(at for at in times if start < at < end), end]
    return max(later - earlier for earlier, later in itertools.pairwise(edges)) * 1e3


async def measure_failover(ledger, options):
    await asyncio.sleep(max(options.warm_up, FAILOVER_WARM_UP_SECONDS))
    assert ledger.delivered_at and not ledger.errors, f"the broker fails without a fault: {ledger.errors}"

    # The script injects the fault after the first line, and thaws a frozen node after the second.
    started, confirmed, delivered = time.monotonic(), ledger.confirmed, len(ledger.latencies)
    print("measuring", file=sys.stderr)
    await asyncio.sleep(options.seconds)
    await poll_until(ledger.has_recovered, options.failover_ceiling)
    ended = time.monotonic()
    print("measured", file=sys.stderr)

    await asyncio.sleep(AFTERMATH_SECONDS)
    await poll_until(ledger.has_recovered, DRAIN_TIMEOUT_SECONDS)

    def summarize(times, latencies):
        return {"longest_gap_ms": longest_gap_ms(times, started, ended), "max_ms": max(latencies) * 1e3}

    return {
        "messages_per_second": (len(ledger.latencies) - delivered) / (time.monotonic() - started),
        "ceiling_ms": options.failover_ceiling * 1e3,
        "sends": summarize(ledger.confirmed_at, ledger.send_latencies[confirmed:]),
        "deliveries": summarize(ledger.delivered_at, ledger.latencies[delivered:]),
    }


def cpu_seconds(pids):
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


async def measure_throughput(ledger, options):
    await asyncio.sleep(options.warm_up - WARM_UP_STEP_SECONDS)
    for _ in range(WARM_UP_STEPS_MAX + 1):
        confirmed, latencies = await ledger.observe(WARM_UP_STEP_SECONDS)
        if len(latencies) >= 0.9 * confirmed:
            break
    started, broker_cpu, client_cpu = time.monotonic(), cpu_seconds(options.pid), time.process_time()
    print("measuring", file=sys.stderr)
    confirmed, latencies = await ledger.observe(options.seconds)
    print("measured", file=sys.stderr)
    messages = min(confirmed, len(latencies))
    return {
        "messages_per_second": messages / (time.monotonic() - started),
        "broker_cpu_us": (cpu_seconds(options.pid) - broker_cpu) * 1e6 / messages,
        "client_cpu_us": (time.process_time() - client_cpu) * 1e6 / messages,
        "deliveries": {"p50_ms": statistics.median(latencies) * 1e3},
    }


async def run(options):
    if options.failover_ceiling:
        ledger, producer_count, measure = FailoverLedger(), 1, measure_failover
    else:
        orders = [generate_order(seed) for seed in range(BODY_VARIANTS)]
        ledger, producer_count, measure = Ledger(orders), IN_FLIGHT, measure_throughput

    async with LIBRARIES[options.library](options, ledger.record_delivery) as send:
        producers = asyncio.gather(*(ledger.produce(send) for _ in range(producer_count)))
        report = await measure(ledger, options)

        ledger.is_sending = False
        await asyncio.wait_for(producers, DRAIN_TIMEOUT_SECONDS)
        await poll_until(lambda: not ledger.undelivered(), DRAIN_TIMEOUT_SECONDS)

    totals = {
        "confirmed": ledger.confirmed,
        "lost": len(ledger.undelivered()),
        "duplicates": ledger.duplicates,
        "corrupt": ledger.corrupt,
        "errors": ledger.errors,
    }
    print(json.dumps(report | totals))
    assert not totals["lost"] and not ledger.corrupt, "messages were lost or corrupted"


LIBRARIES = {"tertulia": tertulia_client, "aio-pika": aio_pika_client, "nats-py": nats_client}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--library", choices=LIBRARIES, required=True)
    parser.add_argument("--endpoint", action="append", required=True)
    parser.add_argument("--queue", required=True)
    parser.add_argument("--ca")
    parser.add_argument("--pid", type=int, action="append", default=[])
    parser.add_argument("--warm-up", type=float, default=1)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--failover-ceiling", type=float, metavar="SECONDS")
    # The other flags of the load generator do not apply to a client library.
    asyncio.run(run(parser.parse_known_args()[0]))


if __name__ == "__main__":
    main()
