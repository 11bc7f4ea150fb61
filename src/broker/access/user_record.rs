//! Reads and drafts user records.

use crate::{BrokerError, BrokerResult};
use std::sync::Arc;
use tertulia_base::ids::{Generation, UserId};
use tertulia_base::names::UserName;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Kind, Record, RecordKey, RecordState, User, Value};

/// The hash of a user who has no password. No password matches it.
pub(crate) const NO_PASSWORD: &str = "!";

/// Returns the key of a user's record.
pub(crate) fn user_key(name: &UserName) -> RecordKey {
    RecordKey::new(Kind::User, name.as_str())
}

pub(crate) fn user_draft(generation: Generation, user: User) -> Draft {
    Draft { generation, state: RecordState::Live, value: Value::User(user) }
}

pub(crate) fn live_user(latest: Option<&Arc<Record>>) -> BrokerResult<(&Arc<Record>, &User)> {
    let latest = latest.ok_or(BrokerError::UserNotFound)?;
    Ok((latest, latest.user().ok_or(BrokerError::UserNotFound)?))
}

/// Like [`live_user`], but also fails if the name has since been reused by a user other than `id`.
pub(super) fn live_user_with_id(
    latest: Option<&Arc<Record>>,
    id: UserId,
) -> BrokerResult<(&Arc<Record>, &User)> {
    let (latest, user) = live_user(latest)?;
    if user.id != id {
        return Err(BrokerError::UserNotFound);
    }
    Ok((latest, user))
}

/// Parses a username from the request path.
pub(crate) fn parse_user_name(name: &str) -> BrokerResult<UserName> {
    UserName::parse(name).map_err(|e| BrokerError::invalid("path.username", "name", e.to_string()))
}
