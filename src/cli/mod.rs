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
mod recover;
mod remote;
mod restart;
mod secrets;
mod serve;
mod systemd;

use clap::{CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;
use exit::CliError;
use process::print;
use serve::ServeFlags;
use std::ffi::OsString;
use std::io::ErrorKind;

/// A leaderless replicated message broker.
#[derive(Debug, Parser)]
#[command(name = "tertulia", version, after_help = EXIT_CODES, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: ServeFlags,
}

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 invalid \
    configuration, 4 data directory in use or created with another secret, 5 no messages.";

#[derive(Debug, Subcommand)]
enum Command {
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
    Remote(Box<remote::RemoteCommand>),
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
    let cli = Cli::parse_from(move_command_first(std::env::args_os().collect()));
    let result = match cli.command {
        None => serve::serve(&cli.serve),
        Some(Command::Serve(flags)) => serve::serve(&flags),
        Some(Command::Openapi { yaml }) => {
            print(if yaml { tertulia_api::spec::yaml() } else { tertulia_api::spec::json() })
        }
        Some(Command::Ca(flags)) => serve::ca(&flags),
        Some(Command::Compact(flags)) => serve::compact(&flags),
        Some(Command::Dev(flags)) => dev::dev(&flags),
        Some(Command::Remote(command)) => remote::run(*command),
        Some(Command::Bench(flags)) => bench::bench(&flags),
        Some(Command::Completions { shell }) => completions(shell),
    };
    let (code, exit_message) = match result {
        Ok(()) => (0, String::new()),
        // Whoever read what was printed has read enough.
        Err(CliError { code, error }) if is_broken_pipe(&error) => (code, String::new()),
        Err(CliError { code, error }) => (code, format!("tertulia: {error:#}\n")),
    };
    tertulia_node::telemetry::flush_log(&exit_message);
    code
}

/// Moves the flags that say which broker is meant behind the verb, where they belong: people write them first.
fn move_command_first(mut args: Vec<OsString>) -> Vec<OsString> {
    const FLAGS: [&str; 6] = ["--endpoint", "--ca", "--token-file", "--profile", "--output", "-o"];
    let mut index = 1;
    while let Some(arg) = args.get(index).and_then(|arg| arg.to_str()) {
        match arg.split_once('=') {
            Some((flag, _)) if FLAGS.contains(&flag) => index += 1,
            None if FLAGS.contains(&arg) => index += 2,
            _ => {
                args[1..=index].rotate_right(1);
                break;
            }
        }
    }
    args
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    io.is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

fn completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "tertulia", &mut script);
    script.extend(remote::names::completion_script(shell).bytes());
    print(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_keys_may_start_with_a_hyphen() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(parse("tertulia api-key delete -hXy_1"));
        assert!(parse("tertulia send orders one --idempotency-key -order"));
        assert!(!parse("tertulia api-key delete"));
    }
}
