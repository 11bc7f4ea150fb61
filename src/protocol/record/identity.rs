//! The values of the records that say who a client is: users, sessions and API keys.

use super::Permission;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tertulia_base::ids::{ApiKeyId, SessionId, UserId};

/// A user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The id. A user who is made anew under the same name gets another one.
    pub id: UserId,
    /// The password's scrypt hash as a PHC string.
    pub password: String,
    /// Rises with each new password, so that a remembered check dies with the old one [F21].
    pub password_version: u64,
    /// May do all that an owner may, and administer users.
    pub admin: bool,
    /// No credential of the user is accepted.
    pub disabled: bool,
    /// Wall time of the creation, in ms.
    pub created_ms: u64,
    /// Wall time of the last change, in ms.
    pub updated_ms: u64,
    /// Rises with each change that ends the user's sessions, in the same version: those that began
    /// before are over whether or not their own records are gone already.
    pub sessions_epoch: u64,
    /// A session of an earlier epoch that stays valid: the user set the new password in it.
    pub exempt_session: Option<SessionId>,
    /// Rises with each change that ends the user's API keys, as `sessions_epoch` does for sessions.
    pub keys_epoch: u64,
    /// The user registered with the setup token, or on the machine of a node: only such a user becomes the
    /// first administrator.
    pub is_trusted: bool,
    /// What the user may take at most.
    pub quotas: Quotas,
}

/// Limits that an administrator has set for one user; 0: there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas {
    /// Messages in all queues and topics that the user owns.
    pub messages: u64,
    /// Bytes of these messages.
    pub bytes: u64,
    /// Queues and topics that the user owns.
    pub queues: u64,
    /// Requests in a second, at each node.
    pub requests_per_second: u64,
}

impl User {
    /// Whether a session is this user's and was not ended by a change of the user. A session of a later epoch
    /// is valid: then this copy of the user's record is outdated.
    #[must_use]
    pub fn is_session_valid(&self, session: &Session) -> bool {
        let is_current =
            session.epoch >= self.sessions_epoch || self.exempt_session == Some(session.id);
        session.user == self.id && is_current
    }

    /// Whether an API key is this user's and was not ended by a new password.
    #[must_use]
    pub fn is_key_valid(&self, key: &ApiKey) -> bool {
        key.user == self.id && key.epoch >= self.keys_epoch
    }
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // No password hash in logs.
        f.debug_struct("User").field("id", &self.id).field("admin", &self.admin).finish()
    }
}

/// A session: its token is known to the client alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Its public name, and that of its record: the keyed hash of its token.
    pub id: SessionId,
    /// The user it belongs to.
    pub user: UserId,
    /// The user's name when the session began: the user's record is found by it.
    pub user_name: String,
    /// Wall time of the login, in ms.
    pub created_ms: u64,
    /// Wall time of its end, in ms.
    pub expires_ms: u64,
    /// The address that logged in.
    pub address: String,
    /// The user's epoch of sessions at the login.
    pub epoch: u64,
    /// The session is accepted only from `address`.
    pub is_address_bound: bool,
    /// The run of the kernel in which the login was made (`Clock::kernel_boot_id`).
    pub kernel_boot_id: u64,
    /// The end by that kernel's boottime, in ms: for a node that has no other clock to compare its wall clock with.
    pub expires_boottime_ms: u64,
}

/// An API key: its secret is known to the client alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// Its public name, and that of its record: the keyed hash of its token.
    pub id: ApiKeyId,
    /// The user it belongs to.
    pub user: UserId,
    /// The user's name when the key was made.
    pub user_name: String,
    /// What the owner calls it.
    pub name: String,
    /// Wall time of its making, in ms.
    pub created_ms: u64,
    /// Wall time of its end, in ms; `None`: it has none.
    pub expires_ms: Option<u64>,
    /// It gives no other rights than these, and leaves identities alone; `None`: it gives all that
    /// its user has.
    pub scopes: Option<BTreeSet<Permission>>,
    /// The user's epoch of keys when it was made.
    pub epoch: u64,
}
