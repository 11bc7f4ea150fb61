//! Validates the request bodies of the REST API, and converts between the bodies and the broker's
//! types. `tertulia-api-types` defines the bodies, in modules with the same names.
//!
//! This module must not know about routes or authentication. A request body passes through
//! [`decode`] and then [`convert`], and every error becomes a [`problem`].
//!
//! Each request type declares its field constraints in a `BOUNDS` table. Validation and the OpenAPI
//! document both read that table, so they cannot diverge.

pub mod api_keys;
pub mod backup;
pub mod browse;
pub mod convert;
pub mod decode;
pub mod failures;
pub mod grants;
pub mod layout;
mod lenient;
pub mod lockouts;
pub mod messages;
pub mod mismatch;
pub mod move_tasks;
pub mod ok_to_stop;
pub mod operations;
pub mod problem;
pub mod problem_names;
pub mod publish;
pub mod queues;
pub mod reservations;
pub mod schedules;
pub mod search;
pub mod sessions;
pub mod settings;
pub mod settlements;
pub mod short_errors;
pub mod stats;
pub mod subscriptions;
pub mod topics;
pub mod users;
pub mod validate;
pub mod webhooks;
pub mod workers;

use poem_openapi::types::Type;
use tertulia_api_types as types;
use validate::{Bound, Validate};

/// Returns the schema name and field constraints of every request type that has constraints.
pub fn bounds() -> Vec<(String, &'static [Bound])> {
    fn entry<T: Validate + Type>() -> (String, &'static [Bound]) {
        (T::name().into_owned(), T::BOUNDS)
    }
    vec![
        entry::<types::users::Registration>(),
        entry::<types::users::UserPatch>(),
        entry::<types::users::UserQuotas>(),
        entry::<types::sessions::SessionRequest>(),
        entry::<types::api_keys::ApiKeyRequest>(),
        entry::<types::grants::GrantRequest>(),
        entry::<types::reservations::ReservationRequest>(),
        entry::<types::queues::TagChange>(),
        entry::<types::subscriptions::SubscriptionConfig>(),
        entry::<types::subscriptions::SubscriptionFilter>(),
        entry::<types::messages::SendRequest>(),
        entry::<types::messages::OutgoingMessage>(),
        entry::<types::messages::ReceiveRequest>(),
        entry::<types::browse::RedriveRequest>(),
        entry::<types::failures::RetryRequest>(),
        entry::<types::search::SearchRequest>(),
        entry::<types::workers::HeartbeatRequest>(),
        entry::<types::browse::MoveRequest>(),
        entry::<types::move_tasks::MoveTaskRequest>(),
        entry::<types::schedules::ScheduleConfig>(),
        entry::<types::schedules::ScheduleMessage>(),
        entry::<types::webhooks::WebhookConfig>(),
        entry::<types::subscriptions::FilterTestRequest>(),
        entry::<types::browse::RescheduleRequest>(),
        entry::<types::settlements::LeaseExtension>(),
        entry::<types::settlements::SettlementRequest>(),
        entry::<types::settlements::ExtendItem>(),
        entry::<types::settlements::ReleaseItem>(),
        entry::<types::layout::LayoutChangeRequest>(),
        entry::<types::backup::MessagesExportRequest>(),
        entry::<backup::MessagesImportRequest>(),
    ]
}
