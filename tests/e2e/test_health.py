#!/usr/bin/env python3
"""Makes real nodes sick, and checks what a probe, a load balancer, a client and an operator see.

    tests/ailments.py BINARY [NAME ...]    all cases, or those with these names; exit code 1 if one fails

Needs Linux, HAProxy, openssl, and root: it mounts small disks in a mount namespace of its own, and runs a node as
another user. Ports: AILMENTS_PORT, or 17900, and those up to 40 above.
"""

import base64, collections, contextlib, http.client, json, os, re, shutil, signal, socket, ssl
import subprocess, sys, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor
from attacks import MIB, PASSWORD, eventually
from expectations import same

PORT = int(os.environ.get("AILMENTS_PORT", "17900"))
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
ROUNDS = 10
CASES, STARTED = {}, []


def case(run):
    return CASES.setdefault(run.__name__, run)


def basic(name, password=PASSWORD):
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def ask(client, method, path, body=None, by=None):
    """The status of an answer and its body, as JSON where it is."""
    fields = {"content-type": "application/json"} | ({"authorization": by} if by else {})
    client.request(method, path, None if body is None else json.dumps(body), fields)
    answer = client.getresponse()
    text = answer.read()
    return answer.status, json.loads(text) if text[:1] == b"{" else text.decode()


class Node:
    """A broker's process, which may be started again and again. Its administrator is `alice`."""

    def __init__(self, binary, folder, at=0, **settings):
        self.binary, self.port, self.alice = binary, PORT + 10 * at, None
        self.data, self.log_path = f"{folder}/data-{at}", f"{folder}/log-{at}"
        self.env = {"TERTULIA_DATA_DIR": self.data, "TERTULIA_HTTP__LISTEN": f"127.0.0.1:{self.port}"}
        self.env |= {f"TERTULIA_{name}": str(value) for name, value in settings.items()}

    def begin(self, before=(), output=None):
        with open(self.log_path, "a") as log:
            self.process = subprocess.Popen([*before, self.binary], env=self.env, stdout=output or log, stderr=output or log)
        STARTED.append(self.process)
        return self

    def start(self, **how):
        return self.begin(**how).until_ready()

    def until_ready(self):
        def is_ready():
            assert self.process.poll() is None, f"it has ended: {self.log()[-400:]}"
            with contextlib.suppress(OSError, http.client.HTTPException):
                return self.call("GET", "/readyz")[0] == 200
        eventually("the node is ready", is_ready)
        return self

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        same(self.process.wait(20), -how if how == signal.SIGKILL else 0)

    def client(self):
        trust = ssl.create_default_context(cafile=f"{self.data}/ca.pem")
        return http.client.HTTPSConnection("localhost", self.port, timeout=20, context=trust)

    def call(self, *request, **more):
        with contextlib.closing(self.client()) as client:
            return ask(client, *request, **more)

    def must(self, status, method, path, body=None, by=None):
        answer = self.call(method, path, body, by=by or self.alice)
        assert answer[0] == status, f"{method} {path}: wanted {status}, got {str(answer)[:300]}"
        return answer[1]

    def user(self, name):
        user = {"username": name, "password": PASSWORD}
        self.must(201, "POST", "/v1/users", user)
        return "Bearer " + self.call("POST", "/v1/sessions", user)[1]["token"]

    def with_queue(self):
        self.alice = self.user("alice")
        self.must(201, "PUT", "/v1/queues/q", {})
        return self

    def send(self, count, body="x", queue="q", **fields):
        return self.must(201, "POST", f"/v1/queues/{queue}/messages", {"messages": [{"body": body} | fields] * count})

    def receive(self, **wish):
        return self.must(200, "POST", "/v1/queues/q/leases", wish)["messages"]

    def metrics(self, by=None):
        lines = self.call("GET", "/metrics", by=by)[1].splitlines()
        return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line[:1] == "t")}

    def log(self):
        with open(self.log_path) as log:
            return log.read()


def cluster(binary, folder, **settings):
    seeds = ",".join(f"127.0.0.1:{PORT + 10 * at + 1}" for at in range(3))
    settings |= {"SECRET": base64.b64encode(os.urandom(32)).decode(), "CLUSTER__SEEDS": seeds, "CLUSTER__BOOTSTRAP_EXPECT": 3}
    nodes = [node.until_ready() for node in [Node(binary, folder, at, **settings).begin() for at in range(3)]]
    nodes[1].alice = nodes[2].alice = nodes[0].with_queue().alice
    return nodes


@contextlib.contextmanager
def small_disk(path):
    os.mkdir(path)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m,nr_inodes=64", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def fill(folder, left=0):
    """Takes the room of a disk but for so many bytes. If none is to be left, also takes the inodes."""
    with contextlib.suppress(OSError), open(f"{folder}/filler", "ab", 0) as filler:
        while (free := shutil.disk_usage(folder).free) > left:
            filler.write(bytes(min(free - left, MIB)))
    with contextlib.suppress(OSError):
        while not left:
            os.close(tempfile.mkstemp(dir=folder)[0])


@case
def a_disk_that_fills_is_told_before_and_stops_only_sends(binary, folder):
    disk = f"{folder}/disk"
    with small_disk(disk):
        node = Node(binary, folder, DATA_DIR=f"{disk}/data", STORE__RESERVE_BYTES=32 * MIB)
        node.data = f"{disk}/data"
        node.start().with_queue()
        for _ in range(30):
            node.send(100, "x" * 1000)
        for path in ("queues/other", "topics/t", "topics/t/subscriptions/s", "topics/t/subscriptions/stays"):
            node.must(201, "PUT", f"/v1/{path}", {})
        same(node.must(200, "GET", "/readyz"), {"ready": True})
        fill(disk, left=200 * MIB)
        eventually("the metric warns", lambda: node.metrics()["tertulia_store_low"])
        eventually("the log warns", lambda: re.search("WARN.*nearly full", node.log()))
        for path in ("/readyz", "/v1/cluster"):
            assert "nearly full" in str(node.must(200, "GET", path)["problems"]), path
        node.send(1)

        # Another program takes every byte and inode, also those that come free.
        for how in (signal.SIGKILL, signal.SIGTERM):
            fill(disk)
            node.stop(how)
            fill(disk)
            node.start()
            with open(f"{node.data}/pid") as pid:
                same(int(pid.read()), node.process.pid)
            node.must(503, "POST", "/v1/queues/q/messages", {"messages": [{"body": "x"}]})
            for _ in range(150):
                fill(disk)
                node.must(204, "DELETE", f"/v1/queues/q/leases/{node.receive()[0]['receipt']}")
        same(node.must(200, "DELETE", "/v1/queues/q/messages")["purged_count"], 2701)
        node.must(200, "PATCH", "/v1/queues/q", {"retention_seconds": 60})
        node.must(200, "DELETE", "/v1/topics/t/subscriptions/s/messages")
        for path in ("topics/t/subscriptions/s", "topics/t", "queues/other"):
            node.must(204, "DELETE", f"/v1/{path}")
        same(node.call("POST", "/v1/sessions", {"username": "alice", "password": PASSWORD})[0], 201)
        node.stop()
        fill(disk)
        subprocess.run([binary, "compact"], env=node.env, check=True, stdout=subprocess.DEVNULL)
        fill(disk)
        same(node.start().receive(), [])
        os.truncate(f"{disk}/filler", 0)
        eventually("all is well", lambda: node.must(200, "GET", "/readyz") == {"ready": True})
        node.send(1)


@case
def a_log_that_nobody_reads_holds_up_nothing_and_says_what_is_missing(binary, folder):
    unread, output = os.pipe()
    node = Node(binary, folder).start(output=output).with_queue()
    client = node.client()

    def flood():
        for _ in range(7_000):
            same(ask(client, "GET", "/v1/users/me", by=node.alice)[0], 200)

    flood()
    assert node.metrics()["tertulia_log_lines_dropped_total"] > 0
    with open(unread) as lines:
        assert next(line for line in lines if "lines of this log are missing" in line)
        flood()
        node.stop()
    os.close(output)


@case
def a_repeated_refusal_is_one_line_with_a_count_and_probes_are_none(binary, folder):
    node = Node(binary, folder).start()
    client = node.client()
    for _ in range(500):
        same(ask(client, "GET", "/v1/queues", by="Bearer ttk_dead")[0], 401)
        same([ask(client, "GET", path)[0] for path in ("/livez", "/readyz", "/metrics")], [200] * 3)
    node.stop()
    requests = [line for line in node.log().splitlines() if "route=" in line]
    assert len(requests) == 2 and "status=401" in requests[0] and "repeats=499" in requests[1], requests[:4]


@case
def a_killed_node_is_one_warning_at_each_other_and_shows_in_the_metrics(binary, folder):
    first, second, third = cluster(binary, folder)
    first.send(3)
    total = lambda name, nodes: sum(node.metrics()[name] for node in nodes)
    eventually("each message counts once", lambda: total('tertulia_messages{state="ready"}', (first, second, third)) == 3)
    before = [len(node.log()) for node in (first, second)]
    third.stop(signal.SIGKILL)
    eventually("a replica is missed", lambda: total("tertulia_queues_under_replicated", (first, second)) == 1)
    for node, known in zip((first, second), before):
        eventually("it is dead", lambda: "dead" in [it["state"] for it in node.must(200, "GET", "/v1/cluster")["members"]])
        # The warning comes with the next attempt to connect, after a pause.
        eventually("it is warned of", lambda: re.search(f"not connected.*:{third.port + 1}: Connection refused", node.log()))
        lines = [line for line in node.log()[known:].splitlines() if "not connected" in line]
        # An attempt that meets the process while it dies has another error, and a warning of its own.
        refused = sum("Connection refused" in line for line in lines)
        assert refused <= 1 and len(lines) - refused <= 1, lines
    eventually("the others count its messages", lambda: total('tertulia_messages{state="ready"}', (first, second)) == 3)


@case
def every_node_counts_each_message_once_also_after_a_kill_and_a_restart(binary, folder):
    nodes = first, second, third = cluster(binary, folder)
    names = [f"q{n}" for n in range(12)]
    eventually("each node has asked the others", lambda: all(len(node.must(200, "GET", "/v1/history")["samples"]) > 1 for node in nodes))
    for count, name in enumerate(names, 1):
        first.must(201, "PUT", f"/v1/queues/{name}", {})
        second.send(count, queue=name)
    table = lambda node: [(it["name"], it["ready"]) for it in node.must(200, "GET", "/v1/backlogs?sort=ready&limit=12")["items"]]
    wanted = [(name, count) for count, name in enumerate(names, 1)][::-1]
    eventually("each node has all counts", lambda: all(table(node) == wanted for node in nodes))
    with contextlib.closing(third.client()) as client:
        client.request("GET", "/v1/events", None, {"authorization": third.alice})
        events = client.getresponse()
        same((events.readline(), json.loads(events.readline()[5:])["ready"]), (b"event: counts\n", 78))
        third.stop()
        assert b'event: closing\ndata: {"reason":"stopping"}' in events.read()
    third.start()
    eventually("the restarted node has all counts", lambda: table(third) == wanted)
    second.stop(signal.SIGKILL)
    for name in names:
        first.send(1, queue=name)
    eventually("the others have taken over", lambda: table(first) == [(name, count + 1) for name, count in wanted])
    samples = lambda: first.must(200, "GET", "/v1/history")["samples"]
    eventually("the history has it", lambda: samples()[-1]["ready"] == 90)
    # Messages that come just before a replica takes over may be missing in the rates. None is there twice.
    arrived = round(10 * sum(sample["in_per_second"] for sample in samples()))
    assert 78 <= arrived <= 90, arrived


@case
def queues_are_in_the_metrics_of_those_who_may_see_them_and_bounded(binary, folder):
    node = Node(binary, folder).start().with_queue()
    bob = node.user("bob")
    node.send(7)
    node.send(2, delay_seconds=600)
    held = node.receive(max_messages=4, lease_seconds=600)
    node.must(204, "POST", f"/v1/queues/q/leases/{held[0]['receipt']}/releases", {"outcome": "poison"})
    same(node.metrics()["tertulia_messages_dead_total"], 1)
    for n in range(205):
        node.must(201, "PUT", f"/v1/queues/small-{n}", {})
        node.send(1, queue=f"small-{n}")
    node.must(200, "PUT", "/v1/queues/small-0/grants/bob", {"rights": ["receive"]})
    # Nobody has used the queues since this start.
    node.stop(signal.SIGKILL)
    node.start()
    named = lambda by: {name.split('"')[1] for name in node.metrics(by) if "queue=" in name}
    eventually("all are counted", lambda: node.metrics(node.alice)["tertulia_queues_left_out"] == 6)
    same((len(named(node.alice)), named(bob), named(None)), (200, {"small-0"}, set()))
    states, shown = ("ready", "leased", "delayed", "dead"), node.metrics(node.alice)
    same([shown[f'tertulia_queue_messages{{queue="q",state="{state}"}}'] for state in states], [3, 3, 2, 1])
    same([node.metrics()[f'tertulia_messages{{state="{state}"}}'] for state in states], [208, 3, 2, 1])
    eventually("it ages", lambda: 0 < node.metrics(node.alice)['tertulia_queue_oldest_age_seconds{queue="q"}'] < 60)


@case
def a_manager_ends_the_lease_of_a_dead_consumer_through_any_node(binary, folder):
    nodes = cluster(binary, folder)
    nodes[0].must(200, "PATCH", "/v1/queues/q", {"backoff_min_seconds": 0})
    end = f"/v1/queues/q/messages/{nodes[0].send(1)['results'][0]['id']}/releases"
    same(nodes[0].must(409, "POST", end, {})["code"], "not-leased")
    held = nodes[0].receive(lease_seconds=43_200)[0]
    for node, outcome, failures in zip(nodes, ("handed_back", "failed", "failed"), (0, 1, 2)):
        node.must(204, "POST", end, {"outcome": outcome})
        same(node.must(409, "DELETE", f"/v1/queues/q/leases/{held['receipt']}")["code"], "lease-lost")
        old, held = held, node.receive(lease_seconds=43_200, wait_seconds=10)[0]
        same((held["failure_count"], held["fence"] > old["fence"]), (failures, True))


@case
def a_node_runs_as_any_user_on_a_groups_volume_and_a_read_only_root(binary, folder):
    os.chmod(folder, 0o755)
    node = Node(shutil.copy(binary, folder), folder)
    os.mkdir(node.data)
    os.chown(node.data, 0, 10_001)
    os.chmod(node.data, 0o2775)
    mounts = f"mount --bind {node.data} {node.data} && mount -o remount,bind,ro / && exec \"$@\""
    user = ["setpriv", "--reuid=1000680000", "--regid=0", "--groups=10001"]
    before = [shutil.which("unshare"), "--mount", "sh", "-c", mounts, "-", shutil.which(user[0]), *user[1:]]
    node.start(before=before).with_queue().send(1)
    node.stop()
    same(len(node.start(before=before).receive()), 1)
    same([os.stat(f"{node.data}/{name}").st_mode & 0o077 for name in ("secret", "store")], [0, 0])


@case
def logins_at_once_beside_greedy_senders_fit_into_a_container_of_256_mb(binary, folder):
    # The node reads its limit where Linux tells it. Nothing enforces the limit here: the peak is checked instead.
    mounts = 'mount -t tmpfs tmpfs /sys/fs/cgroup && echo 256000000 >/sys/fs/cgroup/memory.max && exec "$@"'
    node = Node(binary, folder).start(before=[shutil.which("unshare"), "--mount", "sh", "-c", mounts, "-"]).with_queue()
    log_in = lambda _: node.call("POST", "/v1/sessions", {"username": "alice", "password": PASSWORD})[0]
    post = lambda path, body: node.call("POST", f"/v1/queues/q/{path}", body, by=node.alice)[0]
    with ThreadPoolExecutor(40) as pool:
        send = lambda: [post("messages", {"messages": [{"body": "x" * size}] * 100}) for size in [4_000, 10_000, 30_000] * 4]
        receive = lambda: [post("leases", {"max_messages": 100, "auto_ack": True}) for _ in range(25)]
        load = [pool.submit(work) for work in [send] * 24 + [receive] * 4]
        logins = collections.Counter(pool.map(log_in, range(16)))
        answers = collections.Counter(status for done in load for status in done.result())
    # On a busy machine the last logins of one address wait too long for their turn, and are told to come again.
    assert logins[201] >= 2 and set(logins) <= {201, 503}, logins
    assert {200, 201} <= set(answers) <= {200, 201, 503}, answers
    same(post("messages", {"messages": [{"body": "x" * 40_000}] * 100}), 413)
    # A page of large messages has to fit into the user's smaller share, too.
    node.must(200, "DELETE", "/v1/queues/q/messages")
    [node.send(1, "x" * 1_000_000) for _ in range(10)]
    assert node.must(200, "GET", "/v1/queues/q/messages?include=body")["items"] and node.receive(max_messages=100)
    with open(f"/proc/{node.process.pid}/status") as status:
        peak = int(re.search(r"VmHWM:\s*(\d+)", status.read())[1]) * 1024
    print(f"  the node took {peak / 1e6:.0f} MB at most; logins: {dict(logins)}; load: {dict(answers)}")
    assert peak < 256e6


@case
def a_first_administrator_who_was_removed_or_demoted_stays_so(binary, folder):
    with open(f"{folder}/password", "w") as file:
        file.write(PASSWORD)
    node = Node(binary, folder, AUTH__ADMIN_USERNAME="root", AUTH__ADMIN_PASSWORD_FILE=file.name).start()
    node.alice = node.user("alice")
    node.must(200, "PATCH", "/v1/users/alice", {"roles": ["admin"]}, basic("root"))
    node.must(200, "PATCH", "/v1/users/root", {"roles": []})
    node.stop()
    same(node.start().must(200, "GET", "/v1/users/root")["roles"], [])
    node.must(204, "DELETE", "/v1/users/root")
    node.stop()
    node.start().must(404, "GET", "/v1/users/root")
    node.stop()
    # The way back for an operator who is locked out.
    node.env["TERTULIA_AUTH__ADMIN_USERNAME"] = "rescue"
    same(node.start().must(200, "GET", "/v1/users/me", by=basic("rescue"))["roles"], ["admin"])
    node.stop()
    os.remove(file.name)
    node.start()


@case
def systemd_is_told_and_requests_work_while_the_node_is_not_ready_any_more(binary, folder):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"{folder}/notify")
        manager.settimeout(20)
        node = Node(binary, folder, SHUTDOWN__NOTICE_SECONDS=4)
        node.env["NOTIFY_SOCKET"] = f"{folder}/notify"
        node.begin()
        while not (told := manager.recv(4096)).startswith(b"READY=1\n"):
            assert told.startswith(b"STATUS="), told
        node.with_queue().process.terminate()
        began = time.monotonic()
        while not manager.recv(4096).startswith(b"STOPPING=1\n"):
            pass
    same([node.call("GET", path)[0] for path in ("/readyz", "/livez")], [503, 200])
    node.send(1)
    same(node.process.wait(20), 0)
    assert time.monotonic() - began > 3.5


def balancer(folder, ca):
    """HAProxy with the settings of cluster/haproxy.cfg, at this script's ports; a function that connects to it."""
    with open(f"{ROOT}/cluster/haproxy.cfg") as file:
        text = file.read().replace(":7500", f":{PORT + 40}").replace("./ca.pem", ca)
    text = re.sub(r":75(\d)0", lambda port: f":{PORT + 10 * (int(port[1]) - 2)}", text)
    with open(f"{folder}/haproxy.cfg", "w") as file:
        file.write(text)
    subprocess.run("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost "
                   "-addext subjectAltName=DNS:localhost -keyout lb.key -out lb.crt 2>/dev/null && cat lb.crt lb.key >lb.pem",
                   shell=True, cwd=folder, check=True)
    STARTED.append(subprocess.Popen(["haproxy", "-f", "haproxy.cfg"], cwd=folder, stderr=subprocess.DEVNULL))
    trust = ssl.create_default_context(cafile=f"{folder}/lb.crt")
    return lambda: http.client.HTTPSConnection("localhost", PORT + 40, timeout=30, context=trust)


@case
def a_rolling_restart_behind_haproxy_fails_no_request(binary, folder):
    nodes = cluster(binary, folder, LOG__LEVEL="warn")
    connect, alice = balancer(folder, f"{nodes[0].data}/ca.pem"), nodes[0].alice
    eventually("HAProxy listens", lambda: socket.socket().connect_ex(("127.0.0.1", PORT + 40)) == 0)
    is_over, failed, sent, settled = threading.Event(), [], [], []

    def work():
        """Sends, receives and acknowledges. Nothing is repeated, and nothing has a key."""
        client = connect()

        def must(status, *request):
            answer = ask(client, *request, by=alice)
            assert answer[0] == status, (request[0], request[1][:24], answer)
            return answer[1]

        while not is_over.wait(0.02):
            try:
                sent.append(must(201, "POST", "/v1/queues/q/messages", {"messages": [{"body": "x"}]})["results"][0]["id"])
                for message in must(200, "POST", "/v1/queues/q/leases", {"max_messages": 3})["messages"]:
                    must(204, "DELETE", f"/v1/queues/q/leases/{message['receipt']}")
                    settled.append(message["id"])
            except (AssertionError, OSError, http.client.HTTPException) as error:
                failed.append(repr(error))
                client.close()

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work) for _ in range(4)]
        try:
            for node in nodes * ROUNDS:
                node.stop()
                node.start()
        finally:
            is_over.set()
        [worker.result() for worker in workers]
    print(f"  {3 * ROUNDS} restarts, {len(sent)} sends, {len(settled)} acknowledgements, {len(failed)} requests failed")
    same(failed, [])
    same([id for id, count in collections.Counter(settled).items() if count > 1], [])
    left = lambda: sum(nodes[0].must(200, "GET", "/v1/queues/q")["stats"][it] for it in ("ready", "leased", "delayed"))
    eventually("no message is lost", lambda: settled and left() == len(sent) - len(settled))


def fails(binary, name):
    with tempfile.TemporaryDirectory() as folder:
        try:
            CASES[name](binary, folder)
        except Exception as error:
            print(f"FAILED: {name}: {error!r}", flush=True)
            return True
        finally:
            while STARTED:
                STARTED[-1].kill()
                STARTED.pop().wait()
    return False


def main(binary, *names):
    if "AILMENTS_HAS_MOUNTS" not in os.environ:
        os.execvpe("unshare", ["unshare", "--mount", sys.executable, *sys.argv], os.environ | {"AILMENTS_HAS_MOUNTS": "1"})
    names = names or CASES
    failed = sum(fails(os.path.realpath(binary), name) for name in names)
    print(f"ailments: {len(names) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
