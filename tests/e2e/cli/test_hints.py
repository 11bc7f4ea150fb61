"""Runs every command that an error or a banner suggests, and checks that it makes progress.

A `Hint` is a suggestion as it appears in the source. The tests find it in the output of the real binary and run it as
printed, except that they fill in placeholders such as NAME. A flag that a message mentions in prose is a hint too.
The first test fails if a hint has no test.
"""

import functools
import json
import os
import re
import shlex
import shutil
import subprocess
from typing import NamedTuple

import pytest

from aws.helpers import SignedClient
from harness import NETWORK_ERRORS, PASSWORD, REAL_DEFAULTS, ROOT, new_secret, wait_until
from harness.endpoint import Endpoint
from sdk.proxy import DropResponses, Proxy

REMEDIES, BROKER = "cli/remedies.rs", "cli/broker.rs"
ADMISSION, START_ERROR = "broker/cluster/admission.rs", "node/start_error.rs"
# The hints that a test declares, and those that the current test has found in some output.
DECLARED, FOUND = set(), set()


class Hint(NamedTuple):
    file: str
    text: str

    def find(self, output, **values):
        """Returns the suggestion in `output`, with `values` in place of its placeholders."""
        pattern = "[^`]+?".join(map(re.escape, re.split(r"\{\w*\}", self.text)))
        match = re.search(f"`((?:[^` ]*/)?{pattern}(?: --[^`]+)?)`", output)
        assert match, f"no `{self.text}` in: {output}"
        FOUND.add(self)
        return re.sub(r"\b[A-Z][A-Z_]+\b", lambda word: str(values.get(word[0], word[0])), match[1])

    def find_lines(self, output):
        """Returns the suggestions that are not in backticks, because they end their lines."""
        lines = re.findall(r"(?m)(?:^  |run: )((?:TERTULIA_\w+=\S+ \S+|tertulia) [a-z].*)$", output)
        assert lines, f"no command in: {output}"
        FOUND.add(self)
        return lines

    def find_flag(self, output, value=""):
        """Returns a flag that `output` mentions in prose, with the text after it that matches the pattern `value`."""
        match = re.search(rf"(?<![\w`-]){self.text}(?![\w-]){value}", output)
        assert match, f"no {self.text} in: {output}"
        FOUND.add(self)
        return match[0]


def flags_in(file, flags):
    return [Hint(file, flag) for flag in flags.split()]


def follows(*hints):
    """Declares the hints that a test follows, and checks that it does."""
    DECLARED.update(hints)

    def decorate(test):
        @functools.wraps(test)
        def checked(**fixtures):
            FOUND.clear()
            test(**fixtures)
            assert not set(hints) - FOUND

        return checked

    return decorate


def hints_in_source():
    token = re.compile(
        r"""//[^\n]*|'\\?.'|(help = )?"((?:[^"\\]|\\.)*)"|(suggest::(?:command|first_login))\(""", re.DOTALL
    )
    for path in (ROOT / "src").rglob("*.rs"):
        file = str(path.relative_to(ROOT / "src"))
        # The commands in names.rs are completion scripts, and the journal's magic number only looks like one.
        # The remedies in codes.rs are never printed. `remedies_name_commands_that_exist` checks them.
        if "test" in file or file in ("cli/names.rs", "store/header.rs", "api/types/codes.rs"):
            continue
        for is_help, literal, call in token.findall(path.read_text().split("#[cfg(test)]\nmod tests {")[0]):
            text = "" if is_help else re.sub(r"\\\n\s*", "", literal)
            yield from (
                Hint(file, it)
                for it in re.findall(r"`((?:(?:tertulia|chmod|chown|rm|mv|cp|unset) |--[a-z]|\{flag\})[^`]*)`", text)
            )
            if call or re.search(r"(?:\s|\\n)tertulia [a-z]|TERTULIA_\w+=\S+ \{", text):
                yield Hint(file, call or "a command line")
            elif " " in text.strip():
                yield from (
                    Hint(file, it) for it in re.findall(r"(?<![\w-])--[a-z][a-z-]*", re.sub(r"`[^`]*`", "", text))
                )


# These flags in prose are not suggestions.
DECLARED.update(
    # These are parts of command lines that banners print.
    flags_in("bin/tertulia/banner.rs", "--cacert")
    + flags_in("cli/suggest.rs", "--endpoint")
    # This is in a help text.
    + flags_in("cli/users.rs", "--new-owner")
    # This names the cause of a failure, and suggests nothing.
    + flags_in("cli/consume.rs", "--max-processing")
)
# `synonyms_point_to_commands_and_flags_that_exist` in src/bin/tertulia/tests/syntax.rs checks these.
DECLARED.update(flags_in("bin/tertulia/tips.rs", "--follow --deliver-to --messages --paused"))
# `test_nodes_join_once_and_do_not_return_silently` in test_join.py follows this hint, because it has a drained node.
DECLARED.add(Hint("bin/tertulia/restart.rs", "--join"))
# `test_rolling_upgrade_and_rollback_under_load` in test_upgrade.py follows these hints.
DECLARED.update(Hint(source, "tertulia cluster upgrade") for source in ("cli/cluster.rs", "metadata/registers.rs"))
# `test_backup_is_restored_as_the_guide_says` in test_previous_release.py follows these hints, because it has the old binary.
DECLARED.update(Hint("base/format.rs", f"tertulia backup {it} FILE") for it in ("create", "restore"))
# `test_command_line` in test_webhooks.py and the tests in test_sandbox_command.py use these flags.
DECLARED.update(
    flags_in("cli/webhooks.rs", "--no-authorization"),
    flags_in("bin/tertulia/sandbox.rs", "--definitions --exit-with-stdin"),
)
# `test_command_line` in test_lockouts.py follows these hints.
DECLARED.update(flags_in("cli/lockouts.rs", "--user --disabled suggest::command"))
# `test_only_a_complete_search_says_not_found` in test_search.py follows this hint.
DECLARED.add(Hint("cli/find.rs", "--max"))
# `test_queue_name_takeover` in test_owners.py follows this hint.
DECLARED.add(Hint(REMEDIES, "--owner USER"))
# `test_loss_is_reported_until_it_is_cleared` in test_damaged_index.py follows this hint.
DECLARED.add(Hint("broker/cluster/losses.rs", "tertulia cluster clear-losses"))
# `test_restore_has_every_message` in test_backup.py runs these commands.
DECLARED.update(
    flags_in("cli/backup/restore.rs", "--paused --topic"),
    {Hint("api/common/operations.rs", f"tertulia {name}") for name in ("backup", "definitions")},
)


@pytest.mark.gate
def test_every_hint_is_followed_by_a_test():
    in_source = set(hints_in_source())
    assert not in_source - DECLARED, "add a case that provokes each of these hints and runs it"
    assert not DECLARED - in_source, "these hints no longer exist"


class Shell:
    """A user with a new home directory and no profile."""

    def __init__(self, sandbox):
        self.cwd = home = sandbox.directory / "a home"
        (home / "bin").mkdir(parents=True)
        (home / "bin/tertulia").symlink_to(sandbox.binary)
        self.profile = home / ".config/tertulia/profile.json"
        self.env = {"HOME": str(home), "PATH": f"{home}/bin:{os.environ['PATH']}", "TERTULIA_PASSWORD": PASSWORD}

    def run(self, script, **env):
        return subprocess.run(
            ["bash", "-ec", script],
            cwd=self.cwd,
            env=self.env | env,
            text=True,
            timeout=90,
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def ok(self, script, **env):
        result = self.run(script, **env)
        assert result.returncode == 0, f"{script}: {result.stdout}"
        return result.stdout

    def fails(self, script, **env):
        result = self.run(script, **env)
        assert result.returncode != 0, f"{script}: {result.stdout}"
        return result.stdout

    def wait_for(self, script, text):
        """Repeats a command until it prints `text`, and returns its output."""
        return wait_until(
            lambda: f"`{script}` prints {text!r}: {self.run(script).stdout}",
            lambda: text in (output := self.run(script).stdout) and output,
            timeout=90,
            interval=0.2,
        )

    def wait_until_ok(self, script):
        wait_until(
            lambda: f"`{script}` succeeds: {self.run(script).stdout}",
            lambda: self.run(script).returncode == 0,
            timeout=90,
            interval=0.2,
        )


@pytest.fixture
def shell(sandbox):
    return Shell(sandbox)


def connection(node):
    return f"--endpoint {node.url} --ca {node.ca_file}"


# Errors that one suggestion resolves.


class Case(NamedTuple):
    """After `setup`, `command` fails with `hint`. A suggested command must succeed, and then `check`, which defaults
    to `command`. Suggested flags are appended to `check` instead."""

    hint: Hint
    command: str
    setup: str = ""
    values: dict = {}
    check: str = ""


def remedy(text):
    return Hint(REMEDIES, text)


CREATE = remedy("tertulia {kind} create {name}")
UPDATE = remedy("tertulia {kind} update {name} OPTIONS")
SET_WEBHOOK = remedy("tertulia webhook set {source} URL")
LOGIN, CREATE_USER = remedy("tertulia login {name}"), remedy("tertulia user create {name}")
CA, ENDPOINT = Hint(BROKER, "--ca DATA_DIR/ca.pem"), Hint(BROKER, "--endpoint URL")
OWNER = "t user create {0}; tertulia login {0} --profile {0} $NODE; tertulia queue create {0}s --profile {0}"
# `t` is `tertulia` with a profile in an unusual place, so a suggestion works only if it repeats that option.
CASES = [
    Case(CREATE, "t send missing-queue x"),
    Case(CREATE, "t publish missing-topic x"),
    Case(CREATE, "t send orders2 x"),
    Case(CREATE, "t subscription create news copy --deliver-to missing-target"),
    Case(remedy("tertulia subscription create {topic}/{name}"), "t browse news/missing"),
    Case(remedy("tertulia publish {name} BODY"), "t send news x", check="t receive news/all --ack"),
    Case(remedy("tertulia send {name} BODY"), "t publish orders x", check="t receive orders --ack"),
    Case(remedy("tertulia subscription list {name}"), "t receive news", check="grep -w all suggestion.out"),
    Case(
        remedy("tertulia receive {queue}"),
        "t receive links/link",
        check="grep linked-body suggestion.out",
        setup="t queue create target; t topic create links; t subscription create links link --deliver-to target; t send target linked-body",
    ),
    Case(UPDATE, "t queue create slow --lease 9s", "t queue create slow", {"OPTIONS": "--lease 9s"}),
    Case(UPDATE, "t topic create brief --retention 1h", "t topic create brief", {"OPTIONS": "--retention 1h"}),
    Case(
        UPDATE,
        "t subscription create news slow --lease 9s",
        "t subscription create news slow",
        {"OPTIONS": "--lease 9s"},
    ),
    Case(
        UPDATE,
        "t schedule create --topic news digest x --cron @monthly --paused",
        "t schedule create --topic news digest x --cron @yearly --paused",
        {"OPTIONS": "--cron @monthly"},
    ),
    Case(
        remedy("tertulia schedule list {target}"),
        "t schedule show orders missing",
        "t schedule create orders audit x --cron @yearly --paused",
        check="grep -w audit suggestion.out",
    ),
    Case(remedy("--topic"), "t schedule list news"),
    Case(SET_WEBHOOK, "t webhook show hooked", "t queue create hooked", {"URL": "$WEBHOOK_URL"}),
    Case(SET_WEBHOOK, "t webhook delete news/hooked", "t subscription create news hooked", {"URL": "$WEBHOOK_URL"}),
    Case(
        remedy("tertulia {kind} delete {name}"), "t queue create unordered --ordering group", "t queue create unordered"
    ),
    Case(
        remedy("tertulia {kind} delete {name}"),
        "t subscription create news chess --filter b",
        "t subscription create news chess --filter a",
    ),
    Case(
        remedy("tertulia purge {queue}"),
        "t queue delete full --messages if-empty",
        "t queue create full; t send full x; t receive full",
    ),
    Case(
        remedy("--messages drain"),
        "t queue delete busy --messages if-empty",
        "t queue create busy; t send busy x",
        check="t queue delete busy",
    ),
    Case(
        remedy("tertulia {command} list"),
        "t api-key delete AAAAAAAAAAAAAAAAAAAAAA",
        "t api-key create till --scope send",
        check="grep till suggestion.out",
    ),
    Case(
        remedy("tertulia {command} list --user {user}"),
        "t session revoke AAAAAAAAAAAAAAAAAAAAAA --user alice",
        check="grep ADDRESS suggestion.out",
    ),
    Case(remedy("--owned delete"), "t user delete bob", OWNER.format("bob")),
    Case(remedy("--owned transfer --new-owner USER"), "t user delete carol", OWNER.format("carol"), {"USER": "alice"}),
    Case(
        Hint("broker/error.rs", "tertulia cluster status"),
        "t cluster ok-to-stop 5f0c1d2e3a4b5c6d",
        check="grep -E '^[0-9a-f]{16} ' suggestion.out",
    ),
    Case(LOGIN, "tertulia queue list --profile new $NODE", values={"NAME": "alice"}),
    Case(
        LOGIN,
        "tertulia queue list --profile revoked",
        "tertulia login alice --profile revoked $NODE; cp -p revoked copy; tertulia logout --profile copy",
    ),
    Case(
        Hint("cli/login.rs", "tertulia login NAME"),
        "tertulia login --profile unnamed $NODE",
        values={"NAME": "alice"},
    ),
    Case(CA, "tertulia login alice --profile untrusted --endpoint $URL"),
    Case(ENDPOINT, "t queue list --endpoint https://localhost:1", check="t queue list"),
    Case(Hint(BROKER, "--endpoint {url}"), "t queue list --endpoint ${URL/https/http}", check="t queue list"),
    Case(
        Hint("cli/profile.rs", "chmod 600 {file_arg}"),
        "tertulia queue list --profile 'too open'",
        "install -m 644 main 'too open'",
    ),
    Case(
        Hint("cli/profile.rs", "rm {file_arg}"),
        "tertulia login alice --profile corrupt",
        "install -m 600 /dev/null corrupt",
        check="tertulia login alice --profile corrupt $NODE",
    ),
    Case(Hint("cli/secrets.rs", "{flag} FILE"), "TERTULIA_PASSWORD= t login alice"),
    Case(Hint("cli/secrets.rs", "{flag} FILE"), "tertulia user password --profile dave", OWNER.format("dave")),
    Case(Hint("bin/tertulia/serve.rs", "--data-dir DATA_DIR"), "tertulia ca"),
]
DECLARED.update(case.hint for case in CASES)


@pytest.fixture(scope="module")
def shared(open_sandbox):
    """A node, and a shell in which `t` is logged in as its administrator."""
    with open_sandbox() as sandbox:
        endpoint = Endpoint(sandbox)
        node, shell = sandbox.node(**endpoint.settings).start(), Shell(sandbox)
        shell.env["WEBHOOK_URL"] = endpoint.url()
        shell.env |= {
            "NODE": connection(node),
            "URL": node.url,
            "BASH_FUNC_t%%": '() { tertulia "$@" --profile main; }',
        }
        (shell.cwd / "password").write_text(PASSWORD)
        shell.ok(
            "t register alice $NODE; t login alice $NODE; t queue create orders; t topic create news; t subscription create news all"
        )
        yield node, shell


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.command)
def test_suggestion_resolves_the_error(shared, case):
    node, shell = shared
    shell.ok(case.setup)
    values = {"DATA_DIR": node.data_dir, "URL": node.url, "FILE": "password", "BODY": "x"} | case.values
    suggestion = case.hint.find(shell.fails(case.command), **values)
    check = case.check or case.command
    shell.ok(f"{check} {suggestion}" if suggestion.startswith("--") else f"{suggestion} >suggestion.out; {check}")


REVOKE_PATTERN = Hint("cli/grants.rs", "tertulia {kind} revoke '{pattern}' '{grantee}' --owner {owner}")


@follows(REVOKE_PATTERN)
def test_revoking_a_pattern_grant_keeps_the_other_kind(shared):
    _, shell = shared

    def permissions():
        return [it["permissions"] for it in json.loads(shell.ok("t queue grants -o json"))["items"]]

    shell.ok(
        "t user create erin; t queue create cli.a; t queue grant 'cli.*' erin send,manage; t topic grant 'cli.*' erin publish"
    )
    assert permissions() == [["send", "publish", "manage"]]
    assert "loses `manage`" in shell.ok(REVOKE_PATTERN.find(shell.ok("t queue revoke cli.a erin")))
    assert permissions() == [["publish"]]
    assert "warning" not in shell.ok("t queue revoke cli.a erin; t topic revoke 'cli.*' erin")
    assert permissions() == []


SQS_KEY = Hint("api/aws/signature.rs", "tertulia api-key create NAME")
SQS_GRANT = Hint("api/aws/sqs/dispatch.rs", "tertulia queue grant QUEUE USER PERMISSIONS")


@follows(SQS_KEY, SQS_GRANT)
def test_errors_of_the_sqs_api(shared):
    node, shell = shared

    def follow(hint, response, options="", **values):
        return shell.ok(f"{hint.find(response.body.decode(), **values)} --profile main {options}")

    headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": "AmazonSQS.ListQueues"}
    unsigned = node.client().request("POST", "/", b"{}", headers)
    unknown = SignedClient(node, {"access_key_id": "TK" + "0" * 32, "secret_access_key": "x" * 40}).json(
        "ListQueues", {}
    )
    for name, response in (("unsigned", unsigned), ("unknown", unknown)):
        client = SignedClient(node, json.loads(follow(SQS_KEY, response, "-o json", NAME=name)))
        assert client.json("ListQueues", {}).status == 200

    shell.ok("t user create frank; t queue create granted; tertulia login frank --profile frank $NODE")
    send = "tertulia send granted x --profile frank"
    shell.fails(send)
    follow(
        SQS_GRANT,
        client.json("AddPermission", {"QueueUrl": "granted"}),
        QUEUE="granted",
        USER="frank",
        PERMISSIONS="send",
    )
    shell.ok(send)


@follows(ENDPOINT)
def test_hostname_mismatch(sandbox, shell):
    port = sandbox.allocate_ports()
    node = sandbox.node(
        port,
        HTTP__LISTEN=f"0.0.0.0:{port}",
        HTTP__ADVERTISE=f"localhost:{port}",
        CLUSTER__LISTEN=f"127.0.0.1:{port + 1}",
        AUTH__REGISTRATION="open",
    ).start()
    create = f"tertulia user create alice --ca {node.ca_file}"
    error = shell.fails(f"{create} --endpoint https://127.0.0.2:{port}")
    assert "does not match the hostname" in error
    url = node.announced_url("/v1/users").removesuffix("/v1/users")
    shell.ok(f"{create} {ENDPOINT.find(error, URL=url)}")


# Flags that are suggested in prose.


class FlagCase(NamedTuple):
    """After `setup`, `command` mentions the flags of `hints`, and `correction` succeeds with them."""

    hints: list
    command: str
    correction: str
    setup: str = ""


SEND = "cli/send.rs"
FLAG_CASES = [
    FlagCase(
        flags_in(SEND, "--lines --file"),
        "t send batch x --lines",
        "t send batch --lines --file two",
        "t queue create batch; seq 2 >two",
    ),
    FlagCase(
        flags_in(SEND, "--json-lines --file"),
        "t send objects x --json-lines",
        "t send objects --json-lines --file object",
        """t queue create objects; echo '{"body": "x"}' >object""",
    ),
    # This hint appears only on a terminal.
    FlagCase(
        flags_in(SEND, "--lines"),
        "script -qec 'tertulia send long --file hundred --profile main' /dev/null",
        "t send long --file hundred --lines; t browse long --max 200 -o json | jq -e '.items | length == 101'",
        "t queue create long; seq 100 >hundred",
    ),
    FlagCase(
        flags_in("cli/browse.rs", "--max"),
        "t browse pair --max 1",
        "t browse pair --max 2 | grep second",
        "t queue create pair; t send pair first; t send pair second",
    ),
    FlagCase(
        flags_in("cli/profile.rs", "--profile"),
        "env -u HOME tertulia queue list",
        "env -u HOME tertulia queue list --profile main",
    ),
    FlagCase(
        flags_in("cli/profile.rs", "--profile"),
        "HOME=/proc/missing tertulia login alice $NODE",
        "HOME=/proc/missing tertulia login alice $NODE --profile homeless",
    ),
]
DECLARED.update(hint for case in FLAG_CASES for hint in case.hints)


@pytest.mark.parametrize("case", FLAG_CASES, ids=lambda case: case.command)
def test_flag_in_prose_helps(shared, case):
    _, shell = shared
    shell.ok(case.setup)
    output = shell.run(case.command).stdout
    assert {hint.find_flag(output) for hint in case.hints} <= set(re.findall(r"--[a-z-]+", case.correction))
    shell.ok(case.correction)


NO_CA_BUNDLE = Hint("cli/access.rs", "--ca")


@pytest.mark.root
@follows(NO_CA_BUNDLE)
def test_machine_without_a_ca_bundle(shared):
    node, shell = shared
    without_etc = """unshare --mount sh -c 'mount -t tmpfs tmpfs /etc && exec "$@"' -"""
    login = f"{without_etc} tertulia login alice --profile no-bundle --endpoint https://127.0.0.1:{node.port}"
    error = shell.fails(login)
    assert "no system CA bundle" in error
    assert "logged in" in shell.ok(f"{login} {NO_CA_BUNDLE.find_flag(error)} {node.ca_file}")


IDEMPOTENCY_KEY, ERROR_GROUP = Hint(SEND, "--idempotency-key"), Hint("cli/redrive.rs", "--error")


@follows(IDEMPOTENCY_KEY)
def test_flag_for_an_unknown_outcome_prevents_a_duplicate(shared, sandbox):
    node, shell = shared
    proxy, token = (
        Proxy(sandbox, [node], sandbox.allocate_ports()),
        json.loads((shell.cwd / "main").read_text())["token"],
    )
    proxy.inject("messages", DropResponses(limit=100))
    shell.ok("t queue create once")
    error = shell.fails(f"t send once x --endpoint {proxy.urls[0]}", TERTULIA_TOKEN=token)
    assert "already sent" in shell.ok("t send once x " + IDEMPOTENCY_KEY.find_flag(error, r" \S+"))
    assert len(json.loads(shell.ok("t browse once -o json"))["items"]) == 1


@follows(ERROR_GROUP)
def test_flag_for_an_error_group(shared):
    node, shell = shared
    node.tokens["alice"] = json.loads((shell.cwd / "main").read_text())["token"]
    shell.ok("t queue create failing; t send failing x")
    [message] = node.admin.expect(200, "POST", "/v1/queues/failing/leases", {"wait_seconds": 20})["messages"]
    node.admin.expect(
        204,
        "POST",
        f"/v1/queues/failing/leases/{message['receipt']}/releases",
        {"outcome": "poison", "reason": "table 4 left"},
    )
    flag = ERROR_GROUP.find_flag(shell.fails("t redrive failing --error 'table 4 left'"))
    assert "table # left" in shell.ok("t dead-letters failing")
    shell.ok(f"t redrive failing {flag} 'table # left'; t receive failing --ack")


BENCH_PLAN = flags_in("cli/bench.rs", "--in-flight --producers --batch --size --ca --user --password-file")
BENCH_SETUP = flags_in("bench/setup.rs", "--ca --user --token-file")


@follows(*BENCH_PLAN, *BENCH_SETUP)
def test_flags_of_bench(sandbox, shell, shared):
    """Each correction leads to the next error, and the last to a report."""
    node = sandbox.node(AUTH__REGISTRATION="closed").start()
    shell.ok(f"tertulia user create alice {connection(node)} --setup-token-file {node.data_dir}/setup-token")
    (shell.cwd / "password").write_text(PASSWORD)
    (shell.cwd / "token").write_text(node.log_in("alice"))
    options = {
        "--endpoint": node.url,
        "--duration": "1s",
        "--rate": 5,
        "--in-flight": 1,
        "--producers": 2,
        "--batch": 100,
        "--size": 1 << 20,
    }

    def bench(**extra):
        return shell.run(
            "tertulia bench -o json " + " ".join(f"{flag} {value}" for flag, value in (options | extra).items())
        ).stdout

    def correct(hints, changes, **extra):
        error = bench(**extra)
        return {hint.find_flag(error): changes[hint.text] for hint in hints if hint.text in changes}

    options |= correct(BENCH_PLAN, {"--in-flight": 1, "--producers": 1})
    options |= correct(BENCH_PLAN, {"--batch": 1, "--size": 128})
    options |= correct(BENCH_PLAN, {"--ca": shared[0].ca_file})
    options |= correct(BENCH_SETUP, {"--ca": node.ca_file})
    user, token = correct(BENCH_SETUP, {"--user": "alice"}), correct(BENCH_SETUP, {"--token-file": "token"})
    for login in correct(BENCH_PLAN, {"--user": "alice", "--password-file": "password"}, **user), token:
        # The exit code depends on whether a message was sent within the second.
        assert '"lost"' in bench(**login)


TOKEN_FILE = remedy("--token-file")


@follows(TOKEN_FILE)
def test_a_rejected_token_does_not_suggest_a_login_that_it_would_override(shared):
    _, shell = shared
    key = json.loads(shell.ok("t api-key create narrow --scope send -o json"))
    errors = [shell.fails("t browse orders", TERTULIA_TOKEN=key["secret"])]
    shell.ok(f"t api-key delete {key['api_key_id']}")
    errors.append(shell.fails("t browse orders", TERTULIA_TOKEN=key["secret"]))
    (shell.cwd / "key").write_text(key["secret"])
    TOKEN_FILE.find_flag(shell.fails("t browse orders --token-file key"))
    assert all("remove TERTULIA_TOKEN" in error and "tertulia login" not in error for error in errors), errors
    shell.ok("t browse orders")


ADMIN_KEY = Hint("broker/error.rs", "--admin")


@follows(ADMIN_KEY)
def test_a_key_that_lacks_the_role_names_the_flag(shared):
    _, shell = shared
    regular = json.loads(shell.ok("t api-key create regular -o json"))
    flag = ADMIN_KEY.find(shell.fails("t user list", TERTULIA_TOKEN=regular["secret"]))

    admin = json.loads(shell.ok(f"t api-key create operations {flag} -o json"))
    shell.ok("t user list", TERTULIA_TOKEN=admin["secret"])


# A new user's first commands.

CREATED = Hint("cli/users.rs", "suggest::command")


def get_in(shell, command):
    """Follows the longest path from `command` to a session: log in, find that there is no account, and create one."""
    login = LOGIN.find(shell.fails(command), NAME="alice")
    [login] = CREATED.find_lines(shell.ok(CREATE_USER.find(shell.fails(login))))
    shell.ok(login)
    shell.ok(command)


def start_over(node):
    node.kill()
    shutil.rmtree(node.data_dir)
    node.start()


@follows(LOGIN)
def test_saved_session_during_a_secret_rotation(sandbox, shell):
    node = sandbox.node(DATA_DIR=shell.cwd / "tertulia-data").start()
    shell.ok(f"tertulia user create alice --endpoint {node.url}; tertulia login alice --endpoint {node.url}")
    old, new = (node.data_dir / "secret").read_text().strip(), new_secret()

    def restart(*secrets):
        node.stop()
        (node.data_dir / "secret").write_text("\n".join(secrets))
        node.start()

    commands = "tertulia queue list; tertulia queue list --ca tertulia-data/ca.pem"
    restart(old, new)
    shell.ok(f"{commands}; tertulia login alice --profile updated --endpoint {node.url}")
    shutil.copy(shell.profile, shell.cwd / "leaving")
    token = json.loads(shell.ok("tertulia login alice --profile leaving >/dev/null; cat leaving"))["token"]
    restart(new, old)
    shell.ok(f"{commands}; tertulia logout --profile leaving")
    node.bearer(token).expect(401, "GET", "/v1/users/me")
    shell.wait_for("tertulia cluster status", "safe to remove")
    restart(new)
    shell.ok(commands, TERTULIA_PROFILE="updated")
    # The first profile now shares no certificate with the broker.
    error = shell.fails("tertulia queue list")
    assert "rotated secret" in error
    shell.ok(f"{LOGIN.find(error)}; {commands}")


@follows(LOGIN, CREATE_USER, CREATED, CA)
@pytest.mark.gate
def test_first_run_and_starting_over(sandbox, shell):
    node = sandbox.node(DATA_DIR=shell.cwd / "tertulia-data").start()
    get_in(shell, f"tertulia queue list --endpoint {node.url}")

    # The new data directory has a new CA. The broker gets no token, so the session is not reported as expired.
    start_over(node)
    assert "earlier data directory" in shell.fails("tertulia queue list")
    assert "not trusted" in shell.fails(
        "tertulia queue list", TERTULIA_TOKEN=json.loads(shell.profile.read_text())["token"]
    )
    get_in(shell, "tertulia queue list")

    # With the same secret, the CA stays the same and the broker rejects the saved session.
    node.settings["SECRET"] = (node.data_dir / "secret").read_text().strip()
    start_over(node)
    get_in(shell, "tertulia queue list")

    # In another directory, the CLI cannot find the new CA by itself.
    del node.settings["SECRET"]
    start_over(node)
    shell.cwd = sandbox.directory
    get_in(
        shell,
        "tertulia queue list " + CA.find(shell.fails("tertulia queue list"), DATA_DIR=shlex.quote(str(node.data_dir))),
    )

    # The saved CA works with an explicit endpoint, and next to the data directory of another broker.
    shell.ok(f"tertulia login --endpoint {node.url}")
    other = sandbox.node(DATA_DIR=shell.cwd / "tertulia-data").start()
    other.kill()
    shell.ok("tertulia queue list; tertulia login")


BANNER, QUICK_START = (
    Hint("bin/tertulia/banner.rs", "suggest::first_login"),
    Hint("bin/tertulia/main.rs", "a command line"),
)
SETUP_TOKEN = remedy("--setup-token-file DATA_DIR/setup-token")


def banner_commands(node, shell):
    node.extra_env["PATH"] = shell.env["PATH"]
    node.start().announced_url("/v1/users")
    return BANNER.find_lines(node.log())


@follows(BANNER, QUICK_START)
@pytest.mark.gate
def test_banner_and_quick_start(sandbox, shell):
    node = sandbox.node(DATA_DIR=shell.cwd / "tertulia-data", **REAL_DEFAULTS)
    assert "as administrator" in shell.ok("\n".join(banner_commands(node, shell)), HOME=str(sandbox.directory))
    start_over(node)
    commands = QUICK_START.find_lines(shell.ok("tertulia --help"))
    assert "two coffees" in shell.ok("\n".join(commands), TERTULIA_ENDPOINT=node.url)


@follows(BANNER, SETUP_TOKEN, LOGIN)
def test_closed_registration(sandbox, shell):
    node = sandbox.node(**REAL_DEFAULTS)
    assert "as administrator" in shell.ok("\n".join(banner_commands(node, shell)))
    create = f"tertulia user create bob {connection(node)} --profile other"
    shell.ok(LOGIN.find(shell.fails(create), NAME="alice"))
    shell.ok(create)
    start_over(node)

    # With a copy of the CA file, the command cannot find the data directory.
    shutil.copy(node.ca_file, shell.cwd / "copy.pem")
    create = f"tertulia user create bob --endpoint {node.url} --ca copy.pem --profile other"
    assert "as administrator" in shell.ok(f"{create} {SETUP_TOKEN.find(shell.fails(create), DATA_DIR=node.data_dir)}")


SERVE = Hint("bin/tertulia/banner.rs", "tertulia serve")


@follows(SERVE)
def test_trial_warning(sandbox, shell):
    node = sandbox.node(**REAL_DEFAULTS)
    node.start(args=[]).announced_url("/v1/users")
    node.stop()

    node.start(args=SERVE.find(node.log()).split()[1:])
    assert node.status("/metrics") == 401


DEV_BANNER, DEV_RESTART = (
    Hint("bin/tertulia/dev.rs", "suggest::first_login"),
    Hint("bin/tertulia/dev.rs", "a command line"),
)
DEV_PORT, DEV_NODES, DEV_DIR, DEV_RESET = flags_in("bin/tertulia/dev/dirs.rs", "--port --nodes --dir --reset")
DEV_ABSOLUTE_DIR = Hint("bin/tertulia/dev.rs", "--dir")


@follows(DEV_BANNER, DEV_RESTART, DEV_PORT, DEV_NODES, DEV_DIR, DEV_RESET, DEV_ABSOLUTE_DIR)
@pytest.mark.gate
def test_development_cluster(sandbox, shell):
    def wait_for_log(name, text):
        return wait_until(f"{name} prints {text!r}", lambda: text in (log := sandbox.log(name)) and log, timeout=90)

    def start_and_stop(name, *flags, wrapper=(), until="Starting "):
        process = sandbox.spawn(name, [*wrapper, *dev, *flags], shell.env)
        wait_for_log(name, until)
        process.terminate()
        process.wait(90)

    shell.cwd = sandbox.directory
    dev = [
        str(sandbox.binary),
        "dev",
        DEV_PORT.find_flag(shell.fails("tertulia dev --port 65535")),
        str(sandbox.allocate_ports(5)),
    ]
    start_and_stop("five", "--nodes", "5")
    too_few = shell.fails(shlex.join(dev))
    start_and_stop("five-again", *DEV_NODES.find_flag(too_few, r" \d").split())
    assert DEV_DIR.find_flag(shell.fails(shlex.join([*dev, "--dir", "."]))) == DEV_DIR.find_flag(too_few)
    start_and_stop("elsewhere", DEV_DIR.text, "another")
    in_deleted_dir = ["sh", "-c", 'mkdir gone && cd gone && rmdir ../gone && exec "$@"', "-"]
    absolute = [
        DEV_ABSOLUTE_DIR.find_flag(shell.fails(shlex.join(in_deleted_dir + dev))),
        sandbox.directory / "another",
    ]
    start_and_stop("absolute", *absolute, wrapper=in_deleted_dir, until="Press Ctrl-C")

    sandbox.spawn("dev", [*dev, DEV_RESET.find_flag(too_few)], shell.env)
    for command in DEV_BANNER.find_lines(wait_for_log("dev", "Press Ctrl-C")):
        shell.ok(command)
    shell.ok(f"kill -9 $(cat {sandbox.directory}/tertulia-dev/*3/*pid)")
    sandbox.spawn("restarted", ["bash", "-c", DEV_RESTART.find_lines(wait_for_log("dev", " serve\n"))[-1]], shell.env)
    wait_for_log("restarted", "Swagger UI")


# Operating a cluster.


def exit_message(node, *args):
    logged = len(node.log()) if node.process else 0
    assert node.spawn(args).process.wait(60) != 0
    return node.log()[logged:]


def readiness(node, text):
    """Waits until the problem at `/readyz` contains `text`, and returns it."""

    def read():
        try:
            return node.client().request("GET", "/readyz").json or {}
        except NETWORK_ERRORS:
            return {}

    return wait_until(
        lambda: f"{node.name} reports {text!r} (currently {read()})",
        lambda: text in (problem := read()).get("detail", "") and problem,
        timeout=90,
    )


def node_env(node):
    return {name: value for name, value in node.environment().items() if name != "PATH"}


def wait_until_replaced(shell, old):
    shell.wait_until_ok(f"tertulia cluster status >status; if grep {old} status; then exit 1; fi")


def start_cluster(sandbox, shell):
    cluster = sandbox.cluster(SHUTDOWN__DELAY_SECONDS=0).start()
    flags = connection(cluster.nodes[0])
    shell.ok(f"tertulia user create alice {flags}; tertulia login alice {flags}")
    return cluster.nodes


def join_through(member, node):
    node.settings = {name: value for name, value in node.settings.items() if not name.startswith("CLUSTER__")}
    node.settings |= {"SECRET": member.settings["SECRET"], "CLUSTER__JOIN": f"127.0.0.1:{member.peer_port}"}
    return node.spawn()


SECRET_FILE, JOIN_FLAG = Hint("bin/tertulia/serve.rs", "--secret-file FILE"), Hint(START_ERROR, "--join {address}")


@follows(SECRET_FILE, JOIN_FLAG)
def test_joining(sandbox):
    member, node = sandbox.node().start(), sandbox.node()
    member.kill()
    join = ["--join", f"127.0.0.1:{member.peer_port}"]
    secret = SECRET_FILE.find(exit_message(node, *join), FILE=member.data_dir / "secret").split()
    readiness(node.spawn(join + secret), "is not responding")
    node.kill()
    member.start()
    node.start(args=JOIN_FLAG.find(exit_message(node, *secret)).split() + secret)


LOST_SECRET, DOCTOR_SECRET = Hint("node/data_dir.rs", "--secret-file"), Hint("node/doctor/settings.rs", "--secret-file")
OWN_ADDRESS, WRONG_SECRET, LOOPBACK = flags_in("node/join/contact.rs", "--join --secret-file --http-listen")
NO_BOOTSTRAP, OTHER_CLUSTER = Hint("node/config/cluster.rs", "--join"), Hint(START_ERROR, "--join")
MOVED_DATA_DIR = Hint("node/config/sources.rs", "--data-dir")


@follows(MOVED_DATA_DIR, OWN_ADDRESS, LOST_SECRET, OTHER_CLUSTER, DOCTOR_SECRET, LOOPBACK, WRONG_SECRET, NO_BOOTSTRAP)
def test_flags_for_starting_a_node(sandbox, shell):
    member, node = sandbox.node(), sandbox.node(SHUTDOWN__DELAY_SECONDS=0)
    secret, address = sandbox.directory / "secret", f"127.0.0.1:{member.peer_port}"
    other_secret = sandbox.directory / "other-secret"
    other_secret.touch(0o600)
    other_secret.write_text(new_secret())

    member.data_dir.mkdir(mode=0o700)
    (member.data_dir / "tertulia.toml").write_text('data_dir = "elsewhere"')
    data_dir = [MOVED_DATA_DIR.find_flag(exit_message(member)), member.data_dir]
    (member.data_dir / "tertulia.toml").write_text("")
    OWN_ADDRESS.find_flag(exit_message(member, *data_dir, "--join", address, "--secret-file", other_secret))
    shutil.rmtree(member.data_dir)
    member.start(args=data_dir).register("alice")
    member.kill()
    (member.data_dir / "secret").rename(secret)
    member.start(args=[LOST_SECRET.find_flag(exit_message(member)), secret])

    other = sandbox.node(SECRET_FILE=secret).start()
    other.register("bob")
    other.kill()
    OTHER_CLUSTER.find_flag(exit_message(other, "--join", address))
    other.start().log_in("bob")
    other.kill()

    doctor = f"tertulia doctor --join {address}"
    flag = DOCTOR_SECRET.find_flag(shell.fails(doctor, **node_env(node)))
    assert "well-formed" in shell.run(f"{doctor} {flag} {secret}", **node_env(node)).stdout

    # This is not a loopback address, but connections to it fail at once.
    remote = ["--join", "224.0.0.1:7421", "--secret-file", secret]
    listen = [
        LOOPBACK.find_flag(exit_message(node, *remote)),
        f"0.0.0.0:{node.port}",
        "--http-advertise",
        f"localhost:{node.port}",
    ]
    readiness(node.spawn(remote + listen), "is not responding")
    node.kill()
    shutil.rmtree(node.data_dir)

    node.settings["CLUSTER__SEEDS"] = f"{address},127.0.0.1:{node.peer_port}"
    join = [NO_BOOTSTRAP.find_flag(exit_message(node, "--secret-file", secret)), address]
    join += [WRONG_SECRET.find_flag(exit_message(node, *join, "--secret-file", other_secret)), secret]
    node.spawn(join)
    admin = member.client("alice", retry_interval=0.2, timeout=90)
    wait_until(
        "the member sees the new node", lambda: len(admin.expect(200, "GET", "/v1/cluster")["members"]) == 2, timeout=90
    )


STATUS, RECOVER = "tertulia cluster status", "tertulia cluster recover"
NON_MEMBERS = "broker/cluster/non_members.rs"
STALE_STATUS, STATUS_INSTEAD = Hint(START_ERROR, STATUS), Hint("node/recovery.rs", STATUS)
ADD_NODE = Hint(NON_MEMBERS, "tertulia cluster join {new}")
REPLACE_WITH_NODE = Hint(NON_MEMBERS, "tertulia cluster replace {old} {new}")
REPLACE_LOST, JOIN_ANYWAY = (
    Hint(ADMISSION, "tertulia cluster replace {old} {new}"),
    Hint(ADMISSION, "tertulia cluster join {new}"),
)
REMOVE_ABANDONED = Hint(ADMISSION, "tertulia cluster remove {old}")
CHECK_NODES = remedy(STATUS)
FOLLOW_CHANGE = Hint("cli/cluster.rs", STATUS)


@follows(
    STALE_STATUS,
    STATUS_INSTEAD,
    ADD_NODE,
    REPLACE_WITH_NODE,
    REPLACE_LOST,
    JOIN_ANYWAY,
    REMOVE_ABANDONED,
    CHECK_NODES,
    FOLLOW_CHANGE,
)
def test_replacing_members(sandbox, shell):
    first, _, victim = start_cluster(sandbox, shell)
    old, store, copy = victim.member_id(), victim.data_dir / "store", sandbox.directory / "copy"
    victim.stop()
    majority = shell.fails(f"{RECOVER} --yes", **node_env(victim))

    # An outdated store is not set aside automatically if the `member` file is missing.
    shutil.copytree(store, copy, ignore=shutil.ignore_patterns("ballast"))
    victim.start().stop()
    shutil.copytree(copy, store, dirs_exist_ok=True)
    (victim.data_dir / "member").unlink()
    stale = exit_message(victim)
    store.rename(victim.data_dir / "aside")
    victim.spawn()
    new = victim.wait_for_non_member_id()
    shell.wait_for(STALE_STATUS.find(stale), new)
    wait_until_replaced(shell, old)
    assert new in shell.ok(STATUS_INSTEAD.find(majority))

    # A node that joins while a member is offline may be its replacement.
    victim.kill()
    shell.wait_for(STATUS, "unhealthy")
    extra = join_through(first, sandbox.node())
    offline = readiness(extra, "may be its replacement")["detail"]
    shell.ok(REPLACE_LOST.find(offline) + " --dry-run")
    status = shell.wait_for(STATUS, f"if member {new} is lost")
    for hint in (REPLACE_WITH_NODE, ADD_NODE):
        assert "nothing was changed" in shell.ok(hint.find(status) + " --dry-run")
    extra.kill()
    started = shell.ok(JOIN_ANYWAY.find(offline))
    shell.wait_for(FOLLOW_CHANGE.find(started), " joining ")

    # The join cannot complete while that node is down, and it blocks other changes.
    exclude = f"tertulia cluster exclude {new} --dry-run"
    blocked = shell.fails(exclude)
    assert "another layout change is in progress" in blocked
    shell.wait_for(CHECK_NODES.find(blocked), " joining ")

    # That node loses its disk before it becomes a member.
    shutil.rmtree(extra.data_dir)
    shell.ok(REMOVE_ABANDONED.find(readiness(extra.spawn(), "while it was joining")["detail"]))
    wait_until(
        "gossip has noticed the killed member",
        lambda: re.search(rf"(?m)^{new} .* dead ", shell.run(STATUS).stdout),
        timeout=90,
    )
    shell.ok(exclude)
    shell.ok(REPLACE_LOST.find(readiness(extra, "may be its replacement")["detail"]))
    extra.wait_until_ready()


REMOVE_LOST = Hint("broker/cluster/layout.rs", "tertulia cluster remove {node}")


@follows(REMOVE_LOST)
def test_removing_a_member_that_blocks_an_upgrade(sandbox, shell):
    _, _, victim = start_cluster(sandbox, shell)
    victim.kill()

    shell.ok(REMOVE_LOST.find(shell.fails("tertulia cluster upgrade")))
    wait_until("the upgrade succeeds", lambda: shell.run("tertulia cluster upgrade").returncode == 0, timeout=90)


REPLACE_WITH_LOSS = Hint(NON_MEMBERS, "tertulia cluster replace {old} {new} --accept-loss")
WAITING_STATUS, RECOVER_MAJORITY = Hint("protocol/layout/bootstrap.rs", STATUS), Hint("node/reachability.rs", RECOVER)
ACCEPT_LOSS = remedy("--accept-loss")
CONFIRM = Hint("bin/tertulia/recover.rs", "--yes")
REMOVE_DRAINING = Hint(NON_MEMBERS, "tertulia cluster remove {old}{accept_loss}")


def create_single_replica_queues(node):
    """Each member is all but certain to hold the only replica of several of these queues."""
    node.tokens["alice"] = node.log_in("alice")
    for number in range(80):
        node.admin.expect(201, "PUT", f"/v1/queues/single-{number}", {"replicas": 1})


@follows(REMOVE_DRAINING)
def test_losing_a_draining_member(sandbox, shell):
    first, second, victim = start_cluster(sandbox, shell)
    old = victim.member_id()
    create_single_replica_queues(first)

    # The drain cannot complete while a member that has to copy is down.
    second.kill()
    first.admin.expect(202, "POST", "/v1/cluster/layout/changes", {"kind": "drain", "node": old})
    victim.kill()
    shutil.rmtree(victim.data_dir)
    second.start()
    victim.spawn()

    remove = REMOVE_DRAINING.find(shell.wait_for(STATUS, "while it was leaving"))
    assert remove == f"tertulia cluster remove {old} --accept-loss"
    shell.ok(remove)
    victim.kill()
    wait_until_replaced(shell, old)


@follows(REPLACE_WITH_LOSS, WAITING_STATUS, ACCEPT_LOSS, CHECK_NODES, RECOVER_MAJORITY, CONFIRM)
def test_losing_members(sandbox, shell):
    first, second, victim = start_cluster(sandbox, shell)
    old = victim.member_id()
    create_single_replica_queues(first)
    shell.ok("tertulia queue create orders")
    store, copy = victim.data_dir / "store", sandbox.directory / "copy"
    victim.stop()
    shutil.copytree(store, copy, ignore=shutil.ignore_patterns("ballast"))
    victim.start().stop()
    shutil.copytree(copy, store, dirs_exist_ok=True)
    waiting = readiness(victim.spawn(), "has been moved to")["detail"]
    replace = REPLACE_WITH_LOSS.find(shell.wait_for(WAITING_STATUS.find(waiting), "that would lose data"))
    assert "single-" in shell.ok(f"{replace} --dry-run")
    refused = replace.removesuffix(" --accept-loss")
    shell.ok(f"{refused} --dry-run {ACCEPT_LOSS.find(shell.fails(refused))}")

    # A member that is merely down is no reason to recover, but a new node in its place is.
    second.kill()
    endpoint = f"--endpoint {first.url}"
    check = CHECK_NODES.find(shell.fails(f"tertulia queue create more {endpoint}"))
    assert RECOVER not in shell.wait_for(check, "troubleshooting guide")
    shutil.rmtree(second.data_dir)
    second.spawn()
    recover = RECOVER_MAJORITY.find(shell.wait_for(check, RECOVER))
    for node in (first, second, victim):
        node.kill()

    assert "put it in the place of `store`" in shell.fails(recover, **node_env(victim))
    shutil.rmtree(store)
    (victim.data_dir / f"store.corrupt-{old}").rename(store)
    for node in (first, victim):
        shell.ok(f"{recover} {CONFIRM.find(shell.fails(recover, **node_env(node)))}", **node_env(node))
        node.start()
        shell.ok(f"tertulia login --endpoint {node.url}; tertulia send orders x")
        node.kill()


SET_ADDRESSES = Hint("node/starts/check.rs", "tertulia cluster set-addresses{arguments}")


@follows(SET_ADDRESSES)
def test_moving_all_members(sandbox, shell):
    nodes = start_cluster(sandbox, shell)
    shell.ok("tertulia queue create orders; tertulia send orders two-coffees")
    ids = [node.member_id() for node in nodes]
    for node in nodes:
        node.kill()

    moved = sandbox.cluster(SECRET=nodes[0].settings["SECRET"]).nodes
    for old, new in zip(nodes, moved):
        old.data_dir.rename(new.data_dir)
        new.spawn()

    # The nodes find each other through their seeds, so the command has no placeholders.
    members = " ".join(sorted(f"{id}={node.peer_address}" for id, node in zip(ids, moved)))
    commands = [SET_ADDRESSES.find(readiness(node, members)["detail"]) for node in moved]
    for node in moved:
        node.stop()
    for node, command in zip(moved, commands):
        shell.ok(command, **node_env(node))
        node.spawn()

    for node in moved:
        node.wait_until_ready()
    assert "two-coffees" in shell.ok(f"tertulia login alice {connection(moved[0])}; tertulia receive orders --wait 20s")
