//! The names of queues and topics: completed by the shell, and suggested after a typo.

use super::super::Ends;
use super::super::serve::print;
use super::asking::RemoteBroker;
use bytes::Bytes;
use clap::Args;
use clap_complete::Shell;
use hyper::Method;
use serde_json::Value;
use std::time::Duration;
use tertulia_client::Call;

/// Edits up to which a name counts as a typo of another one.
const EDITS_MAX: usize = 2;

/// For bash. It wraps the function that completes verbs and flags.
const BASH: &str = r#"
_tertulia_names() {
    local word=${COMP_WORDS[COMP_CWORD]} names
    [[ $word == -* ]] || names=$("$1" names --word "$word" -- "${COMP_WORDS[@]:1:COMP_CWORD-1}" 2>/dev/null)
    if [[ -n $names ]]; then COMPREPLY=($names); else _tertulia "$@"; fi
}
complete -F _tertulia_names -o bashdefault -o default tertulia
"#;
const ZSH: &str = r#"
_tertulia_names() {
    local -a names=(${(f)"$($words[1] names --word=$PREFIX -- ${words[2,CURRENT-1]} 2>/dev/null)"})
    if (( $#names )); then compadd -a names; else _tertulia "$@"; fi
}
compdef _tertulia_names tertulia
"#;
const FISH: &str = r#"
complete -c tertulia -a '(tertulia names --word=(commandline -ct) -- (commandline -opc)[2..] 2>/dev/null)'
"#;

/// What a shell's completions need beside the verbs and flags, to complete names.
pub(in crate::cli) fn completion(shell: Shell) -> &'static str {
    match shell {
        Shell::Bash => BASH,
        Shell::Zsh => ZSH,
        Shell::Fish => FISH,
        _ => "",
    }
}

#[derive(Debug, Args)]
pub(super) struct NamesFlags {
    /// What is typed of the name so far
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    word: String,
    /// The words of the command line before it
    before: Vec<String>,
}

/// `tertulia names`: prints the names that may come next on a command line.
pub(super) async fn complete(broker: &mut RemoteBroker, flags: NamesFlags) -> Result<(), Ends> {
    let before: Vec<&str> = flags.before.iter().map(String::as_str).collect();
    let kind = match before[..] {
        ["queue" | "topic", "create" | "list"] => return Ok(()),
        [
            "send" | "receive" | "ack" | "release" | "extend" | "browse" | "redrive" | "reschedule"
            | "purge",
        ]
        | ["queue", _] => "queues",
        ["publish"] | ["topic" | "subscription", _] => "topics",
        _ => return Ok(()),
    };
    if !flags.word.is_empty() && super::words::name(&flags.word).is_err() {
        return Ok(());
    }
    print(
        list(broker, kind, &flags.word)
            .await
            .iter()
            .map(|name| format!("{name}\n"))
            .collect::<String>(),
    )
}

/// Says which queue or topic a request to `path` did not find, and which one was probably meant.
pub(super) async fn hint(broker: &mut RemoteBroker, code: &str, path: &str) -> Option<String> {
    let kind = code.strip_suffix("-not-found").filter(|kind| matches!(*kind, "queue" | "topic"))?;
    let name = path.strip_prefix(&format!("/v1/{kind}s/"))?.split(['/', '?']).next()?;
    let names = list(broker, &format!("{kind}s"), "").await;
    let edits = names.iter().map(|other| (strsim::osa_distance(name, other), other));
    Some(match edits.min().filter(|(edits, _)| *edits <= EDITS_MAX) {
        Some((_, meant)) => format!("no {kind} is called {name}: did you mean {meant}?"),
        None => format!("no {kind} is called {name}: `tertulia {kind} create {name}` makes it"),
    })
}

/// The first page of the names that begin so; none if the broker does not tell.
async fn list(broker: &mut RemoteBroker, kind: &str, prefix: &str) -> Vec<String> {
    let path = format!("/v1/{kind}?limit=500&prefix={prefix}");
    let answer =
        broker.ask(&Call::new(Method::GET, &path, Bytes::new()), true, Duration::ZERO).await;
    let page: Value =
        answer.ok().and_then(|it| serde_json::from_slice(&it.body).ok()).unwrap_or_default();
    let items = page["items"].as_array().into_iter().flatten();
    items.filter_map(|item| item["name"].as_str().map(str::to_owned)).collect()
}
