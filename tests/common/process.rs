//! The real binary as a process, serving HTTPS from a folder.

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long a node has to be ready: long enough for a loaded machine.
const START_TIME: Duration = Duration::from_secs(60);

const BINARY: &str = env!("CARGO_BIN_EXE_tertulia");

/// A serving node; killed when dropped.
pub struct Process {
    child: Child,
    folder: PathBuf,
    port: u16,
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Process {
    /// Starts a node with its data and log in this folder, at a port that the system chooses, and waits until
    /// it prints where it serves.
    pub async fn start(folder: &Path, settings: &[(&str, &str)]) -> Self {
        Self::start_by(Command::new(BINARY), folder, settings).await
    }

    /// Starts a node in a network namespace, and waits until it serves.
    pub async fn start_in(namespace: &str, folder: &Path, settings: &[(&str, &str)]) -> Self {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", namespace, BINARY]);
        Self::start_by(command, folder, settings).await
    }

    /// Starts a node, and does not wait until it serves.
    pub fn begin(folder: &Path, settings: &[(&str, &str)]) -> Self {
        Self::begin_by(Command::new(BINARY), folder, settings, Stdio::null())
    }

    fn begin_by(
        mut command: Command,
        folder: &Path,
        settings: &[(&str, &str)],
        stdout: Stdio,
    ) -> Self {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let log = File::options().create(true).append(true).open(folder.join("log")).unwrap();
        let child = command
            .arg("serve")
            .env("TERTULIA_DATA_DIR", folder.join("data"))
            .env("TERTULIA_HTTP__LISTEN", "127.0.0.1:0")
            .env("TERTULIA_LOG__LEVEL", "warn")
            .envs(settings.iter().copied())
            .stdout(stdout)
            .stderr(log)
            .spawn()
            .unwrap();
        Self { child, folder: folder.to_owned(), port: 0 }
    }

    async fn start_by(command: Command, folder: &Path, settings: &[(&str, &str)]) -> Self {
        let mut process = Self::begin_by(command, folder, settings, Stdio::piped());
        let (tell, told) = tokio::sync::oneshot::channel();
        let mut lines = BufReader::new(process.child.stdout.take().unwrap()).lines();
        std::thread::spawn(move || {
            let port = lines.find_map(|line| port_of(&line.ok()?));
            let _ = tell.send(port);
            // Read to its end, so that the node never writes into a closed pipe.
            lines.for_each(drop);
        });
        match tokio::time::timeout(START_TIME, told).await {
            Ok(Ok(Some(port))) => process.port = port,
            _ => panic!("the node is not ready: {}", process.log()),
        }
        process
    }

    /// The address at which it serves.
    pub fn url(&self) -> String {
        format!("https://localhost:{}", self.port)
    }

    /// The port at which it serves.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The CA file that its clients trust.
    pub fn ca(&self) -> PathBuf {
        self.folder.join("data/ca.pem")
    }

    /// The whole log in its folder, of earlier processes too.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// A client that trusts the node, and calls from `address` if given.
    pub fn client(&self, address: Option<IpAddr>) -> reqwest::Client {
        let pem = std::fs::read(self.ca()).unwrap();
        reqwest::Client::builder()
            .tls_backend_rustls()
            .tls_certs_only([reqwest::Certificate::from_pem(&pem).unwrap()])
            .local_address(address)
            .timeout(Duration::from_secs(40))
            .build()
            .unwrap()
    }

    /// kill -9.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Whether it still runs.
    pub fn runs(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until it ends; whether it succeeded.
    pub fn ended(&mut self) -> bool {
        self.child.wait().unwrap().success()
    }

    /// SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Stops the process (SIGSTOP); its connections stay open.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a frozen process go on.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }
}

/// Runs the binary over `data` in this folder until it ends by itself. Returns its output, or its error
/// output if it fails.
pub async fn run(
    folder: &Path,
    settings: &[(&str, &str)],
    arguments: &[&str],
) -> Result<String, String> {
    let mut command = tokio::process::Command::new(BINARY);
    command.args(arguments).env("TERTULIA_DATA_DIR", folder.join("data"));
    command.envs(settings.iter().copied()).kill_on_drop(true);
    let ended = tokio::time::timeout(START_TIME, command.output()).await;
    let ended = ended.expect("it ends in time").unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ended.status.success() { Ok(text(&ended.stdout)) } else { Err(text(&ended.stderr)) }
}

/// Ports reserved for one test until this is dropped, also while the node that uses them is down. They are
/// below those that the kernel gives to outgoing connections.
pub struct Ports {
    first: u16,
    _claim: TcpListener,
}

impl Ports {
    /// How many ports are reserved.
    const COUNT: u16 = 30;

    pub fn claim() -> Self {
        let bind = |port: u16| TcpListener::bind(("127.0.0.1", port)).ok();
        let free = |first: u16| {
            let (claim, rest) = (bind(first + Self::COUNT - 1)?, first..first + Self::COUNT - 1);
            let is_free = rest.into_iter().all(|port| bind(port).is_some());
            is_free.then_some(Self { first, _claim: claim })
        };
        (21_200..32_000).step_by(usize::from(Self::COUNT)).find_map(free).expect("free ports")
    }

    /// The loopback address with the reserved port of that index.
    pub fn address(&self, index: usize) -> std::net::SocketAddr {
        assert!(index < usize::from(Self::COUNT) - 1, "only so many ports are reserved");
        ([127, 0, 0, 1], self.first + index as u16).into()
    }

    /// The first port. The last one is taken by the reservation itself.
    pub fn first(&self) -> u16 {
        self.first
    }
}

/// The port in the line that says where the API is. The node prints it when it is ready.
fn port_of(line: &str) -> Option<u16> {
    let url = line.trim().strip_prefix("API")?.trim();
    url.strip_suffix("/v1")?.rsplit(':').next()?.parse().ok()
}
