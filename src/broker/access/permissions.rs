//! Authorization. Everything is denied unless a rule in this module allows it.
//!
//! Start at `Access::allows`. `tertulia_api_common::operations` lists all operations, and a test
//! checks them against `tests/integration/binary/permissions.tsv`.

use super::Access;
use super::oidc::TokenClaims;
use super::user_record::user_key;
use crate::object::Object;
use crate::{BrokerError, BrokerResult, Caller, Credential};
use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;
use tertulia_base::boxed;
use tertulia_base::ids::{ApiKeyId, UserId};
use tertulia_base::names::QueueName;
use tertulia_protocol::record::{
    ApiKey, Grantee, KeyRole, Kind, Permission, RecordKey, Schedule, Session, Subscription, Topic,
    User,
};

/// The name of the one scope of API keys that is not a permission.
pub(crate) const METRICS_SCOPE: &str = "metrics";

/// Returns a permission's name in the API.
pub fn permission_name(permission: Permission) -> &'static str {
    match permission {
        Permission::Send => "send",
        Permission::Receive => "receive",
        Permission::Manage => "manage",
        Permission::Browse => "browse",
        Permission::Publish => "publish",
        Permission::Subscribe => "subscribe",
    }
}

/// Formats permissions for the audit log.
pub(crate) fn format_permissions(permissions: &BTreeSet<Permission>) -> String {
    permissions.iter().map(|permission| permission_name(*permission)).collect::<Vec<_>>().join(",")
}

/// A user on whose behalf the broker acts, without a credential.
#[derive(Clone, Copy)]
pub(crate) struct Delegator {
    pub(crate) user: UserId,
    /// Whether the user's administrator role is left out, as it was for the API key that set up
    /// the work.
    pub(crate) lacks_admin_role: bool,
}

impl From<&Subscription> for Delegator {
    fn from(subscription: &Subscription) -> Self {
        Self { user: subscription.owner, lacks_admin_role: subscription.lacks_admin_role }
    }
}

impl From<&Schedule> for Delegator {
    fn from(schedule: &Schedule) -> Self {
        Self { user: schedule.sender, lacks_admin_role: schedule.lacks_admin_role }
    }
}

impl From<&Caller> for Delegator {
    fn from(caller: &Caller) -> Self {
        Self { user: caller.user, lacks_admin_role: caller.is_non_admin_key() }
    }
}

/// An enabled user whose permissions are being checked.
#[derive(Clone, Copy)]
struct Principal<'a> {
    user: UserId,
    /// Whether the user has an owner's permissions on every object.
    is_admin: bool,
    /// The request's caller, or `None` if the broker acts on the user's behalf.
    caller: Option<&'a Caller>,
    /// The permissions that the principal is restricted to, if it is.
    scopes: Option<&'a BTreeSet<Permission>>,
}

impl Principal<'_> {
    /// Returns the grantees whose grants apply to the user.
    fn grantees(&self) -> [Grantee; 2] {
        [Grantee::Everyone, Grantee::User(self.user)]
    }
}

impl Access {
    /// Returns the principal of a request, or `None` if its user is disabled or deleted. This reads
    /// the user's current record, so a long poll can call it again to detect changes
    /// (LongPollsAreReauthorized).
    fn principal<'a>(&self, caller: &'a Caller) -> Option<Principal<'a>> {
        let has_role = self.with_caller(caller, |user| user.admin)?
            || caller.token().is_some_and(|claims| claims.is_admin);
        let is_admin = has_role && !caller.is_non_admin_key();
        Some(Principal {
            user: caller.user,
            is_admin,
            caller: Some(caller),
            scopes: caller.scopes(),
        })
    }

    /// Returns the principal that decides whose counts and settings a caller may read. With the
    /// `metrics` scope, any permission of the user suffices, so this must authorize nothing else.
    fn viewer<'a>(&self, caller: &'a Caller) -> Option<Principal<'a>> {
        let principal = self.principal(caller)?;
        if !caller.has_metrics_scope() {
            return Some(principal);
        }

        let is_monitor =
            matches!(caller.credential, Credential::ApiKey { role: KeyRole::Monitor, .. });
        let is_admin = principal.is_admin || (is_monitor && self.withholds_admin_role(caller));
        Some(Principal { is_admin, scopes: None, ..principal })
    }

    /// Returns whether the caller's user is an administrator, but its API key is not.
    fn withholds_admin_role(&self, caller: &Caller) -> bool {
        caller.is_non_admin_key() && self.with_caller(caller, |user| user.admin) == Some(true)
    }

    /// Returns the error for a request that an administrator could have made. That is `error`,
    /// unless only the caller's API key lacks the role.
    pub(crate) fn explain_denial(&self, caller: &Caller, error: BrokerError) -> BrokerError {
        if !self.withholds_admin_role(caller) {
            return error;
        }
        match error {
            BrokerError::Forbidden { required } => BrokerError::KeyIsNotAdmin { required },
            _ => BrokerError::KeyIsNotAdmin { required: "admin" },
        }
    }

    /// Returns whether the principal has at least one of the `wanted` permissions on the queue or
    /// topic called `name`. Every permission check ends here.
    ///
    /// The owner and administrators have all permissions. Other users have those in the object's
    /// grants, and in the matching pattern grants that its owner has stored or that their token
    /// carries. An API key's scopes, names and owner restrict the result.
    fn allows<T: Object>(
        &self,
        principal: &Principal<'_>,
        name: &str,
        object: &T,
        wanted: &[Permission],
    ) -> bool {
        let is_covered =
            |caller: &Caller| caller.covers(T::KIND, name) && caller.covers_owner(object.owner());
        if !principal.caller.is_none_or(is_covered) {
            return false;
        }

        let scopes = principal.scopes;
        let is_usable = |permission: &Permission| {
            wanted.contains(permission) && scopes.is_none_or(|scopes| scopes.contains(permission))
        };
        let mut usable = T::PERMISSIONS.iter().filter(|permission| is_usable(permission));
        if principal.is_admin || object.owner() == principal.user {
            return usable.next().is_some();
        }

        let suffices = |granted: &BTreeSet<Permission>| {
            usable.clone().any(|permission| granted.contains(permission))
        };
        let grantees = principal.grantees();
        let mut grants = grantees.iter().filter_map(|grantee| object.grants().get(grantee));
        grants.any(|grant| suffices(&grant.permissions))
            || self.has_pattern_grant(principal, name, object.owner(), suffices)
    }

    /// Returns whether the principal has a pattern grant on `owner`'s objects that matches `name`
    /// and whose permissions suffice. The grant may be stored, or carried by a token.
    fn has_pattern_grant(
        &self,
        principal: &Principal<'_>,
        name: &str,
        owner: UserId,
        suffices: impl Fn(&BTreeSet<Permission>) -> bool,
    ) -> bool {
        let Some((owner_name, record)) = self.catalog.user_by_id(owner) else { return false };
        let Some(owner) = record.user() else { return false };

        let grantees = principal.grantees();
        let stored = grantees
            .iter()
            .filter_map(|grantee| owner.pattern_grants.get(grantee))
            .flatten()
            .map(|(pattern, grant)| (pattern, &grant.permissions));

        let token = principal.caller.and_then(Caller::token);
        let mapped = token
            .iter()
            .flat_map(|claims| &claims.grants)
            .filter(|mapped| mapped.owner == owner_name)
            .map(|mapped| (&mapped.grant.pattern, &mapped.grant.permissions));

        stored
            .chain(mapped)
            .any(|(pattern, permissions)| pattern.matches(name) && suffices(permissions))
    }

    /// Returns the caller's permissions on the queue or topic called `name`.
    pub fn permissions_on<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
    ) -> BTreeSet<Permission> {
        let Some(principal) = self.principal(caller) else { return BTreeSet::new() };
        let permissions = T::PERMISSIONS.iter().copied();
        permissions.filter(|it| self.allows(&principal, name, object, from_ref(it))).collect()
    }

    /// Returns whether the caller has an owner's permissions on every object.
    pub(crate) fn has_admin_role(&self, caller: &Caller) -> bool {
        self.principal(caller).is_some_and(|it| it.is_admin)
    }

    /// Returns whether the caller would have a permission even without the administrator role.
    pub(crate) fn is_granted<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
        permission: Permission,
    ) -> bool {
        self.principal(caller).is_some_and(|principal| {
            self.allows(&Principal { is_admin: false, ..principal }, name, object, &[permission])
        })
    }

    /// Returns whether a user has a permission on a queue or topic, for operations that the broker
    /// performs on the user's behalf.
    pub(crate) fn user_has<T: Object>(
        &self,
        delegator: Delegator,
        name: &str,
        object: &T,
        permission: Permission,
    ) -> bool {
        let Delegator { user, lacks_admin_role } = delegator;
        let Some(has_role) = self.with_enabled_user(user, |it| it.admin) else { return false };

        let is_admin = has_role && !lacks_admin_role;
        let principal = Principal { user, is_admin, caller: None, scopes: None };
        self.allows(&principal, name, object, &[permission])
    }

    /// Like [`Self::user_has`], but also for a disabled user. This must not authorize anything.
    pub(crate) fn holds<T: Object>(
        &self,
        user: &User,
        name: &str,
        object: &T,
        permission: Permission,
    ) -> bool {
        let principal =
            Principal { user: user.id, is_admin: user.admin, caller: None, scopes: None };
        self.allows(&principal, name, object, &[permission])
    }

    /// Returns a predicate for whether the caller may read the counts and settings of a queue or
    /// topic, which any permission allows. The user's record is read only once, which makes the
    /// predicate suitable for a catalog scan.
    pub(crate) fn access_filter<T: Object>(&self, caller: &Caller) -> impl Fn(&str, &T) -> bool {
        let principal = self.viewer(caller);
        move |name: &str, object: &T| {
            principal
                .as_ref()
                .is_some_and(|principal| self.allows(principal, name, object, T::PERMISSIONS))
        }
    }

    /// Returns whether the `metrics` scope of the caller's API key covers a subscription of the
    /// topic called `name`.
    pub(crate) fn monitors_subscription(
        &self,
        caller: &Caller,
        name: &str,
        topic: &Topic,
        subscription: &Subscription,
    ) -> bool {
        let is_covered = caller.covers(Kind::Topic, name) && caller.covers_owner(topic.owner);
        if !caller.has_metrics_scope() || !is_covered {
            return false;
        }

        let Some(viewer) = self.viewer(caller) else { return false };
        let is_creator = subscription.owner == viewer.user;
        viewer.is_admin
            || topic.owner == viewer.user
            || (is_creator && self.withheld_permission(caller, name, subscription).is_none())
    }

    /// Returns whether the caller may read the counts and settings of every owner, within the names
    /// and the owner that its API key is limited to.
    pub(crate) fn views_as_admin(&self, caller: &Caller) -> bool {
        self.viewer(caller).is_some_and(|it| it.is_admin)
    }

    /// Returns whether the metrics of the whole cluster are open to the caller.
    pub(crate) fn monitors_cluster(&self, caller: &Caller) -> bool {
        let is_unlimited = caller.name_limits().is_none() && caller.bound_owner().is_none();
        is_unlimited && self.viewer(caller).is_some_and(|it| it.is_admin && it.scopes.is_none())
    }

    /// Returns a permission that a subscription of the caller's user has only through an
    /// administrator role that the caller's API key lacks. `name` is the name of its topic.
    pub(crate) fn withheld_permission(
        &self,
        caller: &Caller,
        name: &str,
        subscription: &Subscription,
    ) -> Option<Permission> {
        if subscription.lacks_admin_role || !self.withholds_admin_role(caller) {
            return None;
        }

        let record = self.catalog.stream_record(subscription.topic)?;
        if !self.user_has(caller.into(), name, record.topic()?, Permission::Subscribe) {
            return Some(Permission::Subscribe);
        }

        let target = subscription.deliver_to.as_ref()?;
        let record = self.catalog.stream_record(target.generation)?;
        let may_send =
            self.user_has(caller.into(), &target.name, record.queue()?, Permission::Send);
        (!may_send).then_some(Permission::Send)
    }

    /// Returns whether the caller's credential is still valid. A long poll may outlast the
    /// credential (LongPollsAreReauthorized).
    pub fn is_credential_valid(&self, caller: &Caller) -> bool {
        let now_ms = self.clock.wall_ms();
        let is_valid = match &caller.credential {
            Credential::Session { key, .. } => self.is_session_valid(caller, key, now_ms),
            Credential::ApiKey { id, .. } => self.is_api_key_valid(caller, *id, now_ms),
            Credential::Password { version } => {
                self.with_caller(caller, |user| user.password_version) == Some(*version)
            }
            Credential::Token { claims } => self.is_token_valid(claims, now_ms),
            Credential::Delegated => true,
        };
        is_valid && self.with_caller(caller, |_| ()).is_some()
    }

    /// Returns whether the caller's session has neither expired nor been revoked.
    fn is_session_valid(&self, caller: &Caller, key: &RecordKey, now_ms: u64) -> bool {
        let record = self.catalog.live(key);
        let Some(session) = record.as_ref().and_then(|it| it.session()) else { return false };

        !self.has_expired(session, now_ms)
            && self.with_caller(caller, |user| user.is_session_valid(session)) == Some(true)
    }

    /// Returns whether the caller's API key has neither expired nor been revoked.
    fn is_api_key_valid(&self, caller: &Caller, id: ApiKeyId, now_ms: u64) -> bool {
        let record = self.catalog.live(&RecordKey::new(Kind::ApiKey, id.0));
        let Some(key) = record.as_ref().and_then(|it| it.api_key()) else { return false };

        key.expires_ms.is_none_or(|expiry_ms| expiry_ms > now_ms)
            && self.with_caller(caller, |user| user.is_api_key_valid(key)) == Some(true)
    }

    /// Returns whether a session has expired at the wall-clock time `now_ms`.
    ///
    /// In a cluster, the other members outvote a wrong wall clock. A single node has no such
    /// protection, so it uses the monotonic boot-time clock, provided that the OS has not rebooted
    /// since the session started.
    pub(super) fn has_expired(&self, session: &Session, now_ms: u64) -> bool {
        let is_wall_expired = session.expires_ms <= now_ms;
        let is_boottime_expired = session.expires_boottime_ms <= self.clock.boottime_ms();
        let clocks_differ =
            is_wall_expired != is_boottime_expired && session.kernel_boot_id == self.kernel_boot_id;
        if clocks_differ && self.layouts.peers().is_empty() {
            is_boottime_expired
        } else {
            is_wall_expired
        }
    }

    /// Rejects a caller whose credential has expired or been revoked since authentication. Long
    /// polls and connections use this (LongPollsAreReauthorized). Unlike
    /// [`Self::is_credential_valid`], it queries the acceptors if this node may have missed a
    /// revocation (CachedRecordsExpire).
    #[boxed]
    pub async fn revalidate(&self, caller: &Caller) -> BrokerResult<()> {
        self.refresh_credential(caller).await?;
        self.is_credential_valid(caller).then_some(()).ok_or(BrokerError::Unauthenticated)
    }

    /// Fetches the caller's credential and user records if this node may have missed a revocation.
    /// This counts as a use of an API key, which a connection or a webhook presents only once.
    pub(crate) async fn refresh_credential(&self, caller: &Caller) -> BrokerResult<()> {
        match &caller.credential {
            Credential::Session { key, .. } => self.records.refresh(from_ref(key)).await?,
            Credential::ApiKey { id, .. } => {
                let key = RecordKey::new(Kind::ApiKey, id.0);
                self.records.refresh(from_ref(&key)).await?;
                self.note_key_use(&key);
            }
            Credential::Password { .. } | Credential::Token { .. } | Credential::Delegated => {}
        }
        self.records.refresh(&[user_key(&caller.name)]).await
    }

    pub(super) fn with_caller<T>(
        &self,
        caller: &Caller,
        read: impl FnOnce(&User) -> T,
    ) -> Option<T> {
        self.with_enabled_user(caller.user, read)
    }

    pub(super) fn with_enabled_user<T>(
        &self,
        user: UserId,
        read: impl FnOnce(&User) -> T,
    ) -> Option<T> {
        let (_, record) = self.catalog.user_by_id(user)?;
        record.user().filter(|user| !user.disabled).map(read)
    }

    /// Fails if the caller has no permission at all on the queue or topic called `name`.
    pub(crate) fn require_any_permission<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
    ) -> BrokerResult<()> {
        self.require_any_as(self.principal(caller), caller, name, object)
    }

    /// Fails if the caller may not read the counts and settings of the queue or topic called `name`.
    pub(crate) fn require_viewer<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
    ) -> BrokerResult<()> {
        self.require_any_as(self.viewer(caller), caller, name, object)
    }

    fn require_any_as<T: Object>(
        &self,
        principal: Option<Principal<'_>>,
        caller: &Caller,
        name: &str,
        object: &T,
    ) -> BrokerResult<()> {
        self.require_covered_owner(caller, name, object)?;
        let has_any = |principal| self.allows(&principal, name, object, T::PERMISSIONS);
        if principal.is_some_and(has_any) {
            return Ok(());
        }

        let error = BrokerError::Forbidden { required: T::ANY_PERMISSION };
        let role_suffices = principal.is_some_and(|it| has_any(Principal { is_admin: true, ..it }));
        Err(if role_suffices { self.explain_denial(caller, error) } else { error })
    }

    /// Fails if the caller lacks the permission on the queue or topic called `name`.
    pub(crate) fn require<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
        permission: Permission,
    ) -> BrokerResult<()> {
        if self.principal(caller).is_some_and(|it| self.allows(&it, name, object, &[permission])) {
            return caller.check_tls(name, object, &[permission]);
        }

        // The request is denied. Find the most specific reason.
        require_scope(caller, permission)?;
        caller.require_name(T::KIND, name)?;
        self.require_covered_owner(caller, name, object)?;
        Err(self.explain_denial(
            caller,
            BrokerError::Forbidden { required: permission_name(permission) },
        ))
    }

    /// Fails if the caller is neither the owner nor an administrator, or uses an API key that lacks
    /// the `manage` scope or does not cover `name`.
    pub(crate) fn require_owner<T: Object>(
        &self,
        caller: &Caller,
        name: &str,
        object: &T,
    ) -> BrokerResult<()> {
        require_scope(caller, Permission::Manage)?;
        self.require_covered_owner(caller, name, object)?;
        if self.may_act_for(caller, T::KIND, name, object.owner()) {
            return caller.check_tls(name, object, &[Permission::Manage]);
        }
        caller.require_name(T::KIND, name)?;
        Err(self.explain_denial(caller, BrokerError::NotOwner { kind: T::KIND_NAME }))
    }

    /// Returns whether the caller is enabled, is either `owner` or an administrator, and has a
    /// credential that covers the name. Does not check the scopes or the owner of an API key.
    pub(crate) fn may_act_for(
        &self,
        caller: &Caller,
        kind: Kind,
        name: &str,
        owner: UserId,
    ) -> bool {
        caller.covers(kind, name)
            && self.principal(caller).is_some_and(|it| it.is_admin || it.user == owner)
    }

    /// Fails unless the caller is currently an administrator.
    pub(crate) fn require_admin(&self, caller: &Caller) -> BrokerResult<()> {
        if self.is_admin(caller) {
            Ok(())
        } else {
            Err(self.explain_denial(caller, BrokerError::Forbidden { required: "admin" }))
        }
    }

    /// Fails unless the caller may delete `user`. Users may delete themselves, but an administrator's
    /// account takes its admin keys with it, so deleting it needs the role.
    pub(crate) fn authorize_user_deletion(
        &self,
        caller: &Caller,
        user: UserId,
    ) -> BrokerResult<()> {
        if caller.user == user && !self.withholds_admin_role(caller) {
            return Ok(());
        }
        self.require_admin(caller)
    }

    /// Returns whether the caller is currently an administrator. An API key is one only if it was
    /// created as one, and has no scopes.
    pub fn is_admin(&self, caller: &Caller) -> bool {
        caller.scopes().is_none() && self.principal(caller).is_some_and(|it| it.is_admin)
    }

    /// Fails if the caller is not an administrator. Before failing, it checks with the acceptors
    /// that the local user record is current (NotFoundRequiresQuorum).
    ///
    /// # Errors
    /// Returns `Forbidden`, or the error of that check.
    #[inline]
    pub async fn confirm_admin(&self, caller: &Caller) -> BrokerResult<()> {
        self.records.look_up(&[user_key(&caller.name)], || self.require_admin(caller)).await
    }

    /// Returns whether a token has neither expired nor lost its signing key.
    fn is_token_valid(&self, claims: &TokenClaims, now_ms: u64) -> bool {
        claims.expires_ms > now_ms
            && self.token_verifier.as_ref().is_some_and(|it| it.has_key(&claims.key_fingerprint))
    }

    /// Returns whether `user` is an enabled OIDC user.
    pub(crate) fn is_oidc_user(&self, user: UserId) -> bool {
        self.catalog.user_by_id(user).is_some_and(|(_, record)| {
            record.user().is_some_and(|user| user.is_oidc() && !user.disabled)
        })
    }
}

/// Fails if the caller uses an API key whose scopes lack the permission.
pub(crate) fn require_scope(caller: &Caller, permission: Permission) -> BrokerResult<()> {
    match caller.scopes() {
        Some(scopes) if !scopes.contains(&permission) => {
            Err(BrokerError::OutOfScope { required: permission_name(permission) })
        }
        _ => Ok(()),
    }
}

/// Parses a queue name from the request path.
pub(crate) fn parse_queue_name(name: &str) -> BrokerResult<QueueName> {
    QueueName::parse(name).map_err(|e| BrokerError::invalid("path.queue", "name", e.to_string()))
}

/// Returns the credential of a caller who presents this key.
pub(super) fn api_key_credential(key: &ApiKey) -> Credential {
    let names = key.names.clone().map(Arc::new);
    let owner = key.owner.as_ref().map(|it| it.id);
    let is_limited = names.is_some() || owner.is_some();
    let scopes = key.scopes.clone().or_else(|| is_limited.then(|| Permission::ALL.into()));
    Credential::ApiKey {
        id: key.id,
        scopes,
        names,
        owner,
        role: key.role,
        has_metrics_scope: key.has_metrics_scope,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::*;
    use crate::{Broker, QueueChange, UserPatch};
    use tertulia_protocol::record::Queue;

    fn permission_set(permissions: &[Permission]) -> BTreeSet<Permission> {
        permissions.iter().copied().collect()
    }

    #[tokio::test]
    async fn permissions_are_denied_by_default() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        let grantee = user(&broker, "eva").await;
        let third_user = user(&broker, "leo").await;
        broker.objects.put_queue(&owner, "q", QueueChange::default()).await.unwrap();
        let queue = || queue_record(&broker, "q").queue().unwrap().clone();
        let all_permissions = permission_set(Queue::PERMISSIONS);
        assert_eq!(broker.access.permissions_on(&owner, "q", &queue()), all_permissions);
        assert_eq!(broker.access.permissions_on(&admin, "q", &queue()), all_permissions);
        assert!(broker.access.permissions_on(&grantee, "q", &queue()).is_empty());
        broker.grants.put_grant(&owner, "q", "*", vec![Permission::Send]).await.unwrap();
        broker.grants.put_grant(&owner, "q", "eva", vec![Permission::Receive]).await.unwrap();
        assert_eq!(
            broker.access.permissions_on(&grantee, "q", &queue()),
            permission_set(&[Permission::Send, Permission::Receive])
        );
        assert_eq!(
            broker.access.permissions_on(&third_user, "q", &queue()),
            permission_set(&[Permission::Send])
        );
        let required = |required| Some(BrokerError::Forbidden { required });
        assert!(broker.access.require(&grantee, "q", &queue(), Permission::Receive).is_ok());
        assert_eq!(
            broker.access.require(&grantee, "q", &queue(), Permission::Manage).err(),
            required("manage")
        );
        assert_eq!(
            broker.access.require(&third_user, "q", &queue(), Permission::Receive).err(),
            required("receive")
        );
        assert_eq!(
            broker.objects.get_queue(&third_user, "x").await.err(),
            Some(BrokerError::QueueNotFound)
        );
        assert_eq!(broker.access.require_owner(&owner, "q", &queue()), Ok(()));
        assert_eq!(broker.access.require_owner(&admin, "q", &queue()), Ok(()));
        let not_owner = Err(BrokerError::NotOwner { kind: "queue" });
        assert_eq!(broker.access.require_owner(&grantee, "q", &queue()), not_owner);
    }

    #[tokio::test]
    async fn caller_is_authorized_against_current_state() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let second_admin = user(&broker, "ana").await;
        let make_admin = UserPatch { admin: Some(true), ..UserPatch::default() };
        broker.users.update_user(&admin, "ana", make_admin, None).await.unwrap();
        let second_admin = Caller { is_admin: true, ..second_admin };
        broker.objects.put_queue(&admin, "q", QueueChange::default()).await.unwrap();
        let queue = queue_record(&broker, "q").queue().unwrap().clone();
        assert_eq!(
            broker.access.permissions_on(&second_admin, "q", &queue).len(),
            Queue::PERMISSIONS.len()
        );
        let session = log_in(&broker, "ana").await;
        assert!(broker.access.is_credential_valid(&session));
        let demote = UserPatch { admin: Some(false), ..UserPatch::default() };
        broker.users.update_user(&admin, "ana", demote, None).await.unwrap();
        assert!(broker.access.permissions_on(&second_admin, "q", &queue).is_empty());
        assert!(broker.access.require_admin(&second_admin).is_err());
        broker.credentials.log_out_current(&session).await.unwrap();
        assert!(!broker.access.is_credential_valid(&session));
        assert!(broker.access.is_credential_valid(&second_admin));
        broker
            .ownership
            .delete_user(&admin, "ana", crate::OwnershipPolicy::Fail, None)
            .await
            .unwrap();
        assert!(!broker.access.is_credential_valid(&second_admin));
    }

    /// Returns a caller authenticated by a new API key with these scopes.
    async fn scoped_caller(broker: &Broker, caller: &Caller, scopes: &[Permission]) -> Caller {
        let created = broker
            .credentials
            .create_api_key(caller, "scoped", None, Some(permission_set(scopes)))
            .await
            .unwrap();
        broker.authenticator.authenticate_bearer(created.0.as_str(), CLIENT_IP).await.unwrap()
    }

    #[tokio::test]
    async fn scopes_also_restrict_owners_and_admins() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        broker.objects.put_queue(&owner, "q", QueueChange::default()).await.unwrap();
        let queue = || queue_record(&broker, "q").queue().unwrap().clone();
        for (caller, is_admin) in [(&owner, false), (&admin, true)] {
            let scopes = Some(permission_set(&[Permission::Receive, Permission::Publish]));
            let options = crate::ApiKeyOptions { scopes, is_admin, ..Default::default() };
            let key = key_caller(&broker, caller, options).await;
            assert_eq!(
                broker.access.permissions_on(&key, "q", &queue()),
                permission_set(&[Permission::Receive])
            );
            assert!(broker.access.require(&key, "q", &queue(), Permission::Receive).is_ok());
            let error = broker.access.require(&key, "q", &queue(), Permission::Send).err();
            assert_eq!(error, Some(BrokerError::OutOfScope { required: "send" }));
            let no_scope = BrokerError::OutOfScope { required: "manage" };
            assert_eq!(broker.access.require_owner(&key, "q", &queue()), Err(no_scope.clone()));
            let result = broker.objects.put_queue(&key, "other", QueueChange::default()).await;
            assert_eq!(result.err(), Some(no_scope.clone()));
            let existing = broker.objects.put_queue(&key, "q", QueueChange::default()).await;
            assert_eq!(existing.err(), Some(no_scope));
            assert!(!broker.access.is_admin(&key) && !key.is_admin);
        }
    }

    #[tokio::test]
    async fn key_with_all_scopes_can_manage_but_is_not_admin() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        let key = scoped_caller(&broker, &owner, &Permission::ALL).await;
        broker.objects.put_queue(&key, "q", QueueChange::default()).await.unwrap();
        let queue = queue_record(&broker, "q").queue().unwrap().clone();
        assert_eq!(
            broker.access.permissions_on(&key, "q", &queue),
            permission_set(Queue::PERMISSIONS)
        );
        let scopes = Some(Permission::ALL.into());
        let options = crate::ApiKeyOptions { scopes, is_admin: true, ..Default::default() };
        let admin_key = key_caller(&broker, &admin, options).await;
        assert_eq!(broker.access.require_owner(&admin_key, "q", &queue), Ok(()));
        assert!(broker.access.require_admin(&admin_key).is_err());
    }

    #[tokio::test]
    async fn out_of_scope_queues_are_not_listed() {
        let broker = broker();
        let owner = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        for (name, permission) in [("a", Permission::Send), ("b", Permission::Receive)] {
            broker.objects.put_queue(&owner, name, QueueChange::default()).await.unwrap();
            broker.grants.put_grant(&owner, name, "eva", vec![permission]).await.unwrap();
        }
        let key = scoped_caller(&broker, &eva, &[Permission::Receive]).await;
        let listed = broker.objects.list_queues(&key, None, "", None, 100).await.unwrap();
        let names: Vec<_> = listed.items.iter().map(|queue| queue.name.as_str()).collect();
        assert_eq!(names, ["b"]);
        assert!(broker.objects.get_queue(&key, "b").await.is_ok());
        assert!(broker.objects.get_queue(&key, "a").await.is_err());
    }

    #[tokio::test]
    async fn key_can_grant_only_its_own_permissions() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let _eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let key = scoped_caller(&broker, &ana, &[Permission::Manage, Permission::Send]).await;
        let result = broker
            .grants
            .put_grant(&key, "q", "eva", vec![Permission::Send, Permission::Receive])
            .await;
        assert_eq!(result.err(), Some(BrokerError::OutOfScope { required: "receive" }));
        broker.grants.put_grant(&key, "q", "eva", vec![Permission::Send]).await.unwrap();
    }

    #[tokio::test]
    async fn setting_dead_letter_queue_requires_send_permission() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let gus = user(&broker, "gus").await;
        for name in ["inbox", "payments"] {
            broker.objects.put_queue(&ana, name, QueueChange::default()).await.unwrap();
        }
        broker.grants.put_grant(&ana, "inbox", "gus", vec![Permission::Manage]).await.unwrap();
        let dead_letter_queue = Some("payments".to_owned());
        let change =
            QueueChange { dead_letter_queue: dead_letter_queue.clone(), ..QueueChange::default() };
        let update =
            async |caller| broker.objects.update_queue(caller, "inbox", change.clone(), None).await;
        assert_eq!(update(&gus).await.err(), Some(BrokerError::Forbidden { required: "send" }));
        let key = scoped_caller(&broker, &ana, &[Permission::Manage, Permission::Subscribe]).await;
        let no_scope = Some(BrokerError::OutOfScope { required: "send" });
        assert_eq!(broker.objects.put_queue(&key, "new", change.clone()).await.err(), no_scope);
        broker.objects.put_topic(&ana, "t", Default::default()).await.unwrap();
        let subscription = crate::SubscriptionChange {
            delivery: crate::DeliveryChange { dead_letter_queue, ..Default::default() },
            ..Default::default()
        };
        assert_eq!(
            broker.subscriptions.put_subscription(&key, "t", "s", &subscription).await.err(),
            no_scope
        );
        update(&ana).await.unwrap();
        assert!(
            update(&gus).await.is_ok(),
            "repeating the owner's setting requires no extra permission"
        );
    }
}
