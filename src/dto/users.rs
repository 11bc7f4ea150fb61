//! Request and response types for users.

use super::objects::non_null_object;
use super::scalars::{Secret, Time};
use super::validate::{Bound, Constraint, Validate, Violations, bound};
use super::{non_null, page};
use poem_openapi::{Enum, Object};
use serde::{Deserialize, Serialize};
use tertulia_base::limits::QUOTA_MAX;
use tertulia_broker::{self as broker, Caller, Credential, Entry, Quota, QuotaChange};
use tertulia_protocol::record::{Quotas, User};

/// The valid length of a password, in characters.
const PASSWORD_LENGTH: Constraint = Constraint::Text(8, 128);
/// The valid range of a quota.
const QUOTA_RANGE: Constraint = Constraint::Number(0, QUOTA_MAX);

/// A role that gives a user additional privileges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// An administrator, who has an owner's permissions on every resource and can manage users.
    Admin,
}

/// Parameters for registering a user.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registration {
    /// The username. It must be unique in the cluster and cannot be `me` or start with `oidc.`.
    pub username: String,
    /// The password: 8 to 128 characters, and different from the username.
    pub password: Secret,
    /// The token for registering the first administrator. It is in the `setup-token` file in the
    /// data directory of any node. It is not required for local requests to a node that listens on
    /// a loopback address.
    #[serde(default, deserialize_with = "non_null")]
    pub setup_token: Option<Secret>,
}

impl Validate for Registration {
    const BOUNDS: &'static [Bound] =
        &[bound("username", Constraint::UserName), bound("password", PASSWORD_LENGTH)];

    fn validate(&self, violations: &mut Violations) {
        violations.check_text::<Self>("username", Some(&self.username));
        violations.check_text::<Self>("password", Some(self.password.as_str()));
    }
}

/// Changes to a user. Omitted fields are left unchanged. On your own account you can change only
/// the password, which requires `current_password`. Changing the password or disabling the user
/// revokes the user's other sessions. Changing the password also revokes the user's API keys.
#[derive(Debug, Object, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserPatch {
    /// The new password: 8 to 128 characters, and different from the username.
    #[serde(default, deserialize_with = "non_null")]
    pub password: Option<Secret>,
    /// The current password. Not required when an administrator updates another user.
    #[serde(default, deserialize_with = "non_null")]
    pub current_password: Option<Secret>,
    /// Replaces the user's roles. Only administrators can set this field.
    #[serde(default, deserialize_with = "non_null")]
    pub roles: Option<Vec<Role>>,
    /// Whether to disable the user. All credentials of a disabled user are rejected. Only
    /// administrators can set this field.
    #[serde(default, deserialize_with = "non_null")]
    pub disabled: Option<bool>,
    /// Whether the user's API keys remain valid after a password change. Default: false.
    #[serde(default, deserialize_with = "non_null")]
    pub keep_api_keys: Option<bool>,
    /// The quotas to change. An omitted quota is left unchanged, and 0 removes a quota. Only
    /// administrators can set this field.
    #[serde(default, deserialize_with = "non_null_object")]
    pub quotas: Option<UserQuotas>,
}

/// Limits that an administrator has set for a user. A request that exceeds a quota fails with 429,
/// and `errors` names the quota.
#[derive(Debug, Object, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserQuotas {
    /// The maximum number of messages in all queues and topics that the user owns, regardless of
    /// the sender.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub messages: Option<i64>,
    /// The maximum total size of those messages, in bytes.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// The maximum number of queues, topics, subscriptions and schedules that the user can have.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub queues: Option<i64>,
    /// The maximum number of requests and WebSocket frames per second, enforced on each node
    /// separately.
    #[serde(default, deserialize_with = "non_null", skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<i64>,
}

impl UserQuotas {
    /// Returns the quotas in the order of [`Quota::ALL`].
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
        bound("messages", QUOTA_RANGE),
        bound("bytes", QUOTA_RANGE),
        bound("queues", QUOTA_RANGE),
        bound("requests_per_second", QUOTA_RANGE),
    ];

    fn validate(&self, violations: &mut Violations) {
        for (quota, value) in Quota::ALL.into_iter().zip(self.values()) {
            violations.check_number::<Self>(quota.name(), value);
        }
    }
}

/// A user's current resource usage. The values can be up to a second old.
#[derive(Debug, Object, Serialize)]
pub struct UserUsage {
    /// The number of messages in the user's queues and topics, including dead letters.
    pub messages: i64,
    /// The total stored size of those messages, in bytes.
    pub bytes: i64,
    /// The number of queues, topics, subscriptions and schedules that the user has.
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
    const IS_BODY_OPTIONAL: bool = true;
    const BOUNDS: &'static [Bound] = &[
        bound("password", PASSWORD_LENGTH),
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
            quotas: patch.quotas.map(|quotas| {
                QuotaChange(quotas.values().map(|limit| limit.map(i64::unsigned_abs)))
            }),
        }
    }
}

/// A user.
#[derive(Debug, Object, Serialize)]
pub struct UserView {
    /// The username.
    pub username: String,
    /// The user's roles. For an OIDC user, `get_current_user` returns the roles of the request's
    /// token, and other operations return none.
    pub roles: Vec<Role>,
    /// The kind of credential that authenticated the request: `password`, `session`, `api_key` or
    /// `token` (an OIDC token). New values may be added. Only `get_current_user` returns this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
    /// Whether the user is disabled. All credentials of a disabled user are rejected.
    pub disabled: bool,
    /// The user's quotas. Omitted if none are set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotas: Option<UserQuotas>,
    /// The user's resource usage. `get_user` always returns this field, and `get_current_user`
    /// returns it if the user has quotas. Other operations omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<UserUsage>,
    /// The time at which the user was registered.
    pub created_at: Time,
    /// The time at which the user was last updated.
    pub updated_at: Time,
    /// The current version of the user. Pass it in `If-Match` to make a request conditional.
    pub etag: String,
}

impl UserView {
    /// Adds what depends on the credential to the caller's own user.
    pub fn with_credential(mut self, caller: &Caller) -> Self {
        let kind = match &caller.credential {
            Credential::Password { .. } | Credential::Delegated => "password",
            Credential::Session { .. } => "session",
            Credential::ApiKey { .. } => "api_key",
            Credential::Token { claims } => {
                self.roles.extend(claims.is_admin.then_some(Role::Admin));
                "token"
            }
        };
        Self { credential: Some(kind.to_owned()), ..self }
    }
}

impl From<Entry<User>> for UserView {
    fn from(entry: Entry<User>) -> Self {
        let user = entry.value;
        Self {
            username: entry.name,
            roles: if user.admin { vec![Role::Admin] } else { Vec::new() },
            credential: None,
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
    /// A page of users, sorted by name.
    UserPage of UserView
);

/// How to handle the queues, topics and subscriptions that a user owns when deleting the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enum, Serialize, Deserialize)]
#[oai(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum OwnedResources {
    /// Fails if the user owns any resources.
    Fail,
    /// Deletes the resources with the user.
    Delete,
    /// Transfers the resources to `new_owner`.
    Transfer,
}
