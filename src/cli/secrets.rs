//! Passwords and tokens on their way in: from a file, standard input, a variable or a terminal,
//! never from the command line, which other users of the machine can read.

use anyhow::{Context as _, bail};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use zeroize::Zeroizing;

/// A variable of this process. An empty one is one that was not set: container tools hand them on
/// like this.
pub(super) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// The file's line (`-`: that of standard input).
pub(super) fn read_secret(file: &Path) -> anyhow::Result<Zeroizing<String>> {
    let text = if file.as_os_str() == "-" {
        std::io::read_to_string(std::io::stdin()).context("standard input")
    } else {
        std::fs::read_to_string(file).with_context(|| file.display().to_string())
    };
    Ok(trim_newline(&Zeroizing::new(text?)))
}

/// The file's line, or else what the variable holds.
pub(super) fn secret_from_file_or_env(
    file: Option<&Path>,
    name: &str,
) -> anyhow::Result<Option<Zeroizing<String>>> {
    match file {
        Some(file) => read_secret(file).map(Some),
        None => Ok(env_var(name).map(|text| trim_newline(&Zeroizing::new(text)))),
    }
}

fn trim_newline(text: &str) -> Zeroizing<String> {
    Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// What a person types twice at the terminal.
pub(super) fn prompt_new_password(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let password = prompt_password(prompt)?;
    if password != prompt_password("Confirm password: ")? {
        bail!("the passwords do not match; nothing was changed");
    }
    Ok(password)
}

/// What a person types at the terminal, which does not show it.
pub(super) fn prompt_password(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let Ok(terminal) = File::options().read(true).write(true).open("/dev/tty") else {
        bail!("cannot prompt for a password without a terminal; use --password-file");
    };
    // Echo goes off before the prompt appears, or a script that types at once would expose the password.
    // The `rpassword` crate (8.0) prompts first. After Ctrl-C the shell restores the terminal.
    let original = tcgetattr(&terminal)?;
    let mut silent = original.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;
    let mut text = Zeroizing::new(String::new());
    let written = (&terminal).write_all(prompt.as_bytes());
    let read = written.and_then(|()| BufReader::new(&terminal).read_line(&mut text));
    tcsetattr(&terminal, OptionalActions::Now, &original)?;
    if read? == 0 {
        bail!("no password was entered");
    }
    Ok(trim_newline(&text))
}
