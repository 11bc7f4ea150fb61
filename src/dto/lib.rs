//! The request and response bodies of the REST API, one module per resource, and its errors.
//!
//! This crate converts between JSON and the broker's types. It must not know about routes or
//! authentication. A request body passes through [`decode`], and every error becomes a [`problem`].
//!
//! Each request type declares its field constraints in a `BOUNDS` table. Validation and the OpenAPI
//! document both read that table, so they cannot diverge.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
// A problem is built only once per failed request, so boxing it would gain nothing.
#![allow(clippy::result_large_err)]

pub mod api_keys;
pub mod backup;
pub mod batch_item;
pub mod browse;
pub mod codes;
pub mod decode;
pub mod failures;
pub mod grants;
pub mod layout;
mod lenient;
pub mod messages;
pub mod move_tasks;
pub mod objects;
pub mod ok_to_stop;
pub mod operations;
pub mod problem;
pub mod problem_names;
pub mod publish;
pub mod queues;
pub mod scalars;
pub mod schedules;
pub mod sessions;
pub mod settings;
pub mod settlements;
pub mod stats;
pub mod subscriptions;
pub mod topics;
pub mod users;
pub mod validate;
pub mod webhooks;

use poem_openapi::types::Type;
use serde::{Deserialize, Deserializer};
use validate::{Bound, Validate};

/// Deserializes an optional request field that may be omitted but must not be null. `lenient`
/// strips nulls from the requests that allow them.
///
/// # Errors
/// Returns an error if the value is null or is not a valid `T`.
pub fn non_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Returns the schema name and field constraints of every request type that has constraints.
pub fn bounds() -> Vec<(String, &'static [Bound])> {
    fn entry<T: Validate + Type>() -> (String, &'static [Bound]) {
        (T::name().into_owned(), T::BOUNDS)
    }
    vec![
        entry::<users::Registration>(),
        entry::<users::UserPatch>(),
        entry::<users::UserQuotas>(),
        entry::<sessions::SessionRequest>(),
        entry::<api_keys::ApiKeyRequest>(),
        entry::<grants::GrantRequest>(),
        entry::<queues::TagChange>(),
        entry::<subscriptions::SubscriptionConfig>(),
        entry::<subscriptions::SubscriptionFilter>(),
        entry::<messages::SendRequest>(),
        entry::<messages::OutgoingMessage>(),
        entry::<messages::ReceiveRequest>(),
        entry::<browse::RedriveRequest>(),
        entry::<failures::RetryRequest>(),
        entry::<browse::MoveRequest>(),
        entry::<move_tasks::MoveTaskRequest>(),
        entry::<schedules::ScheduleConfig>(),
        entry::<schedules::ScheduleMessage>(),
        entry::<webhooks::WebhookConfig>(),
        entry::<subscriptions::FilterTestRequest>(),
        entry::<browse::RescheduleRequest>(),
        entry::<settlements::LeaseExtension>(),
        entry::<settlements::SettlementRequest>(),
        entry::<settlements::ExtendItem>(),
        entry::<settlements::ReleaseItem>(),
        entry::<layout::LayoutChangeRequest>(),
        entry::<backup::MessagesExportRequest>(),
        entry::<backup::MessagesImportRequest>(),
    ]
}

/// Defines the response type for one page of a list.
macro_rules! page {
    ($(#[$doc:meta])* $name:ident of $item:ty) => {
        $(#[$doc])*
        #[derive(Debug, poem_openapi::Object, serde::Serialize)]
        pub struct $name {
            /// The items on this page.
            pub items: Vec<$item>,
            /// Pass this value as `cursor` to get the next page. Omitted on the last page.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub next_cursor: Option<String>,
        }

        impl $name {
            /// Converts a page returned by the broker, mapping each item with `item`.
            pub fn from_page<T>(
                page: tertulia_broker::Page<T>,
                item: impl FnMut(T) -> $item,
            ) -> Self {
                let next_cursor = page.next;
                Self { items: page.items.into_iter().map(item).collect(), next_cursor }
            }
        }
    };
}
pub(crate) use page;
