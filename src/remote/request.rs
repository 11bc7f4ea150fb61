//! The request type for commands that send one request and print its response.

use super::broker::RemoteBroker;
use super::table::{Column, format_record, format_table};
use crate::exit::CliError;
use crate::process::print_stderr;
use crate::suggest;
use hyper::Method;
use serde_json::{Value, json};
use std::io::{IsTerminal as _, Write as _};

/// The number of items requested per page. All pages are fetched.
const PAGE_SIZE: usize = 100;

type Formatter = Box<dyn Fn(u16, &Value) -> String>;

/// A request and the formatter for its response.
pub(super) struct CliRequest {
    method: Method,
    path: String,
    body: Option<Value>,
    is_retryable: bool,
    is_list: bool,
    formatter: Formatter,
    /// The confirmation prompt to show first, if running on a terminal.
    prompt: Option<String>,
    /// Printed to standard error if the request succeeds.
    warnings: Vec<String>,
}

/// The `--yes` flag of commands that delete messages.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ConfirmFlags {
    /// Skip the confirmation prompt, which appears only on a terminal
    #[arg(long, short)]
    yes: bool,
}

/// Prompts for confirmation if running on a terminal, and fails unless the user confirms.
fn confirm(prompt: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Ok(());
    }
    write!(std::io::stderr(), "{prompt} [y/N] ")?;
    let mut input = String::new();
    std::io::stdin().read_line(&mut input)?;
    anyhow::ensure!(
        matches!(input.trim().to_lowercase().as_str(), "y" | "yes"),
        "aborted; nothing was deleted"
    );
    Ok(())
}

impl CliRequest {
    /// Creates a request. `formatter` turns the status and the body of the response into text.
    pub(super) fn new(
        method: Method,
        path: String,
        formatter: impl Fn(u16, &Value) -> String + 'static,
    ) -> Self {
        // PUT is idempotent. DELETE is not safe to retry: the resource may have been recreated in
        // between, and the retry would delete the new one.
        let is_retryable = !matches!(method, Method::POST | Method::DELETE);
        Self {
            method,
            path,
            body: None,
            is_retryable,
            is_list: false,
            formatter: Box::new(formatter),
            prompt: None,
            warnings: Vec::new(),
        }
    }

    /// Creates a request that prints `message` on success.
    pub(super) fn with_message(method: Method, path: String, message: String) -> Self {
        Self::new(method, path, move |_, _| format!("{message}\n"))
    }

    /// Creates a PUT request that creates a resource, or succeeds if an identical one exists.
    pub(super) fn create(path: String, resource: String, body: Value) -> Self {
        let formatter = move |status, _: &Value| match status {
            201 => format!("{resource} created\n"),
            _ => format!("{resource} already exists with the same settings\n"),
        };
        Self::new(Method::PUT, path, formatter).with_body(body)
    }

    /// Creates a POST request for a resource whose id the broker assigns. The request is not
    /// retryable.
    pub(super) fn post(path: &str, fields: &'static [&'static str], body: Value) -> Self {
        Self::new(Method::POST, path.to_owned(), move |_, response| format_record(fields, response))
            .with_body(body)
    }

    /// Creates a GET request that prints the given fields of one resource.
    pub(super) fn get(path: String, fields: &'static [&'static str]) -> Self {
        Self::new(Method::GET, path, move |_, response| format_record(fields, response))
    }

    /// Creates a GET request that prints all pages of a list as a table. `path` may include a query
    /// string.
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

    pub(super) fn with_warnings(self, warnings: Vec<String>) -> Self {
        Self { warnings, ..self }
    }

    /// Sets whether the request is retried when its outcome is unknown, overriding the default of
    /// its method.
    pub(super) fn retryable(self, is_retryable: bool) -> Self {
        Self { is_retryable, ..self }
    }

    /// Requires confirmation on a terminal, unless `--yes` was given.
    pub(super) fn with_confirmation(self, confirm_flags: ConfirmFlags, prompt: String) -> Self {
        Self { prompt: (!confirm_flags.yes).then_some(prompt), ..self }
    }

    /// Sends the request, then prints and returns the response.
    pub(super) async fn execute(self, broker: &mut RemoteBroker) -> Result<Value, CliError> {
        let Self { method, path, body, is_retryable, is_list, formatter, prompt, warnings } = self;
        prompt.as_deref().map_or(Ok(()), confirm)?;
        let call = broker.call_json(method, &path, body.as_ref(), is_retryable);
        let (status, mut response) = call.await?;
        if is_list {
            response = fetch_all_pages(broker, &path, response).await?;
        }
        broker.print(&response, |response| formatter(status, response))?;
        for warning in warnings {
            print_stderr(&format!("warning: {}", suggest::complete_all(&warning)));
        }
        Ok(response)
    }
}

/// Returns all items of the list at `path`, which must have no query string.
pub(super) async fn fetch_items(
    broker: &mut RemoteBroker,
    path: &str,
) -> Result<Vec<Value>, CliError> {
    let path = format!("{path}?limit={PAGE_SIZE}");
    let (_, first) = broker.call_json(Method::GET, &path, None, true).await?;
    let list = fetch_all_pages(broker, &path, first).await?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

/// Returns the items of the `first` page and of all following pages.
async fn fetch_all_pages(
    broker: &mut RemoteBroker,
    path: &str,
    first: Value,
) -> Result<Value, CliError> {
    let mut items = Vec::new();
    let mut page = first;
    loop {
        if let Some(Value::Array(more)) = page.get_mut("items").map(Value::take) {
            items.extend(more);
        }
        // Cursors are URL-safe.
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
