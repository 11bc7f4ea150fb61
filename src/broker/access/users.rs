//! Users: their records, their passwords, and which of them are administrators.

use super::Access;
use super::quotas::QuotaChange;
use crate::RegistrationPolicy;
use crate::audit::{Act, OK, note_refused};
use crate::cursors::{List, page_limit};
use crate::records::Step;
use crate::{
    BrokerResult, Caller, Credential, Entry, Fault, Page, Refusal, RequestOrigin, check_if_match,
};
use std::net::IpAddr;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::{Generation, SessionId, UserId};
use tertulia_base::names::UserName;
use tertulia_base::shares::network_of;
use tertulia_metadata::Draft;
use tertulia_protocol::record::{Kind, Quotas, Record, RecordKey, RecordState, User, Value};
use tokio::time::timeout;

/// Characters of a password: `PASSWORD_CHARS.0` to `PASSWORD_CHARS.1`.
const PASSWORD_CHARS: (usize, usize) = (8, 128);
/// How long a request waits for the records of ended credentials to be freed.
const CLEARING_TIME: Duration = Duration::from_secs(1);
/// The refusal when too many passwords wait to be hashed.
pub(super) const HASHERS_BUSY: Refusal =
    Refusal::Overloaded { why: "too many passwords are being checked" };

/// What is to change of a user; what is absent stays.
#[derive(Clone, Default)]
pub struct UserPatch {
    /// A new password.
    pub password: Option<String>,
    /// The current password: required when users change their own.
    pub current_password: Option<String>,
    /// Whether the user is an administrator.
    pub admin: Option<bool>,
    /// Whether no credential of the user is accepted.
    pub disabled: Option<bool>,
    /// A new password leaves the user's API keys valid.
    pub keeps_api_keys: bool,
    /// New quotas.
    pub quotas: Option<QuotaChange>,
}

/// What a new user is from its first moment on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserStanding {
    /// A user, and nothing else.
    Plain,
    /// It becomes the first administrator, if the cluster has none.
    Trusted,
    Admin,
}

impl Access {
    /// A live user's name.
    #[must_use]
    pub fn user_name(&self, id: UserId) -> Option<String> {
        self.catalog.user_by_id(id).map(|(name, _)| name.to_string())
    }

    /// Makes a user. The first one that registers on the machine of a node administers the cluster, unless
    /// an administrator is configured.
    ///
    /// # Errors
    /// `RegistrationClosed`, `RateLimited` by address, `Invalid`, `NameTaken`, `Overloaded`,
    /// `NotEnoughReplicas`.
    pub async fn register(
        &self,
        by: Option<&Caller>,
        origin: impl Into<RequestOrigin>,
        name: &str,
        password: &str,
    ) -> BrokerResult<Entry<User>> {
        self.register_with(None, by, origin.into(), name, password).await
    }

    /// [`Self::register`]; with the setup token, the first administrator registers from anywhere.
    ///
    /// # Errors
    /// As [`Self::register`], and `SetupTokenRefused`.
    pub async fn register_with(
        &self,
        setup_token: Option<&str>,
        by: Option<&Caller>,
        origin: RequestOrigin,
        name: &str,
        password: &str,
    ) -> BrokerResult<Entry<User>> {
        let registered = self.try_register(setup_token, by, &origin, name, password).await;
        if let Err(refusal) = &registered {
            note_refused("register", name, refusal, &origin);
        }
        registered
    }

    async fn try_register(
        &self,
        setup_token: Option<&str>,
        by: Option<&Caller>,
        origin: &RequestOrigin,
        name: &str,
        password: &str,
    ) -> BrokerResult<Entry<User>> {
        let by_admin = by.is_some_and(|by| self.is_admin(by));
        let is_open = match self.settings.registration {
            RegistrationPolicy::Auto => origin.is_local,
            RegistrationPolicy::Open => true,
            RegistrationPolicy::Closed => false,
        };
        match setup_token {
            Some(token) => self.check_setup_token(token).await?,
            None if is_open || by_admin => {}
            None => return Err(Refusal::RegistrationClosed),
        }
        let name = new_user(name, password)?;
        if !by_admin {
            self.registrations.take(&network_of(origin.address), self.clock.boottime_ms())?;
        }
        let is_trusted = setup_token.is_some() || origin.is_local;
        let standing = if is_trusted { UserStanding::Trusted } else { UserStanding::Plain };
        self.create_user(&name, password, standing, origin.address).await?;
        let actor = by.map_or(name.as_str(), |by| by.name.as_str());
        let object = ("user", name.as_str());
        Act { event: "register", actor, object, outcome: OK, detail: "" }.note(origin);
        self.appoint_first_admin().await?;
        if !is_open && !by_admin {
            self.remove_unless_first(&name).await?;
        }
        let record = self.catalog.user(&name).ok_or(Refusal::UserNotFound)?;
        entry(&name, record)
    }

    /// A user, for itself or an administrator; `me` is the caller.
    ///
    /// # Errors
    /// `Forbidden` for others, whether or not the user exists; `Invalid`, `UserNotFound`.
    pub async fn get_user(&self, by: &Caller, name: &str) -> BrokerResult<Entry<User>> {
        let (name, record) = self.user_for(by, name, None).await?;
        entry(&name, record)
    }

    /// All users whose names begin with `prefix`, in the order of names, for administrators.
    ///
    /// # Errors
    /// `Forbidden`, `Invalid`.
    pub async fn list_users(
        &self,
        by: &Caller,
        prefix: &str,
        cursor: Option<&str>,
        limit: i32,
    ) -> BrokerResult<Page<Entry<User>>> {
        self.confirm_admin(by).await?;
        let limit = page_limit(limit)?;
        let parts: [&[u8]; 2] = [b"users", prefix.as_bytes()];
        let list = List::new(&parts);
        let after = list.after(&self.keys, cursor)?;
        let all = |_: &RecordKey, _: &Record| true;
        let prefix = prefix.as_bytes();
        let found = self.catalog.page(Kind::User, prefix, after.as_deref(), limit + 1, &all);
        let entries = found.into_iter().filter_map(|(key, record)| {
            let name = UserName::parse(std::str::from_utf8(&key.name).ok()?).ok()?;
            entry(&name, record).ok()
        });
        let name = |entry: &Entry<User>| entry.name.clone().into_bytes();
        Ok(list.page(&self.keys, entries.collect(), limit, name))
    }

    /// Changes a user. A user may change its own password, knowing the old one; an administrator
    /// may change all. A new password and `disabled` end the user's sessions, but not the one that
    /// a user changes its own password from. A new password also ends the API keys, unless they are kept.
    ///
    /// # Errors
    /// `Forbidden` (also for the last administrator, who stays one), `UserNotFound`, `Invalid`,
    /// `PreconditionFailed`, `RateLimited`, `Overloaded`, `NotEnoughReplicas`.
    pub async fn update_user(
        &self,
        by: &Caller,
        name: &str,
        patch: UserPatch,
        if_match: Option<&str>,
    ) -> BrokerResult<Entry<User>> {
        if patch.admin.is_some() || patch.disabled.is_some() || patch.quotas.is_some() {
            self.confirm_admin(by).await?;
        }
        let (name, record) = self.user_for(by, name, if_match).await?;
        let id = record.user().ok_or(Refusal::UserNotFound)?.id;
        let known_version = self.check_current(by, &name, &record, &patch).await?;
        let password = match &patch.password {
            Some(password) => Some(self.hash(password, by.origin.address).await?),
            None => None,
        };
        // Only these changes can remove an administrator: a mere change of the password needs no lock.
        let _admins = match patch.admin.is_some() || patch.disabled.is_some() {
            true => Some(self.admins.lock().await),
            false => None,
        };
        let (mut ends_sessions, mut changed, mut before) = (false, false, None);
        let rule = |latest: Option<&Arc<Record>>| {
            let (latest, user) = live_user(latest)?;
            check_if_match(if_match, latest)?;
            // Hashing took a while: the name may be another user's by now, and the caller no administrator.
            if user.id != id {
                return Err(Refusal::UserNotFound);
            }
            if by.user != id {
                self.require_admin(by)?;
            }
            if known_version.is_some_and(|version| version != user.password_version) {
                return Err(wrong_password());
            }
            let mut next = self.patched(user, &patch, password.as_deref())?;
            ends_sessions = password.is_some() || (next.disabled && !user.disabled);
            changed = next != *user;
            before = Some(user.clone());
            if !changed {
                return Ok(Step::Keep(Arc::clone(latest)));
            }
            if ends_sessions {
                next.sessions_epoch += 1;
                next.spared = self.session_to_spare(by, user).filter(|_| !next.disabled);
            }
            let next = User { updated_ms: self.clock.wall_ms(), ..next };
            Ok(Step::Write(live(latest.generation, next)))
        };
        let record = self.records.alter(&user_key(&name), rule).await?;
        if let Some(before) = &before {
            self.keep_an_admin(&user_key(&name), before, &record).await?;
        }
        if changed {
            note_update(by, &name, &patch);
        }
        if ends_sessions && let Some(user) = record.user() {
            self.clear_ended(user).await;
        }
        entry(&name, record)
    }

    /// Frees the records of the sessions and API keys that a change of their user has ended.
    async fn clear_ended(&self, user: &User) {
        let is_ended = |record: &Record| {
            record.session().is_some_and(|session| !user.keeps(session))
                || record.api_key().is_some_and(|key| !user.keeps_key(key))
        };
        let all =
            self.catalog.sessions_of(user.id).into_iter().chain(self.catalog.api_keys_of(user.id));
        self.clear_away(all.filter(|(_, it)| is_ended(it)).map(|(key, _)| key).collect()).await;
    }

    /// Frees the records of a deleted user's sessions and API keys.
    pub(crate) async fn clear_credentials(&self, user: UserId) {
        let all = self.catalog.sessions_of(user).into_iter().chain(self.catalog.api_keys_of(user));
        self.clear_away(all.map(|(key, _)| key).collect()).await;
    }

    /// Frees the records of credentials that are no longer accepted. That takes long while a node is away
    /// [R42]: what is not done in time is swept later, or freed when the user has too many sessions.
    async fn clear_away(&self, keys: Vec<RecordKey>) {
        if !matches!(timeout(CLEARING_TIME, self.records.free_all(keys)).await, Ok(Ok(_))) {
            tracing::debug!("records of ended credentials are left to be swept");
        }
    }

    /// The user named in the path, if it has the version `if_match` and the caller may see and change it:
    /// itself, or any user for an administrator.
    pub(crate) async fn user_for(
        &self,
        by: &Caller,
        name: &str,
        if_match: Option<&str>,
    ) -> BrokerResult<(UserName, Arc<Record>)> {
        let name = if name == "me" { by.name.clone() } else { user_in_path(name)? };
        if name != by.name {
            self.confirm_admin(by).await?;
        }
        let judge = || {
            // The caller may have been deleted since it was authenticated, and its name taken by another user.
            self.catalog.user_by_id(by.user).ok_or(Refusal::Unauthenticated)?;
            let record = self.catalog.user(&name).ok_or(Refusal::UserNotFound)?;
            check_if_match(if_match, &record).map(|()| record)
        };
        let record = self.records.look_up(&[user_key(&name)], judge).await?;
        Ok((name, record))
    }

    pub(crate) async fn create_user(
        &self,
        name: &UserName,
        password: &str,
        standing: UserStanding,
        address: IpAddr,
    ) -> BrokerResult<()> {
        let key = user_key(name);
        let require_free = |latest: Option<&Arc<Record>>| match latest {
            Some(record) if record.state != RecordState::Free => {
                Err(Refusal::NameTaken { what: "user" })
            }
            _ => Ok(()),
        };
        // Checked before the expensive hash.
        self.records
            .look_up(from_ref(&key), || require_free(self.catalog.get(&key).as_ref()))
            .await?;
        let password = self.hash(password, address).await?;
        let rng = &*self.rng;
        let (id, now_ms) = (UserId::random(rng), self.clock.wall_ms());
        let rule = |latest: Option<&Arc<Record>>| {
            require_free(latest)?;
            let user = User {
                id,
                password: password.clone(),
                password_version: 1,
                admin: standing == UserStanding::Admin,
                disabled: false,
                created_ms: now_ms,
                updated_ms: now_ms,
                sessions_epoch: 0,
                spared: None,
                keys_epoch: 0,
                is_trusted: standing != UserStanding::Plain,
                quotas: Quotas::default(),
            };
            Ok(Step::Write(live(Generation::random(rng), user)))
        };
        self.records.alter(&key, rule).await.map(|_| ())
    }

    /// Checks the new password in the patch, and the current one if users change their own. Answers the
    /// version of the password that the current one matched.
    async fn check_current(
        &self,
        by: &Caller,
        name: &UserName,
        record: &Record,
        patch: &UserPatch,
    ) -> BrokerResult<Option<u64>> {
        let Some(password) = &patch.password else { return Ok(None) };
        check_password_rule(name.as_str(), password)
            .map_err(|fault| Refusal::Invalid(vec![fault]))?;
        let user = record.user().ok_or(Refusal::UserNotFound)?;
        if user.id != by.user {
            return Ok(None);
        }
        let Some(current) = &patch.current_password else {
            let message = "changing the own password needs the current one";
            return Err(Refusal::invalid("current_password", "required", message));
        };
        match self.check_password(name.as_str(), current, &by.origin, "set_password").await {
            Ok(_) => Ok(Some(user.password_version)),
            Err(Refusal::BadCredentials) => Err(wrong_password()),
            Err(refusal) => Err(refusal),
        }
    }

    async fn hash(&self, password: &str, address: IpAddr) -> BrokerResult<String> {
        let _turn = self.hashing.take(address).await?;
        self.passwords.hash(password).await.map_err(|_| HASHERS_BUSY)
    }

    fn patched(&self, user: &User, patch: &UserPatch, hash: Option<&str>) -> BrokerResult<User> {
        let mut next = user.clone();
        next.admin = patch.admin.unwrap_or(user.admin);
        next.disabled = patch.disabled.unwrap_or(user.disabled);
        if let Some(hash) = hash {
            hash.clone_into(&mut next.password);
            next.password_version += 1;
            // Whoever knew the old password may have made a key.
            next.keys_epoch += u64::from(!patch.keeps_api_keys);
        }
        next.quotas = patch.quotas.map_or(user.quotas, |change| change.over(user.quotas));
        if !next.admin || next.disabled {
            self.require_another_admin(user)?;
        }
        Ok(next)
    }

    /// The session from which a user changes its own password, if it is still valid.
    fn session_to_spare(&self, by: &Caller, user: &User) -> Option<SessionId> {
        let Credential::Session { key, .. } = &by.credential else { return None };
        let record = self.catalog.live(key)?;
        record.session().filter(|session| user.keeps(session)).map(|session| session.id)
    }
}

/// The key of a user's record.
pub(crate) fn user_key(name: &UserName) -> RecordKey {
    RecordKey::new(Kind::User, name.as_str())
}

/// A user's name from the path.
pub(crate) fn user_in_path(name: &str) -> BrokerResult<UserName> {
    UserName::parse(name).map_err(|e| Refusal::invalid("path.username", "name", e.to_string()))
}

pub(crate) fn live(generation: Generation, user: User) -> Draft {
    Draft { generation, state: RecordState::Live, value: Value::User(user) }
}

pub(crate) fn live_user(latest: Option<&Arc<Record>>) -> BrokerResult<(&Arc<Record>, &User)> {
    let latest = latest.ok_or(Refusal::UserNotFound)?;
    Ok((latest, latest.user().ok_or(Refusal::UserNotFound)?))
}

fn entry(name: &UserName, record: Arc<Record>) -> BrokerResult<Entry<User>> {
    let value = record.user().ok_or(Refusal::UserNotFound)?.clone();
    Ok(Entry { name: name.to_string(), record, value })
}

/// Notes what an update changed, each kind of change by its own name.
fn note_update(by: &Caller, name: &UserName, patch: &UserPatch) {
    let object = ("user", name.as_str());
    if patch.password.is_some() {
        by.note("set_password", object, "");
    }
    let flag = |what: &str, given: Option<bool>| given.map(|yes| format!("{what}={yes}"));
    let flags = [
        flag("admin", patch.admin),
        flag("disabled", patch.disabled),
        patch.quotas.map(|it| it.words()),
    ];
    let flags = flags.into_iter().flatten().collect::<Vec<_>>().join(" ");
    if !flags.is_empty() {
        by.note("update_user", object, &flags);
    }
}

fn wrong_password() -> Refusal {
    Refusal::invalid("current_password", "wrong", "this is not the current password")
}

pub(crate) fn new_user(name: &str, password: &str) -> BrokerResult<UserName> {
    let parsed = UserName::parse(name);
    let bad_name = parsed.clone().err().map(|e| Fault::new("username", "name", e.to_string()));
    let bad_password = check_password_rule(name, password).err();
    match parsed {
        Ok(name) if bad_password.is_none() => Ok(name),
        _ => Err(Refusal::Invalid(bad_name.into_iter().chain(bad_password).collect())),
    }
}

fn check_password_rule(name: &str, password: &str) -> Result<(), Fault> {
    let (least, most) = PASSWORD_CHARS;
    if !(least..=most).contains(&password.chars().count()) {
        let message = format!("a password has {least} to {most} characters");
        return Err(Fault::new("password", "length", message));
    }
    if password == name {
        return Err(Fault::new("password", "same-as-name", "the password is not the name"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
