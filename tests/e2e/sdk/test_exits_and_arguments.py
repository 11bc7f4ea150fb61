"""How a process exits while a handler still runs, and what the libraries make of unusual arguments."""

import fcntl
import signal
import textwrap

import pytest

from .driver import TIMEOUT_SECONDS, Queue, administrator, environment, eventually

PRELUDES = {
    "py": "import asyncio, atexit, os, sys, threading, time, tertulia\nqueue = sys.argv[1]\n",
    "mjs": 'import assert from "node:assert/strict"; import { connect } from "tertulia";\n'
           "const queue = process.argv[2]; const client = await connect();\n",
}


@pytest.fixture
def run(sandbox, installation, cluster):
    """Runs a program on a queue with one message, checks its exit status, and returns its output."""
    def run(suffix, source, status=0):
        queue = Queue(administrator(cluster))
        queue.fill(1)
        program = installation.directory / f"{queue.name}.{suffix}"
        program.write_text(PRELUDES[suffix] + textwrap.dedent(source))
        process = sandbox.spawn("program", [*installation.command(program), queue.name], environment(cluster), cwd=sandbox.directory)
        assert process.wait(TIMEOUT_SECONDS) == status, sandbox.log("program")
        return sandbox.log("program")
    return run


@pytest.mark.parametrize("standalone", [None, False])
def test_python_application_catches_a_stuck_executor_job(run, standalone):
    assert "atexit ran" in run("py", f"""
        atexit.register(print, "atexit ran")
        finish = threading.Event()
        async def main():
            async with await tertulia.connect_async() as client:
                await client.consume(queue, lambda _: asyncio.to_thread(finish.wait), max_processing=1, grace=1, standalone={standalone})
        try:
            asyncio.run(main())
        except tertulia.HandlerStuck:
            if {standalone is False}:
                finish.set()
            sys.exit(7)
    """, 7)


@pytest.mark.parametrize(("wait", "status"), [("time.sleep", 1), ("ctypes.PyDLL(None).sleep", -signal.SIGKILL)])
def test_standalone_python_worker_leaves_no_children(run, sandbox, wait, status):
    run("py", f"""
        import concurrent.futures, ctypes, fcntl, multiprocessing
        multiprocessing.set_start_method("fork")
        fcntl.flock(inherited := open("lock", "w"), fcntl.LOCK_EX)
        def handle(message):
            multiprocessing.Process(target=time.sleep, args=[3600]).start()
            with concurrent.futures.ProcessPoolExecutor(1) as pool:
                pool.submit(time.sleep, 3600)
                {wait}(3600)
        tertulia.connect().consume(queue, handle, max_processing=3, grace=1, standalone=True)
    """, status)

    def is_unlocked():
        with open(sandbox.directory / "lock") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True
    eventually("the children end", is_unlocked)


@pytest.mark.parametrize(("suffix", "source"), [("py", """
    async def handle(message):
        os.kill(os.getpid(), 15)
        await asyncio.to_thread(time.sleep, 3600)
    async def main():
        async with await tertulia.connect_async() as client:
            await client.consume(queue, handle, grace=1, standalone=True)
    asyncio.run(main())
    print("cleaned up")
"""), ("mjs", """
    await client.consume(queue, async () => {
      process.kill(process.pid);
      await new Promise((resolve) => setTimeout(resolve, 3_600_000));
    }, { grace: 1, standalone: true });
    console.log("cleaned up");
""")], ids=["python", "javascript"])
def test_standalone_worker_exits_after_the_grace_period(run, suffix, source):
    assert "cleaned up" in run(suffix, source)


def test_javascript_rejects_bodies_that_json_would_empty(run):
    run("mjs", """
        const remedies = [[new Blob(["tea"]), /arrayBuffer/], [new Map(), /fromEntries/], [new Set(), /array/], [Promise.resolve(), /await/],
                          [[1].values(), /convert/], [new Error("tea"), /convert/]];
        for (const [value, remedy] of remedies) {
          for (const body of [value, { items: [value] }]) await assert.rejects(client.send(queue, body), remedy);
        }
        await client.send(queue, [{}, [], null, NaN, new Date(), new (class {})(), Object.assign(new Set(), { toJSON: () => [] })]);
    """)


def test_javascript_cancels_a_delayed_publish_by_its_id(run):
    run("mjs", """
        const topic = `topic-${queue}`;
        await client.ensureTopic(topic);
        await client.ensureSubscription(topic, "all");
        const { id, uuid } = await client.publishMessage(topic, "tea", { delay: 3600 });
        await assert.rejects(client.cancel(queue, uuid), /not its uuid/);
        await client.cancel(`${topic}/all`, id);
    """)


def test_python_accepts_its_usual_types(run):
    run("py", """
        import uuid, zoneinfo
        from datetime import date, datetime, timedelta, timezone
        for name, zone in ("madrid", zoneinfo.ZoneInfo("Europe/Madrid")), ("utc", timezone.utc):
            tertulia.connect().ensure_schedule(queue, name, "@yearly", "tea", time_zone=zone)
        for kind in tertulia.Postpone, tertulia.Retry:
            assert round(kind(datetime.now(timezone.utc) + timedelta(days=2)).delay / 86400) == 2
            assert kind(datetime(2000, 1, 1, tzinfo=timezone.utc)).delay == 0
        key = uuid.uuid4()
        assert tertulia.Message({key: [{date(2030, 1, 2): 1, None: 2}]}).json() == {str(key): [{"2030-01-02": 1, "null": 2}]}
    """)


@pytest.mark.parametrize(("call", "remedy"), [
    ("consume(['a', 'b'], print)", "dict of handlers"),
    ("consume(['a', 'b', 'c'], print)", "dict of handlers"),
    ("ensure_topic('t' + queue); client.ensure_subscription('t' + queue, 's', filter={'routingkey': 'a'})", "mean `routing_key`"),
    ("ensure_queue(queue, ordering='group')", "use another name"),
    ("cancel(queue, client.send_message(queue, 'tea').uuid)", "not its uuid"),
], ids=["two queues", "three queues", "filter", "immutable", "uuid"])
def test_python_error_names_the_remedy(run, call, remedy):
    error = run("py", f"client = tertulia.connect(); client.{call}", 1).splitlines()[-1]
    assert remedy in error and "PATCH" not in error
