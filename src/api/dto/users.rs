//! Users.

use super::objects::non_null_object;
use super::scalars::{Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_base::limits::QUOTA_MAX;
use tertulia_broker::{self as broker, Entry, Quota, QuotaChange};
use tertulia_protocol::record::{Quotas, User};

/// Characters of a password.
const PASSWORD: Constraint = Constraint::Text(8, 128);
/// The value of a quota.
const QUOTA: Constraint = Constraint::Number(0, QUOTA_MAX);

/// What a user may be beside a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// May do all that an owner may, and administer users.
    Admin,
}

/// A new user.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registration {
    /// The name, unique in the cluster; not `me`.
    pub username: String,
    /// 8 to 128 characters, and not the name.
    pub password: Secret,
    /// For the first administrator: the text of the file `setup-token` in the data folder of any node.
    /// Not needed on the machine of a node that listens on a loopback address.
    #[serde(default, deserialize_with = "non_null")]
    pub setup_token: Option<Secret>,
}

impl Validate for Registration {
    const BOUNDS: &'static [Bound] =
        &[bound("username", Constraint::UserName), bound("password", PASSWORD)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("username", Some(&self.username));
        violations.check_text::<Self>("password", Some(self.password.as_str()));
    }
}

/// Changes to a user: what is absent stays. Yourself: the password only, with `current_password`.
/// A new password, or `disabled`, ends the user's other sessions; a new password also the API keys.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserPatch {
    /// The new password: 8 to 128 characters, and not the name.
    #[serde(default, deserialize_with = "non_null")]
    pub password: Option<Secret>,
    /// The password until now; administrators changing others do without it.
    #[serde(default, deserialize_with = "non_null")]
    pub current_password: Option<Secret>,
    /// All roles from now on (administrators only).
    #[serde(default, deserialize_with = "non_null")]
    pub roles: Option<Vec<Role>>,
    /// Whether no credential of the user is accepted (administrators only).
    #[serde(default, deserialize_with = "non_null")]
    pub disabled: Option<bool>,
    /// With a new password: the user's API keys stay valid. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub keep_api_keys: Option<bool>,
    /// New quotas (administrators only). An absent one stays, and 0 removes one.
    #[serde(default, deserialize_with = "non_null_object")]
    pub quotas: Option<UserQuotas>,
}

/// Limits that an administrator has set for a user. Beyond one, requests are answered 429, with the quota's
/// name in `errors`.
#[derive(Debug, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserQuotas {
    /// Messages in all queues and topics that the user owns, whoever has sent them.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub messages: Option<i64>,
    /// Bytes of these messages.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// Queues and topics that the user owns.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub queues: Option<i64>,
    /// Requests and WebSocket frames in a second, at each node.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<i64>,
}

impl UserQuotas {
    /// In the order of [`Quota::ALL`].
    fn values(&self) -> [Option<i64>; 4] {
        [self.messages, self.bytes, self.queues, self.requests_per_second]
    }

    fn from_record(quotas: &Quotas) -> Self {
        let [messages, bytes, queues, requests_per_second] =
            Quota::ALL.map(|quota| quota.limit_in(quotas).map(to_i64));
        Self { messages, bytes, queues, requests_per_second }
    }
}

impl Validate for UserQuotas {
    const BOUNDS: &'static [Bound] = &[
        bound("messages", QUOTA),
        bound("bytes", QUOTA),
        bound("queues", QUOTA),
        bound("requests_per_second", QUOTA),
    ];

    fn validate(&self, violations: &mut Violations) {
        for (quota, value) in Quota::ALL.into_iter().zip(self.values()) {
            violations.check_number::<Self>(quota.name(), value);
        }
    }
}

/// What the queues and topics of a user hold. The count may be a second old.
#[derive(Debug, Object, Serialize)]
pub struct UserUsage {
    /// Messages, dead letters included.
    pub messages: i64,
    /// Bytes of these messages, as they are kept.
    pub bytes: i64,
    /// Queues and topics.
    pub queues: i64,
}

impl From<broker::Usage> for UserUsage {
    fn from(broker::Usage { messages, bytes, queues }: broker::Usage) -> Self {
        Self { messages: to_i64(messages), bytes: to_i64(bytes), queues: to_i64(queues) }
    }
}

fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl Validate for UserPatch {
    const MAY_BE_ABSENT: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("password", PASSWORD),
        bound("current_password", Constraint::Text(1, 128)),
        bound("roles", Constraint::Items(0, 1)),
    ];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("password", self.password.as_ref().map(Secret::as_str));
        violations.check_text::<Self>(
            "current_password",
            self.current_password.as_ref().map(Secret::as_str),
        );
        violations.check_count::<Self>("roles", self.roles.as_ref().map_or(0, Vec::len));
        violations.check_nested("quotas", self.quotas.as_ref());
    }
}

impl From<UserPatch> for broker::UserPatch {
    fn from(patch: UserPatch) -> Self {
        let to_plaintext = |secret: Secret| secret.as_str().to_owned();
        Self {
            password: patch.password.map(to_plaintext),
            current_password: patch.current_password.map(to_plaintext),
            admin: patch.roles.map(|roles| roles.contains(&Role::Admin)),
            disabled: patch.disabled,
            keep_api_keys: patch.keep_api_keys.unwrap_or(false),
            quotas: patch
                .quotas
                .map(|it| QuotaChange(it.values().map(|it| it.map(i64::unsigned_abs)))),
        }
    }
}

/// A user.
#[derive(Debug, Object, Serialize)]
pub struct UserView {
    /// The name.
    pub username: String,
    /// What the user is beside a user.
    pub roles: Vec<Role>,
    /// Whether no credential of the user is accepted.
    pub disabled: bool,
    /// The user's quotas; absent: there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotas: Option<UserQuotas>,
    /// What the user holds. Only from `get_user`, and from `get_current_user` if there are quotas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<UserUsage>,
    /// When the user was registered.
    pub created_at: Time,
    /// When the user was last changed.
    pub updated_at: Time,
    /// Names this version of the user, for `If-Match`.
    pub etag: String,
}

impl From<Entry<User>> for UserView {
    fn from(entry: Entry<User>) -> Self {
        let user = entry.value;
        Self {
            username: entry.name,
            roles: if user.admin { vec![Role::Admin] } else { Vec::new() },
            disabled: user.disabled,
            quotas: (user.quotas != Quotas::default())
                .then(|| UserQuotas::from_record(&user.quotas)),
            usage: None,
            created_at: Time(user.created_ms),
            updated_at: Time(user.updated_ms),
            etag: broker::etag(&entry.record),
        }
    }
}

page!(
    /// Users, by name.
    UserPage of UserView
);

/// What becomes of the queues of a user who is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum OwnedResources {
    /// The user is not deleted while there are any.
    Fail,
    /// They are deleted with the user.
    Delete,
    /// They go to `new_owner`.
    Transfer,
}
