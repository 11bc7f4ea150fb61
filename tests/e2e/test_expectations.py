#!/usr/bin/env python3
"""What users of other queues expect, tried on a real broker from outside: one case for each surprise that somebody met.

    tests/expectations.py BINARY [NAME ...]    all cases, or those with these names; exit code 1 if one fails

Each case has a queue of its own name. Needs Linux, curl with HTTP/2, and Python's standard library.
"""

import base64, copy, gzip, json, os, pty, re, struct, subprocess, sys, tempfile, time, unicodedata
from concurrent.futures import ThreadPoolExecutor
from attacks import PASSWORD, Node, eventually, together

CASES = {}
ORIGIN = "https://shop.example"
MAX_CONCURRENT_STREAMS = 3
# It only waits, so the others run meanwhile.
LONG = "a_websocket_that_answers_no_ping_is_closed_after_a_minute"


def case(**settings):
    """Names a case, and the settings of its queue."""
    return lambda run: CASES.setdefault(run.__name__, (run, settings))


class Queue:
    """A queue or subscription, as its owner uses it."""

    def __init__(self, node, name, path=None, **settings):
        self.node, self.name, self.path = node, name, path or f"/v1/queues/{name}"
        self.must(201, "PUT", "", settings)

    def must(self, status, method, rest, body=None, **headers):
        fields = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.node.must(status, method, self.path + rest, body, "victim", fields)

    def send(self, *bodies, key=None, **fields):
        messages = {"messages": [{"body": body} | fields for body in bodies]}
        return self.must(201, "POST", "/messages", messages, **({"idempotency_key": key} if key else {}))["results"]

    def receive(self, **wish):
        return self.must(200, "POST", "/leases", wish)["messages"]

    def release(self, message, outcome):
        self.must(204, "POST", f"/leases/{message['receipt']}/releases", {"outcome": outcome})

    def browse(self, query=""):
        return self.must(200, "GET", "/messages?include=body" + query)["items"]

    def stats(self):
        return self.must(200, "GET", "")["stats"]

    def events(self, query=""):
        """The lines with messages of an event stream, each read only when it is asked for."""
        client = self.node.client()
        self.node.held.append(client)
        client.request("GET", f"{self.path}/stream{query}", headers=dict(self.node.of("victim")))
        answer = client.getresponse()
        assert answer.status == 200, answer.read()
        return (line.decode()[5:].strip() for line in answer if line.startswith(b"data:"))


def same(got, wanted):
    assert got == wanted, f"wanted {wanted!r}, got {str(got)[:300]}"


def bodies(messages):
    return [message["body"] for message in messages]


def curl(node, path, *flags):
    command = ["curl", "-sS", "--max-time", "20", "--cacert", f"{node.data}/ca.pem", *flags]
    done = subprocess.run([*command, f"https://localhost:{node.port}{path}"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def shell(node, script, **options):
    """Runs a line of a script in which `tertulia` is logged in."""
    env = os.environ | {"TERTULIA_ENDPOINT": f"https://localhost:{node.port}", "TERTULIA_CA": f"{node.data}/ca.pem",
                        "TERTULIA_TOKEN": node.tokens["victim"].split()[1], "XDG_CONFIG_HOME": f"{node.data}-profile",
                        "PATH": f"{node.data}-bin:{os.environ['PATH']}"}
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    return subprocess.run(["bash", "-c", script], env=env, text=True, timeout=60, **streams)


def on_terminal(node, script, typed=""):
    """The exit code of a command whose input and errors are a terminal, and what the terminal shows."""
    near, far = pty.openpty()
    os.write(near, typed.encode())
    code = shell(node, script, stdin=far, stderr=far).returncode
    os.write(far, b".")
    return code, os.read(near, 1 << 16).decode()


@case()
def anybody_subscribes_to_a_topic_of_the_original(node, _):
    node.must(200, "POST", "/createTopic?nameTopic=open", user="victim")
    node.must(200, "POST", "/subscribeToTopic?nameTopic=open&nameQueue=mallory", user="mallory")
    node.must(403, "POST", "/v1/topics/open/messages", {"messages": [{"body": "x"}]}, "mallory")
    node.must(201, "PUT", "/v1/topics/closed", {}, "victim")
    node.must(403, "PUT", "/v1/topics/closed/subscriptions/s", {}, "mallory")


@case(lease_seconds=2)
def a_slow_worker_on_a_stream_gets_its_work_done(_, queue):
    queue.send(*"abcdef")
    events, done = queue.events(), []
    for _ in range(6):
        message = json.loads(next(events))
        time.sleep(1)  # The work.
        queue.must(204, "DELETE", f"/leases/{message['receipt']}")
        done.append((message["body"], message["receive_count"]))
    same(done, [(body, 1) for body in "abcdef"])


@case(lease_seconds=10)
def a_websocket_that_answers_no_ping_is_closed_after_a_minute(node, queue):
    queue.send("held")
    wish, began = json.dumps({"op": "subscribe", "ref": 1, "queue": queue.name, "credit": 5}).encode(), time.monotonic()
    with node.connect() as stream:
        stream.settimeout(120)
        stream.sendall(b"GET /v1/connect HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
                       b"sec-websocket-version: 13\r\nsec-websocket-key: a2V5\r\nsec-websocket-protocol: tertulia.v1\r\n"
                       b"authorization: " + node.tokens["victim"].encode() + b"\r\n\r\n")
        heard = stream.recv(4096)
        stream.sendall(bytes([0x81, 0x80 | len(wish), 0, 0, 0, 0]) + wish)
        while b"silent for too long" not in heard:
            heard += (more := stream.recv(4096))
            assert more, heard[-200:]
    assert time.monotonic() - began >= 60, "it was closed early"
    same((heard.count(b'"held"'), queue.receive(wait_seconds=20)[0]["failure_count"]), (1, 1))


@case(lease_seconds=1, max_renewal_seconds=2)
def renewals_end_at_their_bound(_, queue):
    queue.send("stuck")
    events, began = queue.events(), time.monotonic()
    same([json.loads(next(events))["failure_count"] for _ in range(2)], [0, 1])
    assert time.monotonic() - began >= 2, "it was not renewed"


@case()
def a_message_that_is_handed_back_goes_behind(_, queue):
    queue.send("bad", "good")
    queue.release(*queue.receive(), "handed_back")
    same(bodies(queue.receive(auto_ack=True)), ["good"])
    queue.release(*queue.receive(), "handed_back")
    same(bodies(queue.receive()), ["bad"])


@case(max_failures=0)
def a_failed_message_pauses_and_wakes_a_waiting_receive(_, queue):
    queue.send("bad", *map(str, range(20)))
    [bad], began = queue.receive(), time.monotonic()
    queue.release(bad, "failed")
    same([queue.receive(auto_ack=True)[0]["body"] for _ in range(20)], list(map(str, range(20))))
    same(bodies(queue.receive(wait_seconds=20)), ["bad"])
    assert time.monotonic() - began >= 0.5, "it did not pause"


@case(ordering="group")
def a_group_waits_for_its_failed_message(_, queue):
    queue.send("first", "second", group="g")
    queue.release(*queue.receive(), "failed")
    same(bodies(queue.receive(wait_seconds=20)), ["first"])


@case()
def a_dead_message_outlives_its_time_to_live(node, queue):
    letters = Queue(node, "outliving")
    moving = Queue(node, "moving", dead_letter=letters.name)
    for each in (queue, moving):
        each.send("evidence", ttl_seconds=2)
        each.release(*each.receive(), "poison")
    queue.send("witness", ttl_seconds=3)
    eventually("the witness expires", lambda: "witness" not in bodies(queue.browse()))
    same(bodies(queue.browse("&state=dead")), ["evidence"])
    same(bodies(letters.receive()), ["evidence"])


@case(dead_letter_expired=True)
def what_expires_can_be_a_dead_letter(_, queue):
    queue.send("late", ttl_seconds=1)
    [letter] = queue.receive(**{"from": "dead", "wait_seconds": 20})
    same((letter["body"], letter["dead_letter"]["reason"]), ("late", "expired"))


@case()
def dead_letters_go_back_out_of_another_queue(node, letters):
    queue = Queue(node, "origin", dead_letter=letters.name)
    queue.send(*"abcde")
    same(queue.must(200, "POST", "/redrives", {}), {"moved_count": 0, "remaining_count": 0, "skipped_count": 0})
    for message in queue.receive(max_messages=5):
        queue.release(message, "poison")
    eventually("the letters are moved", lambda: len(letters.browse()) == 5 and not queue.browse("&state=dead"))
    chosen = next(letter["id"] for letter in letters.browse() if letter["body"] == "c")
    same(letters.must(200, "POST", "/redrives", {"message_ids": [chosen]})["moved_count"], 1)
    same(bodies(queue.receive(max_messages=5, auto_ack=True)), ["c"])
    some = letters.must(200, "POST", "/redrives", {"max_messages": 1})
    same((some["moved_count"], some["remaining_count"]), (1, 3))
    began = time.monotonic()
    code, shown = on_terminal(node, f"tertulia redrive {letters.name} --rate 2")
    assert code == 0 and "3 of 3" in shown and time.monotonic() - began >= 1, shown
    back = queue.receive(max_messages=5)
    same((sorted(bodies(back)), {message["failure_count"] for message in back}), (list("abde"), {0}))
    same(letters.browse(), [])


@case(backoff_min_seconds=60)
def a_redrive_counts_each_letter_once_whatever_became_of_it(node, letters):
    queue = Queue(node, "counted", dead_letter=letters.name)
    queue.send(*"abcd")
    for message in queue.receive(max_messages=4):
        queue.release(message, "poison")
    eventually("the letters are moved", lambda: len(letters.browse()) == 4 and not queue.browse("&state=dead"))
    dead, failed, _ = letters.receive(max_messages=3)
    letters.release(dead, "poison")
    letters.release(failed, "failed")
    same(letters.must(200, "POST", "/redrives", {}), {"moved_count": 3, "remaining_count": 0, "skipped_count": 1})
    same(len(queue.receive(max_messages=5)), 3)


@case()
def a_redrive_into_a_full_queue_moves_what_fits_and_then_says_why(node, letters):
    queue = Queue(node, "narrow", dead_letter=letters.name)
    queue.send(*["x" * 10_000] * 3)
    for message in queue.receive(max_messages=3):
        queue.release(message, "poison")
    eventually("the letters are moved", lambda: len(letters.browse()) == 3 and not queue.browse("&state=dead"))
    queue.must(200, "PATCH", "", {"max_bytes": 25_000})
    some = letters.must(200, "POST", "/redrives", {})
    same((some["moved_count"], some["remaining_count"]), (2, 1))
    refusal = letters.must(429, "POST", "/redrives", {})
    assert refusal["code"] == "quota" and len(letters.browse()) == 1, refusal


@case()
def two_new_times_at_once_are_answered_with_the_one_that_holds(node, queue):
    for _ in range(20):
        [sent], delays, answers = queue.send("x", delay_seconds=3600), [500, 900], []
        path = f"{queue.path}/messages/{sent['id']}"
        together(2, lambda: answers.append(node.call("PATCH", path, {"delay_seconds": delays.pop()}, "victim")))
        same(len({answer["ready_at"] for status, answer in answers if status == 200}), 1)
    same(queue.stats()["delayed"], 20)


@case()
def a_publish_that_reached_nobody_is_not_remembered(node, _):
    topic = Queue(node, "keyed", "/v1/topics/keyed")
    outcome = lambda: [(it["status"], it["matched_subscriptions"]) for it in topic.send("x", key="1")]
    same(outcome(), [("stored", 0)])
    early = Queue(node, "early", topic.path + "/subscriptions/early")
    same(outcome(), [("stored", 1)])
    late = Queue(node, "late", topic.path + "/subscriptions/late")
    same(outcome(), [("duplicate", 1)])
    same((bodies(early.receive(max_messages=5)), late.receive()), (["x"], []))


@case()
def a_purge_frees_the_keys(_, queue):
    status = lambda: queue.send("x", key="1")[0]["status"]
    same([status(), status()], ["stored", "duplicate"])
    queue.must(200, "DELETE", "/messages")
    same([status(), status()], ["stored", "duplicate"])
    same(bodies(queue.receive(max_messages=5)), ["x"])


@case()
def a_delayed_message_gets_another_time(_, queue):
    [sent] = queue.send("later", delay_seconds=3600)
    moved = queue.must(200, "PATCH", f"/messages/{sent['id']}", {"delay_seconds": 1})
    [message] = queue.receive(wait_seconds=20, max_messages=5)
    same((message["id"], message["sender"], queue.stats()["delayed"]), (moved["id"], "victim", 0))
    same(queue.must(409, "PATCH", f"/messages/{moved['id']}", {"delay_seconds": 1})["code"], "not-delayed")


@case()
def a_receipt_may_be_named_twice(_, queue):
    queue.send("a", "b")
    first, second = (message["receipt"] for message in queue.receive(max_messages=2))
    same(queue.must(200, "POST", "/settlements", {"ack": [first, second, first]})["failed_count"], 0)
    same(queue.browse(), [])


@case()
def head_has_no_body(node, _):
    for protocol in ("--http1.1", "--http2"):
        for path, status in (("/readyz", 200), ("/nothing", 404), ("/v1/queues", 401), ("/v1/sessions/current", 405)):
            same(curl(node, path, protocol, "-I", "-o", "/dev/null", "-w", "%{http_code} %{size_download}"), f"{status} 0")


@case()
def an_http2_connection_tells_how_many_requests_it_carries(node, _):
    answer = node.http2().makefile("rb")
    settings = answer.read(int.from_bytes(answer.read(9)[:3], "big"))
    same(dict(struct.iter_unpack(">HI", settings)).get(MAX_CONCURRENT_STREAMS), 128)


@case()
def a_client_that_expects_100_gets_it(node, queue):
    for protocol in ("--http1.1", "--http2"):
        post = (queue.path + "/messages", protocol, "-H", "expect: 100-continue", "--expect100-timeout", "15", "-D", "-",
                "-H", "content-type: application/json", "-d", '{"messages":[{"body":"x"}]}')
        statuses = lambda *more: re.findall(r"(?m)^HTTP/\S+ (\d+)", curl(node, *post, *more))
        same(statuses("-H", "authorization: " + node.tokens["victim"]), ["100", "201"])
        same(statuses()[-1], "401")


@case()
def a_stream_ignores_parameters_and_breaks_no_line(_, queue):
    text = "a\u2028b\u2029c\u0085d"
    queue.send(text)
    [line] = next(queue.events("?lastEventId=x")).splitlines()
    same(json.loads(line)["body"], text)
    queue.must(422, "GET", "/messages?lastEventId=x")


@case()
def a_gzip_body_is_read(_, queue):
    plain = b'{"messages":[{"body":"packed"}]}'
    queue.must(201, "POST", "/messages", gzip.compress(plain), content_encoding="gzip")
    same(bodies(queue.receive()), ["packed"])
    assert "gzip" in queue.must(400, "POST", "/messages", plain, content_encoding="gzip")["detail"]
    queue.must(413, "POST", "/messages", gzip.compress(b" " * (100 << 20)), content_encoding="gzip")


@case()
def traceparent_passes_and_is_kept(node, queue):
    asks = {"origin": ORIGIN, "access-control-request-method": "POST", "access-control-request-headers": "traceparent"}
    node.call("OPTIONS", queue.path + "/messages", headers=asks)
    assert "traceparent" in node.headers["access-control-allow-headers"].lower()
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    queue.must(201, "POST", "/messages", {"messages": [{"body": "x"}]}, traceparent=trace)
    same(queue.receive()[0].get("traceparent"), trace)


@case()
def the_idle_time_is_told(node, _):
    node.must(200, "GET", "/livez")
    same(node.headers["keep-alive"], "timeout=620")


@case()
def a_client_that_waits_for_a_challenge_logs_in(node, _):
    same(json.loads(curl(node, "/v1/users/me", "--anyauth", "-u", f"victim:{PASSWORD}")).get("username"), "victim")
    node.must(401, "GET", "/v1/users/me", headers={"sec-fetch-mode": "cors"})
    same([it.split()[0] for it in node.headers.get_all("www-authenticate")], ["Bearer"])


@case()
def a_password_works_however_it_is_spelt(node, _):
    password = "contraseña larga"
    node.must(201, "POST", "/v1/users", {"username": "nuria", "password": password})
    for spelt in (password.encode(), password.encode("latin-1"), unicodedata.normalize("NFD", password).encode()):
        node.must(200, "GET", "/v1/users/me", headers={"authorization": b"Basic " + base64.b64encode(b"nuria:" + spelt)})


@case()
def wrong_guesses_lock_out_only_their_address(node, _):
    node.must(201, "POST", "/v1/users", {"username": "guessed", "password": PASSWORD})
    login = lambda password, source: node.call("POST", "/v1/sessions", {"username": "guessed", "password": password},
                                               client=node.client(source))[0]
    eventually("the guesses are refused", lambda: login("a wrong guess", "127.0.0.9") == 429)
    same(login(PASSWORD, "127.0.0.2"), 201)


@case()
def numbers_and_nulls_of_serializers_are_taken(_, queue):
    queue.send("x", ttl_seconds=300.0, delay_seconds=None, attributes=None)
    same(bodies(queue.receive(lease_seconds=300.0, wait_seconds=None)), ["x"])
    queue.must(422, "POST", "/leases", {"lease_seconds": 300.5})
    assert '""' in queue.must(422, "PATCH", "", {"dead_letter": None})["detail"]


@case()
def the_document_serves_every_generator(node, _):
    document = node.must(200, "GET", "/openapi.json")
    patterns = re.findall(r'"pattern": "((?:[^"\\]|\\.)*)"', json.dumps(document))
    assert patterns and not [it for it in patterns if re.search(r"\\[xup]", it)], patterns
    assert len(document["info"]["description"]) < 1500 and "unsubscribe" not in document["info"]["description"]


@case()
def the_root_leads_to_the_pages(node, _):
    links = re.findall(r'href="(/[^"]*)"', node.must(200, "GET", "/"))
    assert {"/docs/", "/docs/websocket"} <= set(links), links
    for link in links:
        node.must(200, "GET", link)
    with node.connect(None) as plain:
        plain.sendall(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        answer = plain.makefile("rb").read()
    assert answer.startswith(b"HTTP/1.1 400") and b"https" in answer, answer


@case()
def lines_are_sent_in_batches(node, queue):
    commits = node.metric("tertulia_commits_total")
    done = shell(node, f"seq 5000 | tertulia send {queue.name} --lines")
    same((done.returncode, done.stdout, queue.stats()["ready"]), (0, "5000 messages are stored\n", 5000))
    assert 0 < node.metric("tertulia_commits_total") - commits < 1000
    lines = '{"body":"a"}\n{"body":"b","delay_seconds":-1}\nnothing\n{"body":"c"}\n'
    done = shell(node, f"tertulia send {queue.name} --json-lines", stdin=None, input=lines)
    same((done.returncode, sorted(re.findall(r"line (\d)", done.stderr)), queue.stats()["ready"]), (1, ["2", "3"], 5002))
    _, shown = on_terminal(node, f"seq 300 >{node.data}-lines; tertulia send {queue.name} --lines --file {node.data}-lines")
    assert "#] 300 stored" in shown, shown


@case()
def many_lines_in_one_message_are_pointed_out(node, queue):
    assert "--lines" in on_terminal(node, f"seq 500 | tertulia send {queue.name} -")[1]


@case()
def flags_may_stand_before_the_verb(node, queue):
    done = shell(node, f"tertulia --endpoint $TERTULIA_ENDPOINT --output=json queue show {queue.name}")
    same(json.loads(done.stdout or "{}").get("name"), queue.name)


@case()
def a_second_broker_at_the_port_leaves_no_folder(node, _):
    done = shell(node, f"cd $(mktemp -d); TERTULIA_HTTP__LISTEN=127.0.0.1:{node.port} tertulia; echo $?; ls -A; rmdir $PWD")
    assert done.stdout == "1\n" and "stop what listens there" in done.stderr, done


@case()
def head_acknowledges_what_it_has_read(node, queue):
    queue.send(*map(str, range(30)))
    same(shell(node, f"tertulia receive {queue.name} --follow --ack --body | head -3").stdout, "0\n1\n2\n")
    same((queue.stats()["ready"], queue.stats()["leased"]), (27, 0))
    _, shown = on_terminal(node, f"tertulia receive {queue.name} --follow --ack --body | head -5")
    assert "messages received: 5," in shown, shown


@case()
def purge_and_delete_ask_on_a_terminal(node, queue):
    queue.send("precious")
    for verb in ("purge", "queue delete"):
        code, shown = on_terminal(node, f"tertulia {verb} {queue.name}", "\n")
        same((code, "[y/N]" in shown, queue.stats()["ready"]), (1, True, 1))
    same((on_terminal(node, f"tertulia purge {queue.name}", "y\n")[0], queue.stats()["ready"]), (0, 0))
    same(shell(node, f"tertulia queue delete {queue.name}").returncode, 0)


@case()
def names_are_completed_and_suggested(node, _):
    assert "did you mean victim?" in shell(node, "tertulia send vitcim x").stderr
    completing = ('. <(tertulia completions bash); COMP_WORDS=(tertulia send vic) COMP_CWORD=2;'
                  '$(complete -p tertulia | grep -o "_tertulia\\w*") tertulia vic send; echo "${COMPREPLY[@]}"')
    same(shell(node, completing).stdout, "victim\n")


@case()
def login_works_after_a_start_with_a_new_folder(node, _):
    with tempfile.TemporaryDirectory() as folder:
        for again in ("first", "second"):
            os.mkdir(f"{folder}/{again}")
            listen = node.others[-1].port if again == "second" else 0
            other = Node(node.process.args[0], f"{folder}/{again}", {"HTTP__LISTEN": f"127.0.0.1:{listen}"})
            node.others.append(other)
            other.must(201, "POST", "/v1/users", {"username": "alice", "password": PASSWORD})
            os.symlink(other.data, f"{folder}/{again}/tertulia-data")
            where = "" if listen else f"--endpoint https://localhost:{other.port}"
            done = shell(node, f"unset ${{!TERTULIA_@}}; cd {folder}/{again}; XDG_CONFIG_HOME={folder} "
                               f"tertulia login alice {where} --password-file - <<<'{PASSWORD}'")
            other.process.kill()
            other.process.wait()
            assert done.returncode == 0, done.stderr


@case()
def ack_without_a_receipt_means_what_this_terminal_was_shown_last(node, queue):
    queue.send("first", "second", "third")
    near, far = pty.openpty()
    seen = lambda verb, rest="", **more: shell(node, f"tertulia {verb} {queue.name} {rest}", stdin=far, stdout=far, **more).returncode
    same([seen("receive"), seen("ack", start_new_session=True), seen("ack", "</dev/null"), seen("ack")], [0, 2, 2, 0])
    same([seen("receive"), seen("receive", "| cat"), seen("ack")], [0, 0, 2])
    left = queue.browse()
    same([(it["body"], it["state"]) for it in left], [("second", "leased"), ("third", "leased")])
    same(seen("release", f"--id {left[0]['id']}"), 0)
    same(bodies(queue.receive()), ["second"])


@case()
def the_command_line_speaks_plain_http_on_this_machine_alone(node, _):
    with tempfile.TemporaryDirectory() as folder:
        plain = subprocess.Popen([f"{node.data}-bin/tertulia", "--data-dir", folder, "--http-listen", "127.0.0.1:0"], text=True,
                                 env={"TERTULIA_HTTP__TLS": "false"}, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        try:
            url = next(line for line in plain.stdout if line.split()[:1] == ["API"]).split()[1].removesuffix("/v1")
            done = shell(node, f"""set -e; unset ${{!TERTULIA_@}}; export XDG_CONFIG_HOME={folder}
                tertulia user create alice --endpoint {url} --password-file - <<<'{PASSWORD}'
                tertulia login alice --endpoint {url} --password-file - <<<'{PASSWORD}'
                tertulia queue create q; tertulia send q hello; tertulia receive q --ack --body""")
        finally:
            plain.kill()
            plain.wait()
    assert url.startswith("http://") and done.stdout.endswith("hello"), done
    refused = shell(node, "tertulia queue list --endpoint http://broker.example:7420")
    assert refused.returncode == 2 and "only one on this machine" in refused.stderr, refused


def fails(node, name):
    run, settings = CASES[name]
    try:
        run(node, Queue(node, name, **settings))
    except Exception as error:
        print(f"FAILED: {name}: {error!r}", flush=True)
        return True
    return False


def main(binary, *names):
    names = names or CASES
    with tempfile.TemporaryDirectory() as folder:
        node = Node(os.path.realpath(binary), folder, {"HTTP__CORS_ORIGINS": ORIGIN, "HTTP__IDLE_SECONDS": "620"})
        try:
            os.mkdir(f"{node.data}-bin")
            os.symlink(os.path.realpath(binary), f"{node.data}-bin/tertulia")
            node.populate()
            with ThreadPoolExecutor(1) as aside:
                waiting = aside.submit(lambda: LONG in names and fails(copy.copy(node), LONG))
                failed = sum(fails(node, name) for name in names if name != LONG) + waiting.result()
        finally:
            for each in (node, *node.others):
                each.process.kill()
    print(f"expectations: {len(names) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
