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
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// The file's line (`-`: that of standard input).
pub(super) fn secret_of(file: &Path) -> anyhow::Result<Zeroizing<String>> {
    let text = if file.as_os_str() == "-" {
        std::io::read_to_string(std::io::stdin()).context("standard input")
    } else {
        std::fs::read_to_string(file).with_context(|| file.display().to_string())
    };
    Ok(line(&Zeroizing::new(text?)))
}

/// The file's line, or else what the variable holds.
pub(super) fn secret_in(
    file: Option<&Path>,
    name: &str,
) -> anyhow::Result<Option<Zeroizing<String>>> {
    match file {
        Some(file) => secret_of(file).map(Some),
        None => Ok(variable(name).map(|text| line(&Zeroizing::new(text)))),
    }
}

fn line(text: &str) -> Zeroizing<String> {
    Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// What a person types twice at the terminal.
pub(super) fn typed_twice(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let password = typed(prompt)?;
    if password != typed("Once more: ")? {
        bail!("these are two passwords; nothing was changed");
    }
    Ok(password)
}

/// What a person types at the terminal, which does not show it.
pub(super) fn typed(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let Ok(terminal) = File::options().read(true).write(true).open("/dev/tty") else {
        bail!("there is no terminal to ask for the password; see --password-file");
    };
    // Echo goes off before the prompt appears, or a script that types at once would expose the password.
    // The `rpassword` crate (8.0) prompts first. After Ctrl-C the shell restores the terminal.
    let before = tcgetattr(&terminal)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;
    let mut text = Zeroizing::new(String::new());
    let asked = (&terminal).write_all(prompt.as_bytes());
    let read = asked.and_then(|()| BufReader::new(&terminal).read_line(&mut text));
    tcsetattr(&terminal, OptionalActions::Now, &before)?;
    if read? == 0 {
        bail!("no password was given");
    }
    Ok(line(&text))
}
