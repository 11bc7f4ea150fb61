//! The command line: subcommands, flags, exit codes and output.
//!
//! This module must not know the broker's internals. `main` calls [`run`], which delegates to
//! `node`, `remote`, `config`, `telemetry` and `api::spec`.

mod allocator;
mod banner;
mod dev;
mod doctor;
mod health;
mod join_file;
mod recover;
mod restart;
mod sandbox;
mod serve;
mod shutdown;
mod systemd;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use serve::ServeFlags;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use tertulia_remote::exit::CliError;
use tertulia_remote::process::print;
use tertulia_remote::{RemoteCommand, bench, suggest};

#[derive(Debug, Parser)]
#[command(name = "tertulia", version, about = ABOUT, after_help = EXIT_CODES, args_conflicts_with_subcommands = true)]
#[command(mut_subcommands = recover::add_to_cluster)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: ServeFlags,
}

const ABOUT: &str = "A leaderless replicated message broker

Quick start: run `tertulia` to start a broker. Then, in another terminal in the same directory:
  tertulia user create alice
  tertulia login alice
  tertulia queue create orders
  tertulia send orders 'two coffees'
  tertulia receive orders --ack";

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 usage error, 3 invalid \
    configuration, 4 data directory in use or created with another secret, 5 no messages.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node (the default command)
    Serve(ServeFlags),
    /// Print the OpenAPI document
    Openapi {
        /// Print YAML instead of JSON
        #[arg(long)]
        yaml: bool,
    },
    /// Print the CA certificate for clients of this node
    Ca {
        /// Write the certificate to this file instead
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        #[command(flatten)]
        flags: ServeFlags,
    },
    /// Reclaim unused disk space in the store of a stopped node
    Compact(ServeFlags),
    /// Check a node's configuration, machine and peers, and suggest fixes
    Doctor(ServeFlags),
    /// Check whether the node on this machine is ready
    Health(ServeFlags),
    /// Run a local multi-node cluster for development
    Dev(dev::DevFlags),
    /// Run a disposable broker for an application's tests
    Sandbox(sandbox::SandboxFlags),
    #[command(flatten)]
    Remote(Box<RemoteCommand>),
    /// Benchmark a running broker and check for lost messages
    Bench(Box<bench::BenchFlags>),
    /// Generate a shell completion script
    #[command(after_help = "Example, for bash:\n  tertulia completions bash \
                            >~/.local/share/bash-completion/completions/tertulia")]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
}

/// Runs the command given on the command line and returns its exit code.
pub fn run() -> u8 {
    let args = expand_alias(move_command_first(std::env::args_os().collect()));
    let matches = Cli::command().get_matches_from(args);
    let result = match recover::parse_flags(&matches) {
        Some(flags) => recover::recover(&flags),
        None => match Cli::from_arg_matches(&matches) {
            Ok(cli) => dispatch(cli),
            Err(error) => error.format(&mut Cli::command()).exit(),
        },
    };
    let (code, exit_message) = match result {
        Ok(()) => (0, String::new()),
        // The reader closed the pipe, as `head` does, so there is nothing to report.
        Err(CliError { code, error }) if is_broken_pipe(&error) => (code, String::new()),
        Err(CliError { code, error }) => {
            (code, suggest::complete_all(&format!("tertulia: {}\n", describe(&error))))
        }
    };
    tertulia_node::telemetry::flush_log(&exit_message);
    code
}

/// Joins the messages of an error and its causes. Many errors already quote their cause.
fn describe(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

fn dispatch(cli: Cli) -> Result<(), CliError> {
    match cli.command {
        None => serve::serve(&cli.serve),
        Some(Command::Serve(flags)) => serve::serve(&flags),
        Some(Command::Openapi { yaml }) => {
            print(if yaml { tertulia_api::spec::yaml() } else { tertulia_api::spec::json() })
        }
        Some(Command::Ca { out, flags }) => serve::ca(&flags, out.as_deref()),
        Some(Command::Compact(flags)) => serve::compact(&flags),
        Some(Command::Doctor(flags)) => doctor::doctor(&flags),
        Some(Command::Health(flags)) => health::health(&flags),
        Some(Command::Dev(flags)) => dev::dev(&flags),
        Some(Command::Sandbox(flags)) => sandbox::sandbox(&flags),
        Some(Command::Remote(command)) => tertulia_remote::run(*command),
        Some(Command::Bench(flags)) => bench::bench(&flags),
        Some(Command::Completions { shell }) => completions(shell),
    }
}

/// Moves the subcommand in front of any leading connection flags. Users often type those first, but
/// they are defined on the subcommand.
fn move_command_first(mut args: Vec<OsString>) -> Vec<OsString> {
    let is_flag =
        |arg: &str| suggest::CONNECTION_FLAGS.contains(&arg) || matches!(arg, "--output" | "-o");
    let mut index = 1;
    while let Some(arg) = args.get(index).and_then(|arg| arg.to_str()) {
        match arg.split_once('=') {
            Some((flag, _)) if is_flag(flag) => index += 1,
            None if is_flag(arg) => index += 2,
            _ => {
                args[1..=index].rotate_right(1);
                break;
            }
        }
    }
    args
}

/// Accepts `register` for `user create`. An alias in clap cannot name a nested command.
fn expand_alias(mut args: Vec<OsString>) -> Vec<OsString> {
    if args.get(1).is_some_and(|command| command == "register") {
        args[1] = "user".into();
        args.insert(2, "create".into());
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
    script.extend(tertulia_remote::completion_script(shell).bytes());
    print(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_printed_once() {
        let cause = || anyhow::anyhow!("permission denied");
        let expected = "cannot open: permission denied";
        assert_eq!(describe(&cause().context("cannot open")), expected);
        assert_eq!(describe(&cause().context(expected)), expected);
    }

    #[test]
    fn only_cluster_recover_is_a_recovery() {
        let is_recovery = |line: &str| {
            let matches = Cli::command().try_get_matches_from(line.split(' '));
            recover::parse_flags(&matches.expect("the command should be valid")).is_some()
        };
        assert!(is_recovery("tertulia cluster recover --yes --data-dir data"));
        assert!(!is_recovery("tertulia cluster status"));
        assert!(!is_recovery("tertulia"));
    }

    #[test]
    fn ids_and_keys_may_start_with_a_hyphen() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).is_ok();
        assert!(parse("tertulia api-key delete -hXy_1"));
        assert!(parse("tertulia send orders one --idempotency-key -order"));
        assert!(!parse("tertulia api-key delete"));
        assert!(!parse("tertulia session revoke --user bob"));
        assert!(!parse("tertulia session revoke hXy_1 --all"));
    }
}
