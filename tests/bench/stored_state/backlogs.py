"""Cost against the number of stored messages or subscriptions."""

import json
import time

from harness import MIB, new_secret, wait_until
from harness.backlog import BATCH, Backlog
from harness.sandbox import PORTS, PORTS_PER_SANDBOX

from .runs import FAILURES, Run

# The fill checks its time limit after this many messages.
FILL_STEP = 30_000


class BacklogRun(Run):
    """The backlog of one kind. With `--data`, it outlives the run, along with what is needed to open it again."""

    def __init__(self, options, kind):
        super().__init__(options, kind=kind)
        self.directory = options.data and options.data.resolve() / f"{kind}-{options.nodes}"
        self.saved_file = self.directory and self.directory / "cluster.json"
        self.saved = json.loads(self.saved_file.read_text()) if self.directory and self.saved_file.exists() else None
        self.backlog = self.dispatcher = None

    def execute(self, measure):
        # The members of a cluster remember each other's addresses.
        port = self.saved and self.options.nodes > 1 and self.saved["port"]
        return super().execute(measure, ports=range(port, port + PORTS_PER_SANDBOX) if port else PORTS)

    def open(self):
        """Creates the cluster unless it was saved, and leaves its nodes stopped."""
        secret = self.saved["secret"] if self.saved else new_secret()
        cluster = self.create_cluster(self.options.nodes, SECRET=secret)
        for node in self.nodes if self.directory else []:
            node.data_dir = node.settings["DATA_DIR"] = self.directory / node.name
            node.ca_file = node.data_dir / "ca.pem"
        if not self.saved:
            key = self.start().expect(201, "POST", "/v1/api-keys", {"name": "benchmark"})
            dispatcher = self.replicas_first(Backlog(self.labels["kind"], self.nodes[0]).create().source)[0]
            self.saved = {
                "secret": secret,
                "token": key["secret"],
                "port": self.sandbox.first_port,
                "dispatcher": self.nodes.index(dispatcher),
            }
            if self.directory:
                self.saved_file.write_text(json.dumps(self.saved))
            # This also keeps the memory for password hashing out of the results.
            self.kill_nodes()
        cluster.tokens["alice"] = self.saved["token"]
        self.dispatcher = self.nodes[self.saved["dispatcher"]]
        self.backlog = Backlog(self.labels["kind"], self.dispatcher)
        # Keys and groups must differ from those of earlier runs.
        self.backlog.next_batch = time.time_ns() // 100_000

    def kill_nodes(self):
        for node in self.nodes:
            node.kill()

    def grow(self):
        self.open()
        self.start_nodes()
        deadline, base_us = time.monotonic() + self.options.fill_seconds, None
        initial = self.backlog.size()
        for size in sorted({max(initial, it) for it in [0, *self.options.sizes]}):
            is_complete, result = self.fill(size, deadline)
            # A queue with ready messages has no dead letters, so receiving those is its empty receive.
            body = {"from": "dead"} if self.backlog.kind.state == "ready" else {}
            try:
                result |= self.empty_receive_cost(self.dispatcher, self.backlog.source, body)
                base_us = result["empty_receive_us"] if size == 0 else base_us
                if base_us:
                    result["empty_receive_ratio"] = result["empty_receive_us"] / base_us
                result["message_us"] = self.message_cost()
            except FAILURES as error:
                self.record_failure(error)
            finally:
                self.record(**result)
            if not is_complete:
                break
        self.kill_nodes()
        self.time_restart()

    def fill(self, size, deadline):
        """Returns whether the backlog has reached `size`, and the results so far."""
        initial = stored = self.backlog.size()
        started, started_cpu = time.monotonic(), self.cpu_seconds()
        try:
            while (count := min(FILL_STEP, size - stored) // BATCH * BATCH) > 0:
                assert time.monotonic() < deadline, f"the fill stopped at {stored} messages: increase --fill-seconds"
                self.backlog.fill(count)
                stored += count
        except FAILURES as error:
            self.record_failure(error)
        seconds, cpu = time.monotonic() - started, self.cpu_seconds() - started_cpu
        result = {
            "stored": self.backlog.size(),
            "memory_mib": self.memory_mib(),
            "peak_mib": self.memory_mib("VmHWM"),
            "store_mib": self.dispatcher.store_bytes() // MIB,
        }
        if (added := result["stored"] - initial) > 0:
            result |= {
                "fill_us": cpu * 1e6 / added,
                "fill_per_second": round(added / seconds),
                "retries": self.backlog.retries,
            }
        return size - stored < BATCH, result

    def message_cost(self):
        """Returns the CPU microseconds to send, receive and acknowledge a message next to the backlog."""

        def pass_through():
            self.backlog.send(self.options.sample, self.backlog.deliverable_fields)
            self.backlog.settle(self.options.sample)

        return self.cpu_cost(pass_through) * 1e6 / self.options.sample

    def reopen(self):
        assert self.saved, f"{self.directory} has no backlog: run `memory` with the same --data and --nodes first"
        self.open()
        self.time_restart()

    def time_restart(self):
        backlog, started = self.backlog, time.monotonic()
        self.start_nodes()
        ready_seconds = time.monotonic() - started
        backlog.connect(self.dispatcher)

        def post(path, body, field, headers=()):
            def attempt():
                response = backlog.client.request("POST", path, body, headers)
                assert response.status in (200, 201, 503), response
                return response.json.get(field)

            wait_until(f"{path} returns {field}", attempt, self.options.deadline_seconds)

        if backlog.kind.state != "ready":
            message = {"body": "x"} | backlog.deliverable_fields(0)
            post(
                f"{backlog.target}/messages",
                {"messages": [message]},
                "results",
                {"idempotency-key": str(time.time_ns())},
            )
        post(f"{backlog.source}/leases", {"wait_seconds": 20, "auto_ack": True}, "messages")
        self.record(
            restart_seconds=time.monotonic() - started,
            ready_seconds=ready_seconds,
            restart_cpu_seconds=self.cpu_seconds(),
            stored=backlog.size(),
            restart_memory_mib=self.memory_mib(),
            restart_peak_mib=self.memory_mib("VmHWM"),
        )


def subscriptions(run):
    run.create_cluster(run.options.nodes)
    client, topic = run.start(), "/v1/topics/events"
    client.expect(201, "PUT", topic, {})
    source, created, base_us = f"{topic}/subscriptions/s0", 0, None

    def create(indexes):
        for index in indexes:
            client.expect(
                range(200, 202), "PUT", f"{topic}/subscriptions/s{index}", {"filter": {"routing_key": f"k{index}"}}
            )

    def pass_through(count):
        for _ in range(count):
            client.expect(201, "POST", f"{topic}/messages", {"messages": [{"body": "x", "routing_key": "k0"}]})
            assert client.expect(200, "POST", f"{source}/leases", {"wait_seconds": 10, "auto_ack": True})["messages"]

    for size in sorted({1, *run.options.sizes}):
        create_us = run.cpu_cost(lambda: create(range(created, size))) * 1e6 / (size - created)
        message_us = run.cpu_cost(lambda: pass_through(50)) * 1e6 / 50
        result = run.empty_receive_cost(run.replicas_first(source)[0], source, {})
        created, base_us = size, base_us or result["empty_receive_us"]
        run.record(
            subscriptions=size,
            **result,
            empty_receive_ratio=result["empty_receive_us"] / base_us,
            create_us=round(create_us),
            message_us=round(message_us),
            memory_mib=run.memory_mib(),
        )
