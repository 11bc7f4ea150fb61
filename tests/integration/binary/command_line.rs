//! The commands that people and scripts use, by the real binary over HTTPS: from the first user to the last
//! message, with the errors on the way, and that no secret is ever shown.
#![allow(clippy::unwrap_used)]

use super::common::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const PASSWORD: &str = "correct horse battery";
/// An address where no node listens.
const DEAD: &str = "https://localhost:1";

/// A user at a shell, in the folder of a running broker.
struct Person {
    broker: Process,
    folder: tempfile::TempDir,
    /// The output of all commands so far.
    shown: RefCell<String>,
}

/// How a command ended.
#[derive(Debug)]
struct Ended {
    code: Option<i32>,
    out: Vec<u8>,
    err: String,
}

impl Ended {
    fn text(&self) -> String {
        String::from_utf8(self.out.clone()).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

impl Person {
    async fn arrive() -> Self {
        let folder = tempfile::tempdir().unwrap();
        // Variables for client commands do not keep a broker from starting.
        let of_clients = [("TERTULIA_TOKEN", "x"), ("TERTULIA_BENCH_PASSWORD", "x")];
        let broker = Process::start(folder.path(), &of_clients).await;
        // As if the broker had been started here without settings.
        symlink("data", folder.path().join("tertulia-data")).unwrap();
        Self { broker, folder, shown: RefCell::default() }
    }

    fn profile(&self) -> PathBuf {
        self.folder.path().join(".config/tertulia/profile.json")
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tertulia"));
        command.args(words).current_dir(self.folder.path());
        command.env_clear().env("HOME", self.folder.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs it with this standard input.
    fn run(&self, command: &mut Command, input: &[u8]) -> Ended {
        let mut child = command.spawn().unwrap();
        // A command that reads nothing may be gone already.
        let _ = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        let mut shown = self.shown.borrow_mut();
        shown.push_str(&String::from_utf8_lossy(&output.stdout));
        shown.push_str(&err);
        Ended { code: output.status.code(), out: output.stdout, err }
    }

    fn types(&self, words: &[&str]) -> Ended {
        self.run(&mut self.command(words), b"")
    }

    /// Runs a command that must succeed, given as a line of words without spaces. Returns what it prints.
    fn does(&self, line: &str) -> String {
        let ended = self.types(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended.text()
    }

    fn json(&self, line: &str) -> Value {
        let ended = self.types(&format!("{line} -o json").split(' ').collect::<Vec<_>>());
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended.json()
    }

    /// Runs a command that must fail with this code. Returns its error output.
    fn fails(&self, code: i32, line: &str) -> String {
        let ended = self.types(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(ended.code, Some(code), "{line}: {ended:?}");
        assert!(!ended.err.is_empty(), "{line} says nothing");
        ended.err
    }

    /// Registers Alice and logs her in.
    fn settle_in(&self) {
        for words in [["user", "create", "alice"].as_slice(), &["login", "alice"]] {
            let mut command = self.command(words);
            command.env("TERTULIA_ENDPOINT", self.broker.url()).env("TERTULIA_PASSWORD", PASSWORD);
            let ended = self.run(&mut command, b"");
            assert_eq!(ended.code, Some(0), "{words:?}: {ended:?}");
        }
    }

    /// Checks that no command showed a password or a token, except for the secrets of `allowed` new API keys.
    fn assert_discreet(&self, allowed: usize) {
        let shown = self.shown.borrow();
        assert!(!shown.contains(PASSWORD) && !shown.contains("tts_"), "{shown}");
        assert_eq!(shown.matches("ttk_").count(), allowed, "{shown}");
    }
}

#[tokio::test]
async fn the_first_five_minutes() {
    let alice = Person::arrive().await;
    let url = alice.broker.url();
    let endpoints = format!("{DEAD},{url}");
    let with_password = |words: &[&str], password: &str| {
        let mut command = alice.command(words);
        command.env("TERTULIA_ENDPOINT", &endpoints);
        alice.run(&mut command, format!("{password}\n").as_bytes())
    };
    let made = with_password(&["user", "create", "alice", "--password-file", "-"], PASSWORD);
    assert!(made.text().contains("administrator"), "{made:?}");
    let login = ["login", "alice", "--password-file", "-"];
    let wrong = with_password(&login, "another horse battery");
    assert_eq!(wrong.code, Some(1));
    assert!(wrong.err.contains("bad-credentials") && !alice.profile().exists(), "{wrong:?}");
    let right = with_password(&login, PASSWORD);
    assert!(right.code == Some(0) && right.text().contains(&url), "{right:?}");

    // From here on the profile has the addresses, and its first node still does not answer.
    let mode = fs::metadata(alice.profile()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(alice.json("user show")["username"], "alice");
    assert!(alice.does("queue create orders --lease 60s").contains("created"));
    assert!(alice.does("queue create orders --lease 60s").contains("already"));
    let differs = alice.fails(1, "queue create orders --lease 50s");
    assert!(differs.contains("config-differs") && differs.contains("lease_seconds"), "{differs}");

    assert_eq!(alice.types(&["send", "orders", "two coffees"]).code, Some(0));
    let list = alice.does("queue list");
    let lines: Vec<Vec<&str>> = list.lines().map(|l| l.split_whitespace().collect()).collect();
    assert_eq!(lines[0][..3], ["NAME", "OWNER", "READY"]);
    assert_eq!(lines[1][..3], ["orders", "alice", "1"]);
    let received = alice.json("receive orders");
    assert_eq!(received["messages"][0]["body"], "two coffees");
    let receipt = received["messages"][0]["receipt"].as_str().unwrap();
    alice.does(&format!("extend orders {receipt} --lease 10m"));
    for _ in 0..2 {
        assert!(alice.does(&format!("ack orders {receipt}")).contains("1 message"));
    }
    assert!(alice.fails(1, &format!("release orders {receipt}")).contains("1 of 1"));
    assert!(alice.fails(5, "receive orders").contains("orders"));

    fs::write(alice.folder.path().join("new"), "another horse battery\n").unwrap();
    let mut change = alice.command(&["user", "password", "--new-file", "new"]);
    let changed = alice.run(change.env("TERTULIA_PASSWORD", PASSWORD), b"");
    assert_eq!(changed.code, Some(0), "{changed:?}");
    assert!(alice.does("cluster status").contains("alive"));
    assert!(alice.does("queue delete orders").contains("deleted"));
    assert!(alice.fails(1, "queue show orders").contains("queue-not-found"));
    alice.does("logout");
    assert!(!alice.profile().exists());
    alice.does("logout");
    alice.assert_discreet(0);
}

#[tokio::test]
async fn what_is_sent_comes_back_byte_for_byte() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("queue create orders");
    let send = |words: &[&str], input: &[u8]| {
        let ended = alice.run(&mut alice.command(&[&["send", "orders"], words].concat()), input);
        assert_eq!(ended.code, Some(0), "{ended:?}");
        ended.text()
    };
    let bytes: Vec<u8> = (0..=255).collect();
    fs::write(alice.folder.path().join("photo"), &bytes).unwrap();
    send(&["-"], b"hi\n");
    let photo = ["--file", "photo", "--attribute", "table=4", "--key", "order-17"];
    assert!(!send(&photo, b"").contains("already"));
    assert!(send(&photo, b"").contains("already"), "it is stored once");
    assert_eq!(alice.types(&["receive", "orders", "--ack", "--body"]).out, b"hi\n");
    let shown = alice.does("receive orders --lease 1s");
    assert!(shown.contains("256 bytes") && shown.contains("table=4"), "{shown}");
    let wait = ["receive", "orders", "--wait", "20s", "--ack", "--body"];
    assert_eq!(alice.types(&wait).out, bytes);
    alice.fails(1, "send orders --file nowhere");

    // This queue remembers no keys: the command then sends without its own key, but fails with a given one.
    alice.does("queue create forgetful --dedup 0s");
    alice.does("send forgetful hello");
    let refused = alice.fails(1, "send forgetful hello --key mine");
    assert!(refused.contains("header.Idempotency-Key"), "{refused}");
    let two = alice.does("receive forgetful --max 10 --ack --body");
    assert_eq!(two, "hello\n");
}

#[tokio::test]
async fn dead_messages_topics_and_rights() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("queue create orders");
    for body in ["one", "two", "three"] {
        alice.does(&format!("send orders {body}"));
    }
    let received = alice.json("receive orders --max 2");
    let receipts = received["messages"].as_array().unwrap();
    let receipts: Vec<&str> = receipts.iter().map(|m| m["receipt"].as_str().unwrap()).collect();
    let mut release = alice.command(&["release", "orders", "-", "--poison", "--reason", "no milk"]);
    let released = alice.run(&mut release, receipts.join("\n").as_bytes());
    assert!(released.text().contains("2 messages"), "{released:?}");
    let dead = alice.does("browse orders --state dead");
    assert!(dead.contains("one") && dead.contains("two") && !dead.contains("three"), "{dead}");
    let id = alice.json("browse orders --state dead")["items"][0]["id"].clone();
    let why = alice.does(&format!("browse orders {}", id.as_str().unwrap()));
    assert!(why.starts_with("one\n") && why.contains("no milk"), "{why}");
    assert!(alice.does("redrive orders").starts_with("2 dead messages"));
    assert_eq!(alice.json("purge orders")["purged_count"], 3);

    alice.does("topic create news");
    alice.does("subscription create news sports --filter sports.#");
    let goal = ["publish", "news", "goal", "--routing-key", "sports.football"];
    assert!(alice.types(&goal).text().starts_with("one subscription"));
    assert!(alice.does("publish news rain --routing-key weather").contains("no subscription"));
    assert!(alice.does("subscription list news").contains("sports.#"));
    assert!(alice.does("receive news/sports --ack").starts_with("goal\n"));
    assert_eq!(alice.json("topic list")["items"][0]["subscription_count"], 1);

    let bob = ["user", "create", "bob"];
    let ended = alice.run(alice.command(&bob).env("TERTULIA_PASSWORD", PASSWORD), b"");
    assert!(ended.code == Some(0) && !ended.text().contains("administrator"), "{ended:?}");
    alice.does("queue grant orders bob send browse");
    alice.does("queue grant orders * send");
    assert_eq!(alice.json("queue grants orders")["items"].as_array().unwrap().len(), 2);
    alice.does("queue revoke orders *");
    assert!(alice.does("queue grants orders").contains("send, browse"));
    alice.does("user delete bob");
    assert!(!alice.does("user list").contains("bob"));
}

#[tokio::test]
async fn a_script_needs_no_login() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("queue create orders");
    let key = alice.json("key create till --scope send --expires-in 1d");
    let script = |words: &[&str]| {
        let mut command = alice.command(words);
        command.env_remove("HOME").current_dir("/");
        command.env("TERTULIA_ENDPOINT", alice.broker.url()).env("TERTULIA_CA", alice.broker.ca());
        command.env("TERTULIA_TOKEN", key["secret"].as_str().unwrap());
        alice.run(&mut command, b"")
    };
    let sent = script(&["send", "orders", "from the till", "-o", "json"]);
    assert_eq!(sent.json()["results"][0]["status"], "stored");
    let refused = script(&["receive", "orders"]);
    assert!(refused.code == Some(1) && refused.err.contains("forbidden"), "{refused:?}");
    let id = key["api_key_id"].as_str().unwrap();
    assert!(alice.does("key list").contains(id));
    alice.does(&format!("key delete {id}"));
    let refused = script(&["send", "orders", "again"]);
    assert!(refused.err.contains("API key is deleted"), "{refused:?}");
    alice.assert_discreet(1);
}

#[tokio::test]
async fn what_cannot_work_says_why() {
    let alice = Person::arrive().await;
    let nobody = alice.fails(1, &format!("queue list --endpoint {}", alice.broker.url()));
    assert!(nobody.contains("tertulia login"), "{nobody}");
    assert!(alice.fails(1, &format!("queue list --endpoint {DEAD}")).contains("refused"));
    alice.settle_in();
    let ca = alice.folder.path().join("data/ca.pem");
    let other = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let foreign = alice.folder.path().join("foreign.pem");
    fs::write(&foreign, other.cert.pem()).unwrap();
    let distrusted = alice.fails(1, &format!("user show --ca {}", foreign.display()));
    assert!(distrusted.contains("not trusted"), "{distrusted}");
    assert!(alice.fails(1, "user show --ca nowhere").contains("nowhere"));
    // With the same certificate in a file the session is accepted as before.
    alice.does(&format!("user show --ca {}", ca.display()));
    for line in
        ["queue create a/b", "receive orders --lease soon", "send orders", "ack orders", "que list"]
    {
        alice.fails(2, line);
    }
    alice.does("queue create orders");
    assert!(alice.fails(1, "receive orders --max 1000").contains("max_messages"));
    fs::set_permissions(alice.profile(), Permissions::from_mode(0o644)).unwrap();
    assert!(alice.fails(1, "queue list").contains("chmod 600"));
    assert!(alice.does("completions bash").contains("subscription"));
    alice.assert_discreet(0);
}

/// A message as `--follow` prints it.
fn next(lines: &mut impl Iterator<Item = std::io::Result<String>>) -> Value {
    serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap()
}

fn interrupt(child: &Child) {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
}

#[tokio::test]
async fn receive_with_follow_releases_unacknowledged_messages() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("queue create orders");
    let follow = ["receive", "orders", "--follow", "-o", "json", "--lease", "3s"];
    let mut child = alice.command(&follow).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    alice.does("send orders one");
    let first = next(&mut lines);
    alice.does("send orders two");
    let second = next(&mut lines);
    assert_eq!((&first["body"], &second["body"]), (&json!("one"), &json!("two")));
    alice.does(&format!("ack orders {}", first["receipt"].as_str().unwrap()));
    // This waits longer than the lease, which is extended: no other client gets the second message.
    assert_eq!(alice.types(&["receive", "orders", "--wait", "5s"]).code, Some(5));
    interrupt(&child);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(lines.next().is_none(), "each is shown once");
    let back = alice.json("receive orders --max 10 --ack");
    let back = back["messages"].as_array().unwrap();
    assert_eq!((back.len(), &back[0]["body"]), (1, &json!("two")));
    assert_eq!(back[0]["failure_count"], 0, "given back, not failed");

    let mut child =
        alice.command(&["receive", "orders", "--follow", "--ack", "--body"]).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    alice.does("send orders three");
    assert_eq!(lines.next().unwrap().unwrap(), "three");
    // The command also ends when its output is closed.
    drop(lines);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    alice.fails(5, "receive orders");
}

#[tokio::test]
async fn a_slow_reader_gets_each_message_once() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("queue create orders");
    // More than a pipe holds.
    let bodies: Vec<String> = (0..10).map(|n| n.to_string().repeat(20_000)).collect();
    for body in &bodies {
        alice.does(&format!("send orders {body}"));
    }
    let follow = ["receive", "orders", "--follow", "--ack", "--body", "--lease", "6s"];
    let mut child = alice.command(&follow).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), bodies[0]);
    // This waits longer than the leases, which are extended: no other client gets the messages.
    assert_eq!(alice.types(&["receive", "orders", "--wait", "8s"]).code, Some(5));
    for body in &bodies[1..] {
        assert_eq!(&lines.next().unwrap().unwrap(), body);
    }
    let is_empty = async || alice.json("queue show orders")["stats"]["leased"] == 0;
    super::common::eventually::eventually(
        "all are acknowledged",
        Duration::from_secs(20),
        is_empty,
    )
    .await;
    interrupt(&child);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(lines.next().is_none());
}

#[tokio::test]
async fn a_typed_password_is_not_shown() {
    let alice = Person::arrive().await;
    alice.settle_in();
    alice.does("logout");
    // `script` gives it a terminal.
    let login =
        format!("{} login alice --endpoint {}", env!("CARGO_BIN_EXE_tertulia"), alice.broker.url());
    let mut child = Command::new("script")
        .args(["-qec", &login, "/dev/null"])
        .current_dir(alice.folder.path())
        .env("HOME", alice.folder.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut keys, mut screen) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let mut shown = Vec::new();
    while !shown.ends_with(b"Password of alice: ") {
        let mut byte = [0];
        screen.read_exact(&mut byte).unwrap();
        shown.extend(byte);
    }
    keys.write_all(format!("{PASSWORD}\n").as_bytes()).unwrap();
    screen.read_to_end(&mut shown).unwrap();
    let shown = String::from_utf8(shown).unwrap();
    assert!(shown.contains("alice is logged in") && !shown.contains(PASSWORD), "{shown}");
    assert!(child.wait().unwrap().success());
    alice.does("user show");
}

#[tokio::test]
async fn a_store_that_is_in_use_or_not_there_is_not_compacted() {
    let mut alice = Person::arrive().await;
    let refused = alice.run(&mut alice.command(&["compact"]), b"");
    assert_eq!(refused.code, Some(4), "{refused:?}");
    alice.broker.terminate();
    assert!(alice.broker.ended());
    let done = alice.run(&mut alice.command(&["compact"]), b"");
    assert!(done.code == Some(0) && done.text().contains(" bytes before, "), "{done:?}");
    let nothing = alice.run(&mut alice.command(&["compact", "--data-dir", "elsewhere"]), b"");
    assert_eq!(nothing.code, Some(1), "{nothing:?}");
    assert!(!alice.folder.path().join("elsewhere").exists());
}
