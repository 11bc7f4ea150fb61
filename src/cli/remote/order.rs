//! Most verbs are one request, and a way to tell its answer.

use super::asking::RemoteBroker;
use super::table::{Column, record, table};
use crate::cli::exit::Ends;
use hyper::Method;
use serde_json::{Value, json};
use std::io::IsTerminal as _;

/// Items that are asked for at once, counted as they are; all pages are fetched.
const PAGE: usize = 100;

type Show = Box<dyn Fn(u16, &Value) -> String>;

/// One request, and how its answer is told.
pub(super) struct CliRequest {
    method: Method,
    path: String,
    body: Option<Value>,
    repeatable: bool,
    is_list: bool,
    show: Show,
    /// What a person at a terminal has to agree to first.
    question: Option<String>,
}

/// The flag of verbs that destroy messages.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Sure {
    /// Do not ask; without a terminal nobody is asked anyway
    #[arg(long, short)]
    yes: bool,
}

/// Asks the person at the terminal, if there is one, and fails unless the answer is yes.
fn confirm(question: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Ok(());
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    anyhow::ensure!(
        matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
        "nothing was deleted"
    );
    Ok(())
}

impl CliRequest {
    /// A request whose answer, by its status, is told by `show`.
    pub(super) fn new(
        method: Method,
        path: String,
        show: impl Fn(u16, &Value) -> String + 'static,
    ) -> Self {
        // A PUT comes to the same when it is made twice. What was deleted may have been made anew meanwhile:
        // a second DELETE would take that.
        let repeatable = !matches!(method, Method::POST | Method::DELETE);
        Self {
            method,
            path,
            body: None,
            repeatable,
            is_list: false,
            show: Box::new(show),
            question: None,
        }
    }

    /// A request that is told by these words once it is done.
    pub(super) fn done(method: Method, path: String, words: String) -> Self {
        Self::new(method, path, move |_, _| format!("{words}\n"))
    }

    /// Creates a thing, or finds that it is there as it is wanted.
    pub(super) fn create(path: String, what: String, body: Value) -> Self {
        let show = move |status, _: &Value| match status {
            201 => format!("{what} is created\n"),
            _ => format!("{what} is there already, and as you want it\n"),
        };
        Self::new(Method::PUT, path, show).with(body)
    }

    /// Makes a thing that has no name yet; never twice.
    pub(super) fn make(path: &str, fields: &'static [&'static str], body: Value) -> Self {
        Self::new(Method::POST, path.to_owned(), move |_, made| record(fields, made)).with(body)
    }

    /// Looks at one thing, field by field.
    pub(super) fn show(path: String, fields: &'static [&'static str]) -> Self {
        Self::new(Method::GET, path, move |_, answer| record(fields, answer))
    }

    /// Looks at all items of a list; the path may have a query.
    pub(super) fn list(path: &str, columns: &'static [Column]) -> Self {
        let and = if path.contains('?') { '&' } else { '?' };
        let show = move |_, answer: &Value| {
            let items = answer["items"].as_array().map_or(&[][..], Vec::as_slice);
            table(columns, items)
        };
        let order = Self::new(Method::GET, format!("{path}{and}limit={PAGE}"), show);
        Self { is_list: true, ..order }
    }

    pub(super) fn with(self, body: Value) -> Self {
        Self { body: Some(body), ..self }
    }

    /// Whether it may be made again though it may have had its effect, whatever the method says.
    pub(super) fn repeatable(self, repeatable: bool) -> Self {
        Self { repeatable, ..self }
    }

    /// Has a person at a terminal agree first, unless the flag says so already.
    pub(super) fn asking(self, sure: Sure, question: String) -> Self {
        Self { question: (!sure.yes).then_some(question), ..self }
    }

    /// Asks, and prints the answer; returns it.
    pub(super) async fn carry_out(self, broker: &mut RemoteBroker) -> Result<Value, Ends> {
        let Self { method, path, body, repeatable, is_list, show, question } = self;
        question.as_deref().map_or(Ok(()), confirm)?;
        let ask = broker.ask_json(method, &path, body.as_ref(), repeatable);
        let (status, mut answer) = ask.await?;
        if is_list {
            answer = whole_list(broker, &path, answer).await?;
        }
        broker.tell(&answer, |answer| show(status, answer))?;
        Ok(answer)
    }
}

/// The items of this page and of all after it.
async fn whole_list(broker: &mut RemoteBroker, path: &str, first: Value) -> Result<Value, Ends> {
    let (mut items, mut page) = (Vec::new(), first);
    loop {
        if let Some(Value::Array(more)) = page.get_mut("items").map(Value::take) {
            items.extend(more);
        }
        // A cursor is a word that needs no escaping.
        let Some(cursor) = page["next_cursor"].as_str() else {
            return Ok(json!({ "items": items }));
        };
        let next = format!("{path}&cursor={cursor}");
        page = broker.ask_json(Method::GET, &next, None, true).await?.1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_made_anew_is_not_deleted_twice() {
        let order = |method| CliRequest::done(method, String::new(), String::new());
        assert!(!order(Method::DELETE).repeatable && !order(Method::POST).repeatable);
        assert!(order(Method::PUT).repeatable && order(Method::GET).repeatable);
    }
}
