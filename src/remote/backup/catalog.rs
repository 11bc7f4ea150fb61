//! The definitions of a cluster or a file, as JSON objects sorted by kind and name.

use super::post_json;
use crate::broker::RemoteBroker;
use crate::exit::CliError;
use anyhow::{Context as _, anyhow, bail};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use tertulia_protocol::backup::Definitions;

/// The number of definitions per import request, and per chunk of a backup.
const BATCH_SIZE: usize = 50;
/// How often the definitions are listed before the command gives up on a consistent list.
const LISTINGS_MAX: usize = 5;

/// A kind of definition. Each refers only to earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    User,
    PatternGrant,
    ApiKey,
    Queue,
    Topic,
    Subscription,
    Schedule,
}

impl Kind {
    pub(super) const ALL: [Self; 7] = [
        Self::User,
        Self::PatternGrant,
        Self::ApiKey,
        Self::Queue,
        Self::Topic,
        Self::Subscription,
        Self::Schedule,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::PatternGrant => "pattern_grant",
            Self::ApiKey => "api_key",
            Self::Queue => "queue",
            Self::Topic => "topic",
            Self::Subscription => "subscription",
            Self::Schedule => "schedule",
        }
    }

    /// Returns the name of the list that holds this kind.
    pub(super) fn list(self) -> String {
        format!("{}s", self.name())
    }

    /// Returns the name that identifies a definition among those of its kind.
    fn identify(self, definition: &Value) -> String {
        let (prefix, fields): (_, &[&str]) = match self {
            Self::User | Self::Queue | Self::Topic => ("", &["name"]),
            Self::PatternGrant => ("", &["owner", "pattern", "grantee"]),
            Self::ApiKey => ("", &["id"]),
            Self::Subscription => ("", &["topic", "name"]),
            Self::Schedule if definition["topic"].is_null() => ("queues/", &["queue", "name"]),
            Self::Schedule => ("topics/", &["topic", "name"]),
        };
        let parts: Vec<_> = fields.iter().map(|it| definition[it].as_str().unwrap_or("")).collect();
        format!("{prefix}{}", parts.join("/"))
    }
}

pub(super) type Key = (Kind, String);

#[derive(Clone, Default)]
pub(super) struct Catalog(pub(super) BTreeMap<Key, Value>);

impl Catalog {
    /// Returns a cluster's definitions, and its time in ms from before it had listed them all.
    pub(super) async fn fetch(
        broker: &mut RemoteBroker,
        with_credentials: bool,
    ) -> Result<(Self, u64), CliError> {
        for _ in 0..LISTINGS_MAX {
            let mut catalog = Self::default();
            let mut time_ms = None;
            let mut request = json!({ "include_credentials": with_credentials });
            loop {
                let mut page = post_json(broker, "/v1/definitions/exports", &request).await?;
                catalog.extend(page["definitions"].take())?;
                time_ms = time_ms.or(page["time_ms"].as_u64());
                request["cursor"] = page["next_cursor"].take();
                if request["cursor"].is_null() {
                    break;
                }
            }
            // A deletion between two pages can leave a reference to nothing.
            if catalog.0.values().all(|it| catalog.has_references_of(it)) {
                return Ok((catalog, time_ms.context("the response has no `time_ms`")?));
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
                let parsed: Definitions = serde_json::from_value(json!({ &list: [definition] }))
                    .with_context(|| format!("{label} is invalid"))?;
                let normalized = serde_json::to_value(parsed)?[&list][0].take();
                if self.0.insert((kind, name), normalized).is_some() {
                    bail!("{label} is defined twice; remove one");
                }
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<&Value> {
        self.0.get(&(kind, name.to_owned()))
    }

    /// Returns the names and definitions of one kind.
    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = (&str, &Value)> {
        let entries =
            self.0.range((kind, String::new())..).take_while(move |(key, _)| key.0 == kind);
        entries.map(|((_, name), definition)| (name.as_str(), definition))
    }

    /// Returns the dead-letter queue of a queue or subscription, if it has one that exists.
    pub(super) fn dead_letter_queue<'a>(&self, definition: &'a Value) -> Option<&'a str> {
        let name = definition["settings"]["dead_letter_queue"].as_str();
        name.filter(|name| self.get(Kind::Queue, name).is_some())
    }

    fn has_references_of(&self, definition: &Value) -> bool {
        let exists = |kind, name: &str| matches!(name, "" | "*") || self.get(kind, name).is_some();
        let has = |(kind, pointer)| {
            definition.pointer(pointer).and_then(Value::as_str).is_none_or(|it| exists(kind, it))
        };
        let users = ["/owner", "/user", "/grantee", "/sender", "/webhook/creator"];
        let streams =
            [(Kind::Queue, "/queue"), (Kind::Queue, "/deliver_to"), (Kind::Topic, "/topic")];
        let mut grantees = definition["grants"].as_object().into_iter().flat_map(Map::keys);
        users.map(|it| (Kind::User, it)).into_iter().chain(streams).all(has)
            && grantees.all(|name| exists(Kind::User, name))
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

    pub(super) async fn import(&self, broker: &mut RemoteBroker) -> Result<(), CliError> {
        for batch in self.batches() {
            post_json(broker, "/v1/definitions/imports", &json!({ "definitions": batch })).await?;
        }
        Ok(())
    }
}

fn to_lists<'a>(entries: impl Iterator<Item = (&'a Key, &'a Value)>) -> Value {
    let mut lists: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for ((kind, _), definition) in entries {
        lists.entry(kind.list()).or_default().push(definition);
    }
    json!(lists)
}
