#!/usr/bin/env python3
"""Attacks a real broker on this machine while another user sends, and bounds what each attack achieves.

    tests/attacks.py BINARY [NAME ...]    all attacks, or those with these names; exit code 1 if one succeeds
    tests/attacks.py BINARY figures       the memory of a node with many connections, waits and streams

Each attack meets a new node, on a port that the system chooses. Unless an attack says otherwise, the victim
has the attacker's address. Needs Linux, Python's standard library, and 12,000 open files.
"""

import base64, contextlib, http.client, json, multiprocessing, os, re, resource, socket, ssl, struct
import subprocess, sys, tempfile, threading, time

MIB = 1 << 20
PASSWORD = "correct horse"
# src/base/limits.rs: what one address gets without credentials, and what one user gets.
STRANGER, USER, BUFFERS = (32 + 16) // 2 * MIB, 768 // 2 * MIB, 512 // 2 * MIB
# Buffers of a connection, and what the allocator and the store's caches keep whoever is the client.
CONNECTION, IDLE_CONNECTION, SLACK = 200 << 10, 32 << 10, 64 * MIB
HASHES, CACHES = 2 * 32 * MIB, (64 + 64 + 64 + 32) * MIB
# The victim's p99 may be ten times the calm one. Below this many seconds it measures the machine's scheduler.
# On an idle machine, ATTACKS_CALM_P99_MIN=0 checks the bound without that floor.
CALM_P99_MIN = float(os.environ.get("ATTACKS_CALM_P99_MIN", 0.025))
DATA, HEADERS, RESET, SETTINGS, PING, CONTINUATION = 0, 1, 3, 4, 6, 9
END_STREAM, END_HEADERS = 1, 4
ATTACKS = {}


class Node:
    """A broker with the users `victim` (its administrator) and `mallory`, each with a queue of that name."""

    def __init__(self, binary, folder, more=()):
        self.data, self.held, self.others = os.path.join(folder, "data"), [], []
        settings = {"DATA_DIR": self.data, "HTTP__LISTEN": "127.0.0.1:0", "CLUSTER__LISTEN": "127.0.0.1:0"} | dict(more)
        env = {name: value for name, value in os.environ.items() if not name.startswith("TERTULIA_")}
        env |= {f"TERTULIA_{name}": value for name, value in settings.items()}
        self.log = os.path.join(folder, "log")
        with open(self.log, "w") as log:
            self.process = subprocess.Popen([binary], env=env, stdout=subprocess.PIPE, stderr=log, text=True)
        line = next(line for line in self.process.stdout if line.split()[:1] == ["API"])
        self.port = int(line.rsplit(":", 1)[1].split("/")[0])
        with open(self.log) as log:
            ports = re.findall(r"other nodes reach this one at=\S+:(\d+)", log.read())
        self.peers = ports and ("127.0.0.1", int(ports[0]))
        self.tokens, self.tls = {}, {}
        for protocol in ("http/1.1", "h2"):
            self.tls[protocol] = ssl.create_default_context(cafile=os.path.join(self.data, "ca.pem"))
            self.tls[protocol].set_alpn_protocols([protocol])

    def populate(self):
        for name in ("victim", "mallory"):
            user = {"username": name, "password": PASSWORD}
            self.must(201, "POST", "/v1/users", user)
            self.tokens[name] = "Bearer " + self.must(201, "POST", "/v1/sessions", user)["token"]
            self.must(201, "PUT", f"/v1/queues/{name}", {"max_message_bytes": 16 * MIB}, name)

    def connect(self, protocol="http/1.1", source="127.0.0.1"):
        tcp = socket.create_connection(("127.0.0.1", self.port), 20, (source, 0))
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls[protocol].wrap_socket(tcp, server_hostname="localhost") if protocol else tcp

    def client(self, source="127.0.0.1"):
        client = http.client.HTTPConnection("localhost", self.port)
        client.sock = self.connect(source=source)
        return client

    def call(self, method, path, body=None, user=None, headers=(), client=None):
        """The status of an answer and its body, as JSON where it is."""
        fields = {"content-type": "application/json"} | dict(headers)
        fields |= {"authorization": self.tokens[user]} if user else {}
        with contextlib.nullcontext(client) if client else contextlib.closing(self.client()) as client:
            client.request(method, path, json.dumps(body) if isinstance(body, dict) else body, fields)
            answer = client.getresponse()
            text, self.headers = answer.read(), answer.headers
        return answer.status, json.loads(text) if text[:1] == b"{" else text.decode()

    def must(self, status, *request, **more):
        answer = self.call(*request, **more)
        assert answer[0] == status, f"{request[0]} {request[1]}: wanted {status}, got {str(answer)[:300]}"
        return answer[1]

    def streams(self, connections, count, method, path, fields=(), body=None, ends=True, **options):
        """Opens so many requests on each of so many HTTP/2 connections, and reads no answer."""
        head = block([(":method", method), (":scheme", "https"), (":authority", "localhost"),
                      (":path", path), *fields])
        flags = END_HEADERS | (END_STREAM if body is None and ends else 0)
        rest = lambda stream: frame(DATA, END_STREAM if ends else 0, stream, body) if body else b""
        requests = b"".join(frame(HEADERS, flags, n, head) + rest(n) for n in range(1, 2 * count, 2))
        for _ in range(connections):
            self.http2(**options).sendall(requests)

    def http2(self, window=65_535, source="127.0.0.1"):
        self.held.append(self.connect("h2", source))
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", 4, window)) + frame(SETTINGS, 1, 0)
        self.held[-1].sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)
        return self.held[-1]

    def of(self, user):
        return [("authorization", self.tokens[user]), ("content-type", "application/json")]

    def metric(self, name):
        lines = self.must(200, "GET", "/metrics", user="victim").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    def until(self, name, least):
        try:
            eventually(f"{name} reaches {least}", lambda: self.metric(name) >= least)
        except AssertionError as late:
            raise AssertionError(f"{late}; it is {self.metric(name)}") from None

    def memory(self, field):
        with open(f"/proc/{self.process.pid}/status") as status:
            return next(int(line.split()[1]) << 10 for line in status if line.startswith(field))

    def forget_peak(self):
        with open(f"/proc/{self.process.pid}/clear_refs", "w") as file:
            file.write("5")


def eventually(what, holds):
    ends = time.monotonic() + 25
    while not holds():
        assert time.monotonic() < ends, f"not in time: {what}"
        time.sleep(0.05)


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def block(fields):
    """A header in HPACK, of literals only."""
    def text(value):
        length, rest = bytearray([min(len(value), 127)]), len(value) - 127
        while rest >= 0:
            length.append(rest % 128 | (128 if rest >= 128 else 0))
            rest = rest // 128 if rest >= 128 else -1
        return bytes(length) + value.encode()
    return b"".join(b"\0" + text(name) + text(value) for name, value in fields)


def together(count, work):
    """Runs work in so many threads, and raises what the first of them raised."""
    raised = []
    def run():
        try:
            work()
        except Exception as error:
            raised.append(error)
    threads = [threading.Thread(target=run) for _ in range(count)]
    for step in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            step(thread)
    if raised:
        raise raised[0]


def attack(growth):
    """Names an attack, and by how many bytes it may make the node grow. An attack yields when it is prepared."""
    return lambda run: ATTACKS.setdefault(run.__name__, (run, growth + SLACK))


@attack(STRANGER)
def websocket_frames(node):
    text = b'{"op":"hello","ref":[' + b'{"":0},' * (8 * MIB // 7) + b"0]}"
    yield
    def once():
        with node.connect() as stream, contextlib.suppress(OSError):
            stream.sendall(b"GET /v1/connect HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n"
                           b"upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: a2V5\r\n"
                           b"sec-websocket-protocol: tertulia.v1\r\n\r\n")
            assert stream.recv(4096).startswith(b"HTTP/1.1 101")
            stream.sendall(b"\x81\xff" + struct.pack(">QI", len(text), 0) + text)
            stream.recv(4096)
    together(4, once)


@attack(6 * 8 * MIB)
def parsed_values(node):
    tree = b'{"other":[' + b'{"":0},' * (8 * MIB // 7) + b"0]}"
    names = b"".join(b'"%x":"",' % n for n in range(8 * MIB // 11))
    form = [("content-type", "application/x-www-form-urlencoded")]
    yield
    node.must(400, "POST", "/publishMessage", tree, "mallory")
    node.must(400, "POST", "/publishMessage", b"a&" * (4 * MIB), "mallory", form)
    message = b'{"messages":[{"body":"","attributes":{' + names + b'"z":""}}]}'
    node.must(422, "POST", "/v1/queues/mallory/messages", message, "mallory")


@attack(USER)
def slow_parsing(node):
    """Bodies that take longest to read: nothing but escapes, and a mistake at the very end."""
    body = b'{"messages":[{"body":"' + b"\\n" * (10 * MIB) + b'","no such field":0}]}'
    yield
    send = lambda: node.call("POST", "/v1/queues/mallory/messages", body, "mallory")
    together(6, lambda: [send() for _ in range(4)])


@attack(STRANGER + 160 * CONNECTION)
def bodies_that_never_come(node):
    yield
    for path in ("/loginUser?" + "a&" * 2_000, "/loginUser?a=" + "a" * 4_000):
        node.streams(80, 128, "POST", path, ends=False, window=0)


@attack(STRANGER + 33 * CONNECTION + HASHES)
def bodies_of_one_byte(node):
    yield
    fields = [("content-type", "application/json"), ("content-length", "65536")]
    node.streams(33, 128, "POST", "/v1/sessions", fields, b"{", ends=False)
    node.must(200, "GET", "/readyz")
    user = {"username": "victim", "password": PASSWORD}
    node.must(201, "POST", "/v1/sessions", user, client=node.client("127.0.0.2"))


@attack(USER + CACHES)
def answers_never_read(node):
    large = {"messages": [{"body": "x" * (16_000_000)}]}
    sent = node.must(201, "POST", "/v1/queues/mallory/messages", large, "mallory")
    yield
    path = "/v1/queues/mallory/messages/" + sent["results"][0]["id"]
    node.streams(1, 120, "GET", path, node.of("mallory"), window=0)
    node.until('tertulia_http_requests_total{method="GET",route="/v1/queues/{queue}/messages/', 120)


@attack(CACHES)
def costly_filters(node):
    node.must(201, "PUT", "/v1/topics/t", {}, "mallory")
    # The longest pattern that the node takes.
    patterns = ({"filter": {"routing_key": "#." + "a." * words + "b"}} for words in (62, 14))
    path, client = "/v1/topics/t/subscriptions/s", node.client()
    worst = next(it for it in patterns if node.call("PUT", path, it, "mallory")[0] == 201)
    for n in range(999):
        node.must(201, "PUT", f"{path}{n}", worst, "mallory", client=client)
    batch = {"messages": [{"body": "", "routing_key": "a." * 126 + f"{n}"} for n in range(100)]}
    yield
    together(6, lambda: [node.must(201, "POST", "/v1/topics/t/messages", batch, "mallory") for _ in range(3)])


@attack(CACHES + 500_000 * 300)
def delayed_messages(node):
    batch = json.dumps({"messages": [{"body": "", "delay_seconds": 86_400}] * 100})
    yield
    client = node.client()
    for _ in range(10_100):
        if node.call("POST", "/v1/queues/mallory/messages", batch, "mallory", client=client)[0] != 201:
            break
    node.must(201, "POST", "/v1/queues/victim/messages", batch, "victim")


@attack(USER + 160 * CONNECTION)
def long_polls(node):
    node.must(201, "PUT", "/v1/queues/empty", {}, "victim")
    yield
    node.streams(160, 128, "POST", "/v1/queues/mallory/leases", node.of("mallory"), b'{"wait_seconds":30}')
    node.until("tertulia_receivers_waiting", 1_000)
    node.must(200, "POST", "/v1/queues/empty/leases", {"wait_seconds": 1}, "victim")


@attack(USER + 41 * CONNECTION)
def event_streams(node):
    node.must(201, "PUT", "/v1/queues/empty", {}, "victim")
    yield
    node.streams(41, 124, "GET", "/v1/queues/mallory/stream", node.of("mallory"))
    node.until('tertulia_http_requests_total{method="GET",route="/v1/queues/{queue}/stream"', 41 * 124)
    with contextlib.closing(node.client()) as client:
        client.request("GET", "/v1/queues/empty/stream", headers=dict(node.of("victim")))
        assert client.getresponse().status == 200, "another user gets no event stream"


@attack(STRANGER + HASHES)
def wrong_passwords(node):
    yield
    wrong, right = ({"username": "victim", "password": it} for it in ("a wrong one", PASSWORD))
    node.streams(1, 34, "POST", "/v1/sessions", node.of("mallory")[1:], json.dumps(wrong).encode(),
                 source="127.0.0.2")
    for _ in range(6):
        node.must(201, "POST", "/v1/sessions", right)


@attack(5_000 * IDLE_CONNECTION)
def connections(node):
    yield
    node.held += [node.connect(None) for _ in range(10_500)]
    node.until('tertulia_http_refused_total{reason="evicted"', 1)
    for source in ("127.0.0.1", "127.0.0.2"):
        began = time.monotonic()
        node.must(200, "GET", "/v1/users/me", user="victim", client=node.client(source))
        assert time.monotonic() - began < 3, "a new client waits until idle connections time out"


@attack(BUFFERS)
def swollen_buffers(node):
    """Each connection begins a TLS handshake with 64,000 bytes, which the node keeps until the rest comes."""
    hello = b"\x01\x00\xff\xf0" + bytes(63_996)
    records = b"".join(b"\x16\x03\x01\x3e\x80" + hello[at:at + 16_000] for at in range(0, len(hello), 16_000))
    yield
    for _ in range(4_900):
        node.held.append(node.connect(None))
        with contextlib.suppress(OSError):
            node.held[-1].sendall(records)
    node.until('tertulia_http_refused_total{reason="evicted"', 3_000)


@attack(STRANGER + 1_000 * IDLE_CONNECTION)
def heads_that_never_end(node):
    """In HTTP/2 each byte of these heads stands for a whole field."""
    fields = frame(HEADERS, 0, 1, b"\x93" * 3_000)
    yield
    for _ in range(500):
        with contextlib.suppress(OSError):
            node.held.append(node.connect(source="127.0.0.2"))
            node.held[-1].sendall(b"GET /livez HTTP/1.1\r\nx: " + b"a" * 60_000)
        with contextlib.suppress(OSError):
            node.http2(source="127.0.0.2").sendall(fields)
    node.until('tertulia_http_refused_total{reason="memory_full"', 900)
    node.must(200, "GET", "/readyz")


@attack(STRANGER)
def handshakes_of_strangers(node):
    """A new node reaches `cluster.listen` and joins, while a stranger begins handshakes there without end."""
    folder, stop = os.path.join(os.path.dirname(node.data), "new"), threading.Event()
    os.mkdir(folder)
    def begin():
        node.held.append(socket.create_connection(node.peers, 20, ("127.0.0.2", 0)))
        # The first bytes of a ClientHello that says it has 60,000.
        with contextlib.suppress(OSError):
            node.held[-1].sendall(b"\x16\x03\x01\x3e\x80\x01\x00\xea\x60" + bytes(15_000))
    def flood():
        while not stop.wait(0.005) and len(node.held) < 10_000:
            begin()
    yield
    for _ in range(2_000):
        begin()
    flooding = threading.Thread(target=flood)
    flooding.start()
    try:
        with socket.create_server(("127.0.0.3", 0)) as spare:
            own = "%s:%d" % spare.getsockname()
        settings = {"SECRET_FILE": os.path.join(node.data, "secret"), "CLUSTER__LISTEN": own,
                    "CLUSTER__SEEDS": "%s:%d,%s" % (*node.peers, own), "CLUSTER__BOOTSTRAP_EXPECT": "2"}
        node.others.append(new := Node(node.process.args[0], folder, settings))
        join = ("POST", "/v1/cluster/layout/changes", {"kind": "join", "node": new.call("GET", "/readyz")[1]["node"]})
        eventually("the new node is known", lambda: node.call(*join, "victim")[0] == 202)
        eventually("the new node is a member", lambda: new.call("GET", "/readyz")[0] == 200)
    finally:
        stop.set()
        flooding.join()


@attack(STRANGER)
def http2_floods(node):
    head = block([(":method", "GET"), (":scheme", "https"), (":authority", "localhost"), (":path", "/livez")])
    resets = (frame(HEADERS, 5, n, head) + frame(RESET, 0, n, b"\0\0\0\x08") for n in range(1, 20_000, 2))
    floods = [b"".join(resets), frame(PING, 0, 0, b"8 bytes!") * 50_000, frame(SETTINGS, 0, 0) * 50_000,
              frame(HEADERS, 0, 1, head) + frame(CONTINUATION, 0, 1) * 50_000,
              frame(HEADERS, END_HEADERS, 1, head) + frame(DATA, 0, 1) * 50_000]
    yield
    for flood in floods:
        stream = node.http2()
        stream.settimeout(1)
        with contextlib.suppress(OSError):
            stream.sendall(flood)


def first_administrator(node):
    """No client behind a proxy and no web page is the first user; the holder of the data folder is."""
    user, file = {"username": "eve", "password": PASSWORD}, os.path.join(node.data, "setup-token")
    form = ("content-type", "application/x-www-form-urlencoded")
    for field in (("x-forwarded-for", "203.0.113.9"), ("forwarded", "for=203.0.113.9"), ("host", "evil.test"),
                  ("origin", "http://evil.test"), ("sec-fetch-site", "same-site"),
                  ("cf-connecting-ip", "203.0.113.9"), ("host", "evil.test@localhost")):
        node.must(403, "POST", "/v1/users", user, headers=[field])
        node.must(403, "POST", "/registerUser", f"username=eve&password={PASSWORD}", headers=[field, form])
    far = [("x-forwarded-for", "203.0.113.9")]
    node.must(401, "GET", "/metrics", headers=far)
    assert os.stat(file).st_mode & 0o077 == 0, "others may read the setup token"
    with open(file) as text, open(node.log) as log:
        token = text.read()
        assert token not in log.read(), "the log has the setup token"
    assert node.must(201, "POST", "/v1/users", user | {"setup_token": token}, headers=far)["roles"] == ["admin"]
    node.must(403, "POST", "/v1/users", user | {"username": "second", "setup_token": token}, headers=far)
    basic = ("authorization", "Basic " + base64.b64encode(f"eve:{PASSWORD}".encode()).decode())
    node.must(200, "GET", "/metrics", headers=[basic, *far])


def cookies_and_headers(node):
    """The cookie works from the node's own pages only, and heads that proxies may read otherwise are refused."""
    node.populate()
    node.must(200, "POST", "/loginUser", {"username": "victim", "password": PASSWORD})
    cookie = ("cookie", node.headers["set-cookie"].split(";")[0])
    assert cookie[1].startswith("__Host-") and node.headers["x-content-type-options"] == "nosniff"
    for site, status in (("same-site", 403), ("cross-site", 403), ("same-origin", 200)):
        node.must(status, "GET", "/consumeMessage?nameQueue=victim", headers=[cookie, ("sec-fetch-site", site)])
    for host, is_strict in (("localhost", False), ("broker.example.com", True)):
        node.must(200, "GET", "/livez", headers=[("host", host)])
        assert ("strict-transport-security" in node.headers) == is_strict, host
    for fields in (b"", b"host: a\r\nhost: b\r\n", b"host: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n",
                   b"host: a\r\nx: a\r\n b\r\n", b"host: a\r\nx: a\0b\r\n", b"host: a\r\nx: a\rb\r\n"):
        with node.connect() as stream:
            stream.sendall(b"GET /livez HTTP/1.1\r\n" + fields + b"\r\n")
            assert stream.recv(4096).startswith(b"HTTP/1.1 400"), fields


def quotas(node):
    """A refusal names its quota, and only an administrator sees the use of quotas among the metrics."""
    node.populate()
    node.must(200, "PATCH", "/v1/users/mallory", {"quotas": {"messages": 1}}, "victim")
    send = ("POST", "/v1/queues/mallory/messages", {"messages": [{"body": "a"}]}, "mallory")
    node.must(201, *send)
    assert node.must(429, *send)["errors"][0]["field"] == "quotas.messages"
    assert node.must(200, "GET", "/v1/users/mallory", user="victim")["usage"]["messages"] == 1
    for user, sees in (("victim", True), ("mallory", False), (None, False)):
        series = 'tertulia_user_usage{user="mallory",quota="messages"} 1\n'
        assert (series in node.must(200, "GET", "/metrics", user=user)) == sees, user
    node.must(200, "PATCH", "/v1/users/mallory", {"quotas": {"queues": 1}}, "victim")
    assert "cuota queues" in node.must(429, "POST", "/createQueue", {"nameQueue": "more"}, "mallory")["message"]
    node.must(200, "PATCH", "/v1/users/mallory", {"quotas": {"requests_per_second": 1}}, "victim")
    answers = (node.call("GET", "/v1/users/me", user="mallory") for _ in range(100))
    refusal = next(body for status, body in answers if status == 429)
    assert refusal["errors"][0]["field"] == "quotas.requests_per_second"


def victim(node, stop, results):
    """Sends until it is told to stop; reports the p99 in seconds, and how many sends failed."""
    times, failed, client = [], 0, node.client()
    results.put("sending")
    while not stop.is_set() or len(times) < 200:
        began = time.monotonic()
        try:
            send = ("POST", "/v1/queues/victim/messages", {"messages": [{"body": "a"}]}, "victim")
            failed += node.call(*send, client=client)[0] != 201
        except (OSError, http.client.HTTPException):
            results.put((float("inf"), failed + 1))
            return
        times.append(time.monotonic() - began)
        time.sleep(0.002)
    results.put((sorted(times)[len(times) * 99 // 100], failed))


def worst_fsync(folder, stop, results):
    """Reports the longest fsync of a file beside the node, in seconds: a disk that stalls is no attack."""
    worst = 0
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        while not stop.wait(0.02):
            began = time.monotonic()
            file.write(b"a")
            os.fsync(file)
            worst = max(worst, time.monotonic() - began)
    results.put(worst)


def while_sending(node, work):
    """The victim's p99 and failed sends during some work, and the disk's longest stall."""
    context = multiprocessing.get_context("fork")
    stop, results, stalls = context.Event(), context.Queue(), context.Queue()
    sender = context.Process(target=victim, args=(node, stop, results), daemon=True)
    prober = context.Process(target=worst_fsync, args=(os.path.dirname(node.data), stop, stalls), daemon=True)
    sender.start()
    prober.start()
    results.get(timeout=30)
    try:
        work()
    finally:
        stop.set()
        measured = (*results.get(timeout=120), stalls.get(timeout=120))
        sender.join()
        prober.join()
    return measured


@contextlib.contextmanager
def started(binary):
    with tempfile.TemporaryDirectory() as folder:
        node = Node(binary, folder)
        try:
            yield node
        finally:
            for each in (node, *node.others):
                each.process.kill()
                each.process.wait()
            for stream in node.held:
                stream.close()


def settle(node):
    """Waits until the memory of the password hashes is given back, as far as the allocator does that."""
    ends = time.monotonic() + 3
    while node.memory("VmRSS") > 100 * MIB and time.monotonic() < ends:
        node.must(200, "GET", "/v1/users/me", user="victim")
        time.sleep(0.1)


def withstand(node, run, growth_max):
    """Runs an attack; returns its line of the report, and what it has achieved."""
    node.populate()
    steps, achieved = run(node), []
    next(steps)
    settle(node)
    calm, _, _ = while_sending(node, lambda: None)
    node.forget_peak()
    before = node.memory("VmRSS")
    def strike():
        try:
            next(steps, None)
        except (AssertionError, OSError) as error:
            achieved.append(repr(error))
    p99, failed, stall = while_sending(node, strike)
    peak = node.memory("VmHWM")
    bounds = ((peak - before > growth_max, f"the node may grow by {growth_max // MIB} MiB"),
              (failed > 0, f"{failed} sends failed"),
              (p99 > 10 * max(calm, CALM_P99_MIN) + 2 * stall, "sends are slow"))
    achieved += [what for is_broken, what in bounds if is_broken]
    return f"{before // MIB:4} -> {peak // MIB:4} MiB, p99 {calm * 1e3:5.1f} -> {p99 * 1e3:6.1f} ms", achieved


def figures(binary):
    def connected(node):
        for n in range(10_000):
            node.held.append(node.client(f"127.0.1.{1 + n % 250}"))
            node.must(200, "GET", "/livez", client=node.held[-1])
    def waiting(node):
        node.streams(100, 100, "POST", "/v1/queues/mallory/leases", node.of("mallory"), b'{"wait_seconds":30}')
        node.until("tertulia_receivers_waiting", 10_000)
    def streaming(node):
        node.streams(1_000, 1, "GET", "/v1/queues/mallory/stream", node.of("mallory"))
        node.until("tertulia_push_connections", 1_000)
    for what, load in (("10,000 connections", connected), ("10,000 long polls", waiting),
                       ("1,000 event streams", streaming)):
        with started(binary) as node:
            idle = node.memory("VmRSS")
            node.populate()
            settle(node)
            before = node.memory("VmRSS")
            load(node)
            print(f"{what}: {node.memory('VmRSS') // MIB} MiB; {before // MIB} before, {idle // MIB} at the start")


def main(binary, *names):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    if names == ("figures",):
        return figures(binary)
    checks = {check.__name__: check for check in (first_administrator, cookies_and_headers, quotas)}
    failed, names = 0, names or [*checks, *ATTACKS]
    for name in names:
        with started(binary) as node:
            try:
                line, achieved = withstand(node, *ATTACKS[name]) if name in ATTACKS else (checks[name](node), [])
            except (AssertionError, OSError) as error:
                line, achieved = None, [repr(error)]
        failed += bool(achieved)
        print(f"{name:23} {line or ''}", *(f"FAILED: {what}" for what in achieved), sep="  ", flush=True)
    print(f"attacks: {len(names) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
