//! What travels in bodies: one file per resource. A request's type carries its bounds as a table
//! (`BOUNDS`), which both the check and the document use, so that they cannot disagree.

pub mod api_keys;
pub mod browse;
pub mod grants;
pub mod layout;
pub mod messages;
pub mod objects;
pub mod operations;
pub mod publish;
pub mod queues;
pub mod scalars;
pub mod sessions;
pub mod settings;
pub mod settlements;
pub mod stats;
pub mod subscriptions;
pub mod topics;
pub mod users;
pub mod validate;

use poem_openapi::types::Type;
use serde::{Deserialize, Deserializer};
use validate::{Bound, Validate};

/// For optional request fields: absent is fine, null is not. `api::lenient` takes nulls out where they are allowed.
///
/// # Errors
/// When the value is not a `T`; null is none.
pub fn non_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// The bounds of every request's type, with its name in the document.
#[must_use]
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
        entry::<subscriptions::SubscriptionConfig>(),
        entry::<subscriptions::SubscriptionFilter>(),
        entry::<messages::SendRequest>(),
        entry::<messages::OutgoingMessage>(),
        entry::<messages::ReceiveRequest>(),
        entry::<browse::RedriveRequest>(),
        entry::<browse::MoveRequest>(),
        entry::<subscriptions::FilterTestRequest>(),
        entry::<browse::RescheduleRequest>(),
        entry::<settlements::LeaseExtension>(),
        entry::<settlements::ReleaseRequest>(),
        entry::<settlements::SettlementRequest>(),
        entry::<settlements::ExtendItem>(),
        entry::<settlements::ReleaseItem>(),
        entry::<layout::LayoutChangeRequest>(),
    ]
}

/// Defines a page of a list.
macro_rules! page {
    ($(#[$doc:meta])* $name:ident of $item:ty) => {
        $(#[$doc])*
        #[derive(Debug, poem_openapi::Object, serde::Serialize)]
        pub struct $name {
            /// The items, in order.
            pub items: Vec<$item>,
            /// Asks for the next page as `cursor`; absent on the last one.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub next_cursor: Option<String>,
        }

        impl $name {
            /// A page of the broker's, item by item.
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

#[cfg(test)]
#[path = "bounds_tests.rs"]
mod tests;
