//! Validation for backups, and the bodies that embed the backup format of `tertulia-protocol`.

use crate::dto::validate::{Bound, Constraint, Validate, Violations, bound};
use poem::http::Uri;
use poem_openapi::Object;
use poem_openapi::registry::{MetaSchema, MetaSchemaRef};
use serde::{Deserialize, Deserializer, Serialize};
use tertulia_api_types::backup::{DefinitionsExportRequest, MessagesExportRequest, StreamKind};
use tertulia_api_types::impl_schema;
use tertulia_api_types::messages::OutgoingMessage;
use tertulia_api_types::objects::{Strict, non_null, objects};
use tertulia_api_types::schemas::inline;
use tertulia_base::limits::{CRON_CHARS_MAX, KEY_CHARS_MAX};
use tertulia_broker::backup::{Content, Definitions, Message, PAGE_MESSAGES_MAX};
use tertulia_broker::schedules::ParentName;
use tertulia_protocol::message::trace::is_traceparent;

/// The largest integer that every JSON parser can represent.
const INTEGER_MAX: i64 = (1 << 53) - 1;

/// Returns the schema of an object in the format of a backup. That format is documented in one
/// place, `docs/operations/backup.md`, and clients need only pass it on.
fn exported_schema() -> MetaSchemaRef {
    let any = inline(MetaSchema::ANY);
    inline(MetaSchema { additional_properties: Some(Box::new(any)), ..MetaSchema::new("object") })
}

/// Applies the rules of a send to everything but the body, which the broker checks.
fn check_content(violations: &mut Violations, field: &str, content: &Content) {
    let message = OutgoingMessage {
        body: Some(String::new()),
        content_type: content.content_type.clone(),
        attributes: Some(content.attributes.clone()),
        attribute_types: Some(content.attribute_types.clone()),
        routing_key: content.routing_key.clone(),
        group_id: content.group_id.clone(),
        priority: Some(content.priority.into()),
        aws_trace_header: content.aws_trace_header.clone(),
        subject: content.subject.clone(),
        // The broker may have derived it, so the limits of a send do not apply.
        dedup_id: None,
        ..OutgoingMessage::default()
    };
    violations.check_nested(field, Some(&message));

    if !content.traceparent.as_deref().is_none_or(is_traceparent) {
        violations.add(&format!("{field}.traceparent"), "is malformed; remove it", "pattern");
    }
}

/// Checks only the form of a URL. Which hosts are allowed may differ from the exporting cluster.
fn is_webhook_url(text: &str) -> bool {
    let Ok(url) = text.parse::<Uri>() else { return false };
    let Some(authority) = url.authority() else { return false };
    let has_valid_port = authority.as_str() == authority.host() || url.port_u16() > Some(0);
    url.scheme_str() == Some("https")
        && has_valid_port
        && !(authority.host().is_empty() || authority.as_str().contains('@') || text.contains('#'))
}

#[derive(Serialize)]
pub struct ExportedDefinitions(pub Definitions);
impl_schema!(ExportedDefinitions, exported_schema());

impl<'de> Deserialize<'de> for ExportedDefinitions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Strict::deserialize(deserializer).map(|it| Self(it.0))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ExportedMessage(pub Message);
impl_schema!(ExportedMessage, exported_schema());

impl Validate for DefinitionsExportRequest {
    const IS_BODY_OPTIONAL: bool = true;

    fn validate(&self, _: &mut Violations) {}
}

/// A page of definitions.
#[derive(Object, Serialize)]
pub struct DefinitionsExport {
    /// Lists of `users`, `pattern_grants`, `api_keys`, `queues`, `topics`, `subscriptions` and
    /// `schedules`, as the backup guide describes them. Empty lists are omitted.
    pub definitions: ExportedDefinitions,
    /// The cluster's time, in milliseconds since 1970.
    pub time_ms: i64,
    /// Pass this value as `cursor` to get the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Definitions to create or update.
#[derive(Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefinitionsImportRequest {
    /// The definitions, in the form in which they are exported.
    pub definitions: ExportedDefinitions,
    /// Whether to only validate the definitions. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub dry_run: Option<bool>,
    /// Whether the definitions come from a backup. Reservations, `can_create` and the owner rules
    /// then do not apply. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub restore: Option<bool>,
}

impl Validate for DefinitionsImportRequest {
    fn validate(&self, violations: &mut Violations) {
        let Definitions { queues, subscriptions, schedules, .. } = &self.definitions.0;
        // A name identifies a definition better than its index, which depends on the batch.
        let path = |list: &str, name: &str, field: &str| {
            let name: String = name.chars().take(KEY_CHARS_MAX).collect();
            format!("definitions.{list}[{name:?}].{field}")
        };

        let queues = queues.iter().map(|it| ("queues", &it.name, &it.webhook));
        let subscriptions = subscriptions.iter().map(|it| ("subscriptions", &it.name, &it.webhook));
        for (list, name, webhook) in queues.chain(subscriptions) {
            if webhook.as_ref().is_some_and(|it| !is_webhook_url(&it.url)) {
                let message = "must be an https:// URL without credentials or a fragment";
                violations.add(&path(list, name, "webhook.url"), message, "pattern");
            }

            let header = webhook.as_ref().and_then(|it| it.authorization.as_deref()).unwrap_or("");
            let max = tertulia_base::limits::WEBHOOK_AUTHORIZATION_CHARS_MAX;
            if header.len() > max || !header.bytes().all(|it| matches!(it, b' '..=b'~')) {
                let message = format!("must consist of at most {max} printable ASCII characters");
                violations.add(&path(list, name, "webhook.authorization"), message, "pattern");
            }
        }

        // An import into 0.3 could store a longer expression, and its backup must still restore.
        let is_restore = self.restore == Some(true);
        for schedule in schedules {
            if !is_restore && schedule.cron.len() > CRON_CHARS_MAX {
                let message = format!("must have at most {CRON_CHARS_MAX} characters");
                violations.add(&path("schedules", &schedule.name, "cron"), message, "length");
            }

            check_content(
                violations,
                &path("schedules", &schedule.name, "message"),
                &schedule.message,
            );
        }
    }
}

/// Returns the broker's name for a queue or topic.
pub fn stream_name(kind: StreamKind, name: &str) -> ParentName<'_> {
    match kind {
        StreamKind::Queue => ParentName::Queue(name),
        StreamKind::Topic => ParentName::Topic(name),
    }
}

impl Validate for MessagesExportRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("name", Constraint::QueueName),
        bound("moved_since_ms", Constraint::Number(0, INTEGER_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("name", Some(&self.name));
        violations.check_number::<Self>("moved_since_ms", self.moved_since_ms);
    }
}

/// A page of messages.
#[derive(Object, Serialize, Deserialize)]
pub struct MessagesExport {
    /// The messages, oldest first. A page may be empty even if it is not the last.
    pub messages: Vec<ExportedMessage>,
    /// The user who owns the queue or topic. It changes if another user recreates the name. Omitted
    /// if the user was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Pass this value as `cursor` to get the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Messages to restore to a queue or topic.
#[derive(Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MessagesImportRequest {
    /// Whether to write to a queue or a topic.
    pub kind: StreamKind,
    /// The name of the queue or topic.
    pub name: String,
    /// Identifies the backup. Each index is stored only once per id.
    pub restore_id: String,
    /// The index of the first message, among all that are restored to this queue or topic.
    pub first_index: i64,
    /// The messages, in the form in which they are exported.
    #[serde(deserialize_with = "objects::<_, _, PAGE_MESSAGES_MAX>")]
    pub messages: Vec<ExportedMessage>,
}

impl Validate for MessagesImportRequest {
    const BOUNDS: &'static [Bound] = &[
        bound("name", Constraint::QueueName),
        bound("restore_id", Constraint::Text(1, KEY_CHARS_MAX)),
        bound("first_index", Constraint::Number(0, INTEGER_MAX)),
        bound("messages", Constraint::Items(0, PAGE_MESSAGES_MAX)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("name", Some(&self.name));
        violations.check_text::<Self>("restore_id", Some(&self.restore_id));
        violations.check_number::<Self>("first_index", Some(self.first_index));
        violations.check_count::<Self>("messages", self.messages.len());
        for (index, ExportedMessage(message)) in self.messages.iter().enumerate() {
            check_content(violations, &format!("messages[{index}].content"), &message.content);
        }
    }
}
