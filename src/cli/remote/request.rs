//! Most verbs are one request, and a way to tell its answer.

use super::broker::RemoteBroker;
use super::table::{Column, format_record, format_table};
use crate::cli::exit::CliError;
use hyper::Method;
use serde_json::{Value, json};
use std::io::IsTerminal as _;

/// Items that are asked for at once, counted as they are; all pages are fetched.
const PAGE_SIZE: usize = 100;

type Formatter = Box<dyn Fn(u16, &Value) -> String>;

/// One request, and how its answer is told.
pub(super) struct CliRequest {
    method: Method,
    path: String,
    body: Option<Value>,
    is_retryable: bool,
    is_list: bool,
    formatter: Formatter,
    /// What a person at a terminal has to agree to first.
    prompt: Option<String>,
}

/// The flag of verbs that destroy messages.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ConfirmFlags {
    /// Do not ask; without a terminal nobody is asked anyway
    #[arg(long, short)]
    yes: bool,
}

/// Asks the person at the terminal, if there is one, and fails unless the answer is yes.
fn confirm(prompt: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Ok(());
    }
    eprint!("{prompt} [y/N] ");
    let mut input = String::new();
    std::io::stdin().read_line(&mut input)?;
    anyhow::ensure!(
        matches!(input.trim().to_lowercase().as_str(), "y" | "yes"),
        "aborted; nothing was deleted"
    );
    Ok(())
}

impl CliRequest {
    /// A request whose answer, by its status, is told by `formatter`.
    pub(super) fn new(
        method: Method,
        path: String,
        formatter: impl Fn(u16, &Value) -> String + 'static,
    ) -> Self {
        // A PUT comes to the same when it is made twice. What was deleted may have been made anew meanwhile:
        // a second DELETE would take that.
        let is_retryable = !matches!(method, Method::POST | Method::DELETE);
        Self {
            method,
            path,
            body: None,
            is_retryable,
            is_list: false,
            formatter: Box::new(formatter),
            prompt: None,
        }
    }

    /// A request that is told by these words once it is done.
    pub(super) fn with_message(method: Method, path: String, message: String) -> Self {
        Self::new(method, path, move |_, _| format!("{message}\n"))
    }

    /// Creates a thing, or finds that it is there as it is wanted.
    pub(super) fn create(path: String, resource: String, body: Value) -> Self {
        let formatter = move |status, _: &Value| match status {
            201 => format!("{resource} created\n"),
            _ => format!("{resource} already exists with the same settings\n"),
        };
        Self::new(Method::PUT, path, formatter).with_body(body)
    }

    /// Makes a thing that has no name yet; never twice.
    pub(super) fn post(path: &str, fields: &'static [&'static str], body: Value) -> Self {
        Self::new(Method::POST, path.to_owned(), move |_, response| format_record(fields, response))
            .with_body(body)
    }

    /// Looks at one thing, field by field.
    pub(super) fn get(path: String, fields: &'static [&'static str]) -> Self {
        Self::new(Method::GET, path, move |_, response| format_record(fields, response))
    }

    /// Looks at all items of a list; the path may have a query.
    pub(super) fn list(path: &str, columns: &'static [Column]) -> Self {
        let separator = if path.contains('?') { '&' } else { '?' };
        let formatter = move |_, response: &Value| {
            let items = response["items"].as_array().map_or(&[][..], Vec::as_slice);
            format_table(columns, items)
        };
        let request =
            Self::new(Method::GET, format!("{path}{separator}limit={PAGE_SIZE}"), formatter);
        Self { is_list: true, ..request }
    }

    pub(super) fn with_body(self, body: Value) -> Self {
        Self { body: Some(body), ..self }
    }

    /// Whether it may be made again though it may have had its effect, whatever the method says.
    pub(super) fn retryable(self, is_retryable: bool) -> Self {
        Self { is_retryable, ..self }
    }

    /// Has a person at a terminal agree first, unless the flag says so already.
    pub(super) fn with_confirmation(self, confirm_flags: ConfirmFlags, prompt: String) -> Self {
        Self { prompt: (!confirm_flags.yes).then_some(prompt), ..self }
    }

    /// Asks, and prints the answer; returns it.
    pub(super) async fn execute(self, broker: &mut RemoteBroker) -> Result<Value, CliError> {
        let Self { method, path, body, is_retryable, is_list, formatter, prompt } = self;
        prompt.as_deref().map_or(Ok(()), confirm)?;
        let call = broker.call_json(method, &path, body.as_ref(), is_retryable);
        let (status, mut response) = call.await?;
        if is_list {
            response = fetch_all_pages(broker, &path, response).await?;
        }
        broker.print(&response, |response| formatter(status, response))?;
        Ok(response)
    }
}

/// The items of this page and of all after it.
async fn fetch_all_pages(
    broker: &mut RemoteBroker,
    path: &str,
    first: Value,
) -> Result<Value, CliError> {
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
        page = broker.call_json(Method::GET, &next, None, true).await?.1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_and_post_are_not_retryable_by_default() {
        let request = |method| CliRequest::with_message(method, String::new(), String::new());
        assert!(!request(Method::DELETE).is_retryable && !request(Method::POST).is_retryable);
        assert!(request(Method::PUT).is_retryable && request(Method::GET).is_retryable);
    }
}
