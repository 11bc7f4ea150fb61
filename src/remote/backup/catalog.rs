//! The definitions of a cluster or a file, sorted by kind and name.

use super::definition::{Definition, Kind};
use super::{call, post};
use crate::broker::RemoteBroker;
use crate::exit::CliError;
use crate::table::to_json;
use anyhow::{Context as _, anyhow, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use tertulia_types::backup::DefinitionsExportRequest;

/// The number of definitions per import request, and per chunk of a backup.
const BATCH_SIZE: usize = 50;
/// How often the definitions are listed before the command gives up on a consistent list.
const LISTINGS_MAX: usize = 5;

/// The broker's response to an export of definitions.
#[derive(Deserialize)]
struct ExportPage {
    definitions: Value,
    time_ms: u64,
    next_cursor: Option<String>,
}

#[derive(Serialize)]
struct ImportRequest {
    definitions: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    dry_run: Option<bool>,
}

impl ImportRequest {
    async fn send(self, broker: &RemoteBroker) -> Result<(), CliError> {
        call(broker, &post("/v1/definitions/imports", &self)).await.map(drop)
    }
}

pub(super) type Key = (Kind, String);

#[derive(Clone, Default)]
pub(super) struct Catalog(pub(super) BTreeMap<Key, Definition>);

impl Catalog {
    /// Returns a cluster's definitions, and its time in ms from before it had listed them all.
    pub(super) async fn fetch(
        broker: &RemoteBroker,
        with_credentials: bool,
    ) -> Result<(Self, u64), CliError> {
        for _ in 0..LISTINGS_MAX {
            let mut catalog = Self::default();
            let mut request = DefinitionsExportRequest {
                include_credentials: Some(with_credentials),
                cursor: None,
            };
            let mut first_time_ms = None;
            let time_ms = loop {
                let page: ExportPage =
                    call(broker, &post("/v1/definitions/exports", &request)).await?.json()?;
                catalog.extend(page.definitions)?;
                let time_ms = *first_time_ms.get_or_insert(page.time_ms);
                request.cursor = page.next_cursor;
                if request.cursor.is_none() {
                    break time_ms;
                }
            };
            // A deletion between two pages can leave a reference to nothing.
            if catalog.0.values().all(|it| catalog.has_references_of(it)) {
                return Ok((catalog, time_ms));
            }
        }
        Err(anyhow!("users, queues or topics kept being deleted during the export; try again")
            .into())
    }

    /// Adds the definitions in an object of lists, in the form in which the broker exports them.
    pub(super) fn extend(&mut self, lists: Value) -> anyhow::Result<()> {
        let Value::Object(lists) = lists else { bail!("the definitions must be a JSON object") };
        for (list, definitions) in lists {
            let kind = Kind::ALL.into_iter().find(|it| it.list() == list);
            let kind =
                kind.with_context(|| format!("unknown list {list:?}; check the spelling"))?;
            let Value::Array(definitions) = definitions else { bail!("`{list}` must be a list") };
            for definition in definitions {
                let name = kind.identify(&definition);
                let label = format!("{} {name:?}", kind.name());
                let parsed = Definition::parse(kind, definition)
                    .with_context(|| format!("{label} is invalid"))?;
                if self.0.insert((kind, name), parsed).is_some() {
                    bail!("{label} is defined twice; remove one");
                }
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<&Definition> {
        self.0.get(&(kind, name.to_owned()))
    }

    /// Returns the names and definitions of one kind.
    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = (&str, &Definition)> {
        let entries =
            self.0.range((kind, String::new())..).take_while(move |(key, _)| key.0 == kind);
        entries.map(|((_, name), definition)| (name.as_str(), definition))
    }

    /// Returns the dead-letter queue of a queue or subscription, if it has one that exists.
    pub(super) fn dead_letter_queue<'a>(&self, definition: &'a Definition) -> Option<&'a str> {
        Some(definition.dead_letter_queue()).filter(|name| self.get(Kind::Queue, name).is_some())
    }

    fn has_references_of(&self, definition: &Definition) -> bool {
        let exists = |kind, name: &str| matches!(name, "" | "*") || self.get(kind, name).is_some();
        definition.users().iter().all(|name| exists(Kind::User, name))
            && definition.streams().all(|(kind, name)| exists(kind, name))
    }

    /// Returns all definitions as an object of lists.
    pub(super) fn to_lists(&self) -> Value {
        to_lists(self.0.iter())
    }

    /// Returns the definitions as several objects of lists, in the order of an import.
    pub(super) fn batches(&self) -> Vec<Value> {
        let entries: Vec<_> = self.0.iter().collect();
        entries.chunks(BATCH_SIZE).map(|batch| to_lists(batch.iter().copied())).collect()
    }

    /// Has the broker validate the definitions and the caller's role, without changing anything.
    pub(super) async fn validate(&self, broker: &RemoteBroker) -> Result<(), CliError> {
        ImportRequest { definitions: self.to_lists(), dry_run: Some(true) }.send(broker).await
    }

    pub(super) async fn import(&self, broker: &RemoteBroker) -> Result<(), CliError> {
        for batch in self.batches() {
            ImportRequest { definitions: batch, dry_run: None }.send(broker).await?;
        }
        Ok(())
    }
}

fn to_lists<'a>(entries: impl Iterator<Item = (&'a Key, &'a Definition)>) -> Value {
    let mut lists: BTreeMap<String, Vec<&Definition>> = BTreeMap::new();
    for ((kind, _), definition) in entries {
        lists.entry(kind.list()).or_default().push(definition);
    }
    to_json(&lists)
}
