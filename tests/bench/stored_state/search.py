"""The time to search a backlog, and what searches add to the latency of deliveries."""

import contextlib
import threading
import time

from harness import run_concurrently
from harness.backlog import Backlog

from .flows import time_deliveries

ABSENT_TEXT = "no such order"


def pages(node, source, **request):
    with contextlib.closing(node.client("alice", retry_interval=0.05).connect()) as client:
        while True:
            page = client.expect(200, "POST", f"{source}/searches", request)
            yield page
            if "next_cursor" not in page:
                return
            request["cursor"] = page["next_cursor"]


def time_search(run, **request):
    started, cpu, peer_bytes = time.monotonic(), run.cpu_seconds(), run.metric("tertulia_peer_bytes_total")
    *earlier, last = pages(run.dispatcher, run.backlog.source, **request)
    assert last["complete"], last
    run.record(
        field=request.get("field", "all"),
        searched=last["scanned_count"],
        search_seconds=time.monotonic() - started,
        requests=len(earlier) + 1,
        cpu_seconds=run.cpu_seconds() - cpu,
        peer_bytes=round(run.metric("tertulia_peer_bytes_total") - peer_bytes),
    )


def time_deliveries_during(run, traffic, searches):
    is_done, dispatcher = threading.Event(), run.replicas_first(traffic.source)[0]

    def run_client(index):
        if index == searches:
            try:
                result = time_deliveries(run, traffic)
                run.record(searches=searches, p50_ms=result["p50_ms"], p99_ms=result["p99_ms"])
            finally:
                is_done.set()
        while not is_done.is_set():
            for _ in pages(dispatcher, run.backlog.source, text=ABSENT_TEXT):
                if is_done.is_set():
                    break

    run_concurrently(searches + 1, run_client)


def search(run):
    """Deliveries pass through the searched queue, unless its backlog is ready. The searches run on their dispatcher."""
    run.open()
    run.start_nodes()
    is_ready = run.backlog.kind.state == "ready"
    traffic = Backlog("plain", run.dispatcher)
    traffic.source = traffic.target = "/v1/queues/traffic" if is_ready else run.backlog.source
    if is_ready:
        traffic.create()
    deadline = time.monotonic() + run.options.fill_seconds
    for size in sorted(run.options.sizes):
        run.fill(size, deadline)
        time_search(run, text=ABSENT_TEXT)
        time_search(run, text="00000000-0000-4000-8000-000000000000", field="uuid")
        for searches in run.options.searches:
            time_deliveries_during(run, traffic, searches)
