//! The command line.
//!
//! Knows: verbs, flags, exit codes, what a person is told.
//! Must not know: how anything works inside.
//! Way in: `main`. Way out: `node`, `bench`, `client`, `config`, `telemetry`, `api::spec`.

mod allocator;
mod bench;
mod dev;
mod recovering;
mod remote;
mod secrets;
mod serve;
mod systemd;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use tertulia_node::config::Overrides;

/// Something failed.
pub const FAILURE: u8 = 1;
/// The command line is wrong; of `bench` also: messages were lost.
pub const USAGE: u8 = 2;
/// The settings make no sense.
pub const CONFIGURATION: u8 = 3;
/// The data folder is in use, or made with another secret.
pub const FOLDER: u8 = 4;
/// There was no message to receive.
pub const NOTHING: u8 = 5;

/// A leaderless replicated message broker.
#[derive(Debug, Parser)]
#[command(name = "tertulia", version, after_help = EXIT_CODES, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    serve: ServeFlags,
}

const EXIT_CODES: &str = "Exit codes: 0 done, 1 failure, 2 usage, 3 settings, 4 data folder in \
                          use or made with another secret, 5 no message to receive.";

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a node (what happens without a verb)
    Serve(ServeFlags),
    /// Print the OpenAPI document
    Openapi {
        /// As YAML instead of JSON
        #[arg(long)]
        yaml: bool,
    },
    /// Print the certificate that clients of this node trust
    Ca(ServeFlags),
    /// Give back disk that the store of a stopped node no longer needs
    Compact(ServeFlags),
    /// Run a cluster of real processes on this machine, to try things out
    Dev(dev::DevFlags),
    #[command(flatten)]
    Remote(Box<remote::RemoteVerb>),
    /// Load a running broker, and check that nothing is lost
    Bench(Box<bench::BenchFlags>),
    /// Print what has a shell complete these commands
    #[command(after_help = "Example, for bash:\n  tertulia completions bash \
                            >~/.local/share/bash-completion/completions/tertulia")]
    Completions {
        /// The shell
        shell: Shell,
    },
}

#[derive(Clone, Debug, Default, Args)]
struct ServeFlags {
    /// A settings file instead of `tertulia.toml` in the data folder
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The folder that holds everything of this node
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The file with the cluster's secret
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// The cluster's name
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// The address to listen at for clients
    #[arg(long, value_name = "IP:PORT")]
    http_listen: Option<String>,
    /// The host and port under which clients reach this node
    #[arg(long, value_name = "HOST:PORT")]
    http_advertise: Option<String>,
    /// `text` or `json`
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// `error`, `warn`, `info`, `debug`, `trace`, or directives
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// End when standard input is closed: whoever holds its other end is gone
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

impl ServeFlags {
    fn overrides(&self) -> Overrides {
        let flags = self.clone();
        Overrides {
            data_dir: flags.data_dir,
            secret_file: flags.secret_file,
            cluster_name: flags.cluster_name,
            http_listen: flags.http_listen,
            http_advertise: flags.http_advertise,
            log_format: flags.log_format,
            log_level: flags.log_level,
            ..Overrides::default()
        }
    }
}

/// An error that ends the process, and the code it ends with.
struct Ends {
    code: u8,
    error: anyhow::Error,
}

impl Ends {
    fn with(code: u8, error: impl Into<anyhow::Error>) -> Self {
        Self { code, error: error.into() }
    }
}

/// What says no more than that it failed.
impl From<anyhow::Error> for Ends {
    fn from(error: anyhow::Error) -> Self {
        Self { code: FAILURE, error }
    }
}

/// Runs what the command line asks for; returns the exit code.
#[must_use]
pub fn run() -> u8 {
    let cli = Cli::parse_from(verb_first(std::env::args_os().collect()));
    let done = match cli.verb {
        None => serve::serve(&cli.serve),
        Some(Verb::Serve(flags)) => serve::serve(&flags),
        Some(Verb::Openapi { yaml }) => {
            serve::print(if yaml { tertulia_api::spec::yaml() } else { tertulia_api::spec::json() })
        }
        Some(Verb::Ca(flags)) => serve::ca(&flags),
        Some(Verb::Compact(flags)) => serve::compact(&flags),
        Some(Verb::Dev(flags)) => dev::dev(&flags),
        Some(Verb::Remote(verb)) => remote::run(*verb),
        Some(Verb::Bench(flags)) => bench::bench(&flags),
        Some(Verb::Completions { shell }) => completions(shell),
    };
    let (code, last_words) = match done {
        Ok(()) => (0, String::new()),
        // Whoever read what was printed has read enough.
        Err(Ends { code, error }) if is_broken_pipe(&error) => (code, String::new()),
        Err(Ends { code, error }) => (code, format!("tertulia: {error:#}\n")),
    };
    tertulia_node::telemetry::end_log(&last_words);
    code
}

/// Moves the flags that say which broker is meant behind the verb, where they belong: people write them first.
fn verb_first(mut words: Vec<OsString>) -> Vec<OsString> {
    const FLAGS: [&str; 6] = ["--endpoint", "--ca", "--token-file", "--profile", "--output", "-o"];
    let mut verb = 1;
    while let Some(word) = words.get(verb).and_then(|word| word.to_str()) {
        match word.split_once('=') {
            Some((flag, _)) if FLAGS.contains(&flag) => verb += 1,
            None if FLAGS.contains(&word) => verb += 2,
            _ => {
                words[1..=verb].rotate_right(1);
                break;
            }
        }
    }
    words
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    io.is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

fn completions(shell: Shell) -> Result<(), Ends> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "tertulia", &mut script);
    script.extend(remote::names::completion(shell).bytes());
    serve::print(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_names_may_begin_like_flags() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(parse("tertulia key delete -hXy_1"));
        assert!(parse("tertulia send orders one --key -order"));
        assert!(!parse("tertulia key delete"));
    }
}
