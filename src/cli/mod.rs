//! The command line.
//!
//! Knows: verbs, flags, exit codes, what a person is told.
//! Must not know: how anything works inside.
//! Way in: `main`. Way out: `node`, `bench`, `client`, `config`, `telemetry`, `api::spec`.

mod allocator;
mod bench;
mod dev;
mod env;
mod exit;
mod process;
mod recovering;
mod remote;
mod restarting;
mod secrets;
mod serve;
mod systemd;

use clap::{CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;
use exit::Ends;
use process::print;
use serve::ServeFlags;
use std::ffi::OsString;
use std::io::ErrorKind;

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

/// Runs what the command line asks for; returns the exit code.
#[must_use]
pub fn run() -> u8 {
    let cli = Cli::parse_from(verb_first(std::env::args_os().collect()));
    let done = match cli.verb {
        None => serve::serve(&cli.serve),
        Some(Verb::Serve(flags)) => serve::serve(&flags),
        Some(Verb::Openapi { yaml }) => {
            print(if yaml { tertulia_api::spec::yaml() } else { tertulia_api::spec::json() })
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
    print(script)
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
