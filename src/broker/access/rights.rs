//! What a caller may do: everything is denied unless a rule here allows it.

use super::Access;
use super::users::user_key;
use crate::object::Object;
use crate::{BrokerResult, Caller, Credential, Refusal};
use std::collections::BTreeSet;
use std::slice::from_ref;
use tertulia_base::ids::UserId;
use tertulia_base::names::QueueName;
use tertulia_base::rules::{Rule, rule_on};
use tertulia_protocol::record::{Grantee, Kind, RecordKey, Right, Session, User};

/// A right as the API writes it.
#[must_use]
pub fn right_name(right: Right) -> &'static str {
    match right {
        Right::Send => "send",
        Right::Receive => "receive",
        Right::Manage => "manage",
        Right::Browse => "browse",
        Right::Publish => "publish",
        Right::Subscribe => "subscribe",
    }
}

/// Rights as the audit writes them.
pub(crate) fn right_words(rights: &BTreeSet<Right>) -> String {
    rights.iter().map(|right| right_name(*right)).collect::<Vec<_>>().join(",")
}

/// The rights of an enabled user on a queue or a topic; a right may come twice.
fn held_rights<T: Object>(user: UserId, is_admin: bool, object: &T) -> impl Iterator<Item = Right> {
    let all = if is_admin || object.owner() == user { T::RIGHTS } else { &[] };
    let holders = [Grantee::Everyone, Grantee::User(user)].into_iter();
    let grants = holders.filter_map(move |holder| object.grants().get(&holder));
    all.iter().chain(grants.flat_map(|grant| &grant.rights)).copied()
}

impl Access {
    /// The caller's rights on a queue or a topic: all for its owner and administrators, for others those
    /// that grants give; with an API key only those in its scopes. Uses the user's current record, so that a
    /// long wait can check again [R45].
    #[must_use]
    pub fn rights_on<T: Object>(&self, by: &Caller, object: &T) -> BTreeSet<Right> {
        let mut rights = self.rights_of(by.user, object);
        if let Some(scopes) = by.scopes() {
            rights.retain(|right| scopes.contains(right));
        }
        rights
    }

    /// The rights of a user on a queue or a topic, for what the broker does on the user's behalf.
    pub(crate) fn rights_of<T: Object>(&self, user: UserId, object: &T) -> BTreeSet<Right> {
        let admin = self.enabled_user(user, |user| user.admin);
        admin.map(|admin| held_rights(user, admin, object).collect()).unwrap_or_default()
    }

    /// Tells whether the caller has any right on a queue or a topic. The user's record is read once, here, so the
    /// result serves a walk over the catalog.
    pub(crate) fn has_any_right<T: Object>(&self, by: &Caller) -> impl Fn(&T) -> bool {
        let admin = self.enabled(by, |user| user.admin);
        let is_in_scope = |right| by.scopes().is_none_or(|scopes| scopes.contains(&right));
        move |object| {
            admin.is_some_and(|admin| held_rights(by.user, admin, object).any(is_in_scope))
        }
    }

    /// Whether the caller's credential is still valid: for waits that may outlast it [R45].
    #[must_use]
    pub fn is_current(&self, by: &Caller) -> bool {
        if !rule_on(Rule::WaitersAreJudgedAgain) {
            return true;
        }
        let now_ms = self.clock.wall_ms();
        let credential = match &by.credential {
            Credential::Session { key, .. } => {
                let record = self.catalog.live(key);
                let session = record.as_ref().and_then(|record| record.session());
                session.is_some_and(|session| {
                    !self.has_expired(session, now_ms)
                        && self.enabled(by, |user| user.keeps(session)) == Some(true)
                })
            }
            Credential::ApiKey { id, .. } => {
                let record = self.catalog.live(&RecordKey::new(Kind::ApiKey, id.0));
                let key = record.as_ref().and_then(|record| record.api_key());
                key.is_some_and(|key| {
                    key.expires_ms.is_none_or(|end| end > now_ms)
                        && self.enabled(by, |user| user.keeps_key(key)) == Some(true)
                })
            }
            Credential::Password { version } => {
                self.enabled(by, |user| user.password_version) == Some(*version)
            }
        };
        credential && self.enabled(by, |_| ()).is_some()
    }

    /// Whether a session's time is over at a wall time.
    ///
    /// A cluster outvotes a wrong wall clock. A node that is alone cannot, so it goes by the boottime, which never
    /// steps, as long as the kernel runs in which the session began.
    pub(super) fn has_expired(&self, session: &Session, now_ms: u64) -> bool {
        let by_wall = session.expires_ms <= now_ms;
        let by_boottime = session.expires_boottime_ms <= self.clock.boottime_ms();
        let differs = by_wall != by_boottime && session.kernel_boot_id == self.kernel_boot_id;
        if differs && self.layouts.others().is_empty() { by_boottime } else { by_wall }
    }

    /// Refuses a caller whose credential has ended since it was authenticated: for waits and connections
    /// [R45]. Unlike [`Self::is_current`] it asks the homes if this node may have missed that [R42].
    ///
    /// # Errors
    /// `Unauthenticated`, `NotEnoughReplicas`.
    pub async fn revalidate(&self, by: &Caller) -> BrokerResult<()> {
        self.refresh_credential(by).await?;
        self.is_current(by).then_some(()).ok_or(Refusal::Unauthenticated)
    }

    /// Asks for the records of a caller's credential and user, if this node may have missed a revocation.
    pub(crate) async fn refresh_credential(&self, by: &Caller) -> BrokerResult<()> {
        match &by.credential {
            Credential::Session { key, .. } => self.records.refresh(from_ref(key)).await?,
            Credential::ApiKey { id, .. } => {
                self.records.refresh(&[RecordKey::new(Kind::ApiKey, id.0)]).await?;
            }
            Credential::Password { .. } => {}
        }
        self.records.refresh(&[user_key(&by.name)]).await
    }

    pub(super) fn enabled<T>(&self, by: &Caller, ask: impl FnOnce(&User) -> T) -> Option<T> {
        self.enabled_user(by.user, ask)
    }

    fn enabled_user<T>(&self, user: UserId, ask: impl FnOnce(&User) -> T) -> Option<T> {
        let (_, record) = self.catalog.user_by_id(user)?;
        record.user().filter(|user| !user.disabled).map(ask)
    }

    /// Refuses when the caller has no right at all on a queue or a topic.
    pub(crate) fn require_any<T: Object>(&self, by: &Caller, object: &T) -> BrokerResult<()> {
        match self.has_any_right(by)(object) {
            true => Ok(()),
            false => Err(Refusal::Forbidden { needs: T::ANY_RIGHT }),
        }
    }

    /// Refuses when the caller lacks the right.
    pub(crate) fn require<T: Object>(
        &self,
        by: &Caller,
        object: &T,
        right: Right,
    ) -> BrokerResult<()> {
        require_scope(by, right)?;
        if self.rights_on(by, object).contains(&right) {
            return Ok(());
        }
        Err(Refusal::Forbidden { needs: right_name(right) })
    }

    /// Refuses when the caller is neither the owner nor an administrator, or its API key lacks the scope
    /// `manage`.
    pub(crate) fn require_owner<T: Object>(&self, by: &Caller, object: &T) -> BrokerResult<()> {
        require_scope(by, Right::Manage)?;
        if self.may_act_for(by, object.owner()) {
            return Ok(());
        }
        Err(Refusal::NotOwner { what: T::WORD })
    }

    /// Whether the caller is that user or an administrator, and not disabled. Does not check scopes.
    pub(crate) fn may_act_for(&self, by: &Caller, owner: UserId) -> bool {
        self.enabled(by, |user| user.admin).is_some_and(|admin| admin || owner == by.user)
    }

    /// Refuses when the caller is no administrator (any more).
    pub(crate) fn require_admin(&self, by: &Caller) -> BrokerResult<()> {
        if self.is_admin(by) { Ok(()) } else { Err(Refusal::Forbidden { needs: "admin" }) }
    }

    /// Whether the caller is an administrator now. With an API key that has scopes it never is.
    pub(crate) fn is_admin(&self, by: &Caller) -> bool {
        by.scopes().is_none() && self.enabled(by, |user| user.admin).unwrap_or(false)
    }

    /// Refuses a caller that is no administrator according to the homes of its record [R41].
    pub(crate) async fn confirm_admin(&self, by: &Caller) -> BrokerResult<()> {
        self.records.look_up(&[user_key(&by.name)], || self.require_admin(by)).await
    }
}

/// Refuses when the caller uses an API key whose scopes lack the right.
pub(crate) fn require_scope(by: &Caller, right: Right) -> BrokerResult<()> {
    match by.scopes() {
        Some(scopes) if !scopes.contains(&right) => {
            Err(Refusal::OutOfScope { needs: right_name(right) })
        }
        _ => Ok(()),
    }
}

/// A queue's name from the path.
pub(crate) fn queue_name(name: &str) -> BrokerResult<QueueName> {
    QueueName::parse(name).map_err(|e| Refusal::invalid("path.queue", "name", e.to_string()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::*;
    use crate::{Broker, QueueChange, UserPatch};
    use tertulia_protocol::record::Queue;

    fn set(rights: &[Right]) -> BTreeSet<Right> {
        rights.iter().copied().collect()
    }

    #[tokio::test]
    async fn rights_are_denied_unless_given() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        let other = user(&broker, "eva").await;
        let third = user(&broker, "leo").await;
        broker.objects.put_queue(&owner, "q", QueueChange::default()).await.unwrap();
        let queue = || queue_record(&broker, "q").queue().unwrap().clone();
        let all = set(Queue::RIGHTS);
        assert_eq!(broker.access.rights_on(&owner, &queue()), all);
        assert_eq!(broker.access.rights_on(&admin, &queue()), all);
        assert!(broker.access.rights_on(&other, &queue()).is_empty());
        broker.objects.put_grant(&owner, "q", "*", set(&[Right::Send])).await.unwrap();
        broker.objects.put_grant(&owner, "q", "eva", set(&[Right::Receive])).await.unwrap();
        assert_eq!(broker.access.rights_on(&other, &queue()), set(&[Right::Send, Right::Receive]));
        assert_eq!(broker.access.rights_on(&third, &queue()), set(&[Right::Send]));
        let needs = |needs| Some(Refusal::Forbidden { needs });
        assert!(broker.access.require(&other, &queue(), Right::Receive).is_ok());
        assert_eq!(broker.access.require(&other, &queue(), Right::Manage).err(), needs("manage"));
        assert_eq!(broker.access.require(&third, &queue(), Right::Receive).err(), needs("receive"));
        assert_eq!(broker.objects.get_queue(&third, "x").await.err(), Some(Refusal::QueueNotFound));
        assert_eq!(broker.access.require_owner(&owner, &queue()), Ok(()));
        assert_eq!(broker.access.require_owner(&admin, &queue()), Ok(()));
        let not_owner = Err(Refusal::NotOwner { what: "queue" });
        assert_eq!(broker.access.require_owner(&other, &queue()), not_owner);
    }

    #[tokio::test]
    async fn r45_a_caller_of_earlier_is_judged_as_of_now() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let second = user(&broker, "ana").await;
        let make_admin = UserPatch { admin: Some(true), ..UserPatch::default() };
        broker.access.update_user(&admin, "ana", make_admin, None).await.unwrap();
        let second = Caller { admin: true, ..second };
        broker.objects.put_queue(&admin, "q", QueueChange::default()).await.unwrap();
        let queue = queue_record(&broker, "q").queue().unwrap().clone();
        assert_eq!(broker.access.rights_on(&second, &queue).len(), Queue::RIGHTS.len());
        let session = log_in(&broker, "ana").await;
        assert!(broker.access.is_current(&session));
        let demote = UserPatch { admin: Some(false), ..UserPatch::default() };
        broker.access.update_user(&admin, "ana", demote, None).await.unwrap();
        assert!(broker.access.rights_on(&second, &queue).is_empty());
        assert!(broker.access.require_admin(&second).is_err());
        broker.access.log_out_current(&session).await.unwrap();
        assert!(!broker.access.is_current(&session));
        assert!(broker.access.is_current(&second));
        broker.objects.delete_user(&admin, "ana", crate::Owned::Refuse, None).await.unwrap();
        assert!(!broker.access.is_current(&second));
    }

    /// The user of an API key with these scopes.
    async fn scoped(broker: &Broker, by: &Caller, scopes: &[Right]) -> Caller {
        let made =
            broker.access.create_api_key(by, "scoped", None, Some(set(scopes))).await.unwrap();
        broker.access.authenticate_bearer(made.0.as_str(), HERE).await.unwrap()
    }

    #[tokio::test]
    async fn a_key_gives_no_more_than_its_scopes_also_to_owners_and_administrators() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        broker.objects.put_queue(&owner, "q", QueueChange::default()).await.unwrap();
        let queue = || queue_record(&broker, "q").queue().unwrap().clone();
        for by in [&owner, &admin] {
            let key = scoped(&broker, by, &[Right::Receive, Right::Publish]).await;
            assert_eq!(broker.access.rights_on(&key, &queue()), set(&[Right::Receive]));
            assert!(broker.access.require(&key, &queue(), Right::Receive).is_ok());
            let refused = broker.access.require(&key, &queue(), Right::Send).err();
            assert_eq!(refused, Some(Refusal::OutOfScope { needs: "send" }));
            let manage = Refusal::OutOfScope { needs: "manage" };
            assert_eq!(broker.access.require_owner(&key, &queue()), Err(manage.clone()));
            let made = broker.objects.put_queue(&key, "other", QueueChange::default()).await;
            assert_eq!(made.err(), Some(manage.clone()));
            let there = broker.objects.put_queue(&key, "q", QueueChange::default()).await;
            assert_eq!(there.err(), Some(manage));
            assert!(!broker.access.is_admin(&key) && !key.admin);
        }
    }

    #[tokio::test]
    async fn a_key_with_all_scopes_manages_but_never_administers() {
        let broker = broker();
        let admin = user(&broker, "root").await;
        let owner = user(&broker, "ana").await;
        let key = scoped(&broker, &owner, &Right::ALL).await;
        broker.objects.put_queue(&key, "q", QueueChange::default()).await.unwrap();
        let queue = queue_record(&broker, "q").queue().unwrap().clone();
        assert_eq!(broker.access.rights_on(&key, &queue), set(Queue::RIGHTS));
        let of_admin = scoped(&broker, &admin, &Right::ALL).await;
        assert_eq!(broker.access.require_owner(&of_admin, &queue), Ok(()));
        assert!(broker.access.require_admin(&of_admin).is_err());
    }

    #[tokio::test]
    async fn what_scopes_leave_out_is_not_listed() {
        let broker = broker();
        let owner = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        for (name, right) in [("a", Right::Send), ("b", Right::Receive)] {
            broker.objects.put_queue(&owner, name, QueueChange::default()).await.unwrap();
            broker.objects.put_grant(&owner, name, "eva", [right]).await.unwrap();
        }
        let key = scoped(&broker, &eva, &[Right::Receive]).await;
        let listed = broker.objects.list_queues(&key, None, "", None, 100).await.unwrap();
        let names: Vec<_> = listed.items.iter().map(|queue| queue.name.as_str()).collect();
        assert_eq!(names, ["b"]);
        assert!(broker.objects.get_queue(&key, "b").await.is_ok());
        assert!(broker.objects.get_queue(&key, "a").await.is_err());
    }

    #[tokio::test]
    async fn a_key_grants_only_the_rights_that_it_has() {
        let broker = broker();
        let (ana, _eva) = (user(&broker, "ana").await, user(&broker, "eva").await);
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let key = scoped(&broker, &ana, &[Right::Manage, Right::Send]).await;
        let more = broker.objects.put_grant(&key, "q", "eva", [Right::Send, Right::Receive]).await;
        assert_eq!(more.err(), Some(Refusal::OutOfScope { needs: "receive" }));
        broker.objects.put_grant(&key, "q", "eva", [Right::Send]).await.unwrap();
    }

    #[tokio::test]
    async fn g6_naming_a_queue_for_dead_letters_needs_the_right_to_send_there() {
        let broker = broker();
        let (ana, gus) = (user(&broker, "ana").await, user(&broker, "gus").await);
        for name in ["inbox", "payments"] {
            broker.objects.put_queue(&ana, name, QueueChange::default()).await.unwrap();
        }
        broker.objects.put_grant(&ana, "inbox", "gus", [Right::Manage]).await.unwrap();
        let dead_letter = Some("payments".to_owned());
        let change = QueueChange { dead_letter: dead_letter.clone(), ..QueueChange::default() };
        let update =
            async |by| broker.objects.update_queue(by, "inbox", change.clone(), None).await;
        assert_eq!(update(&gus).await.err(), Some(Refusal::Forbidden { needs: "send" }));
        let key = scoped(&broker, &ana, &[Right::Manage, Right::Subscribe]).await;
        let no_scope = Some(Refusal::OutOfScope { needs: "send" });
        assert_eq!(broker.objects.put_queue(&key, "new", change.clone()).await.err(), no_scope);
        broker.objects.put_topic(&ana, "t", Default::default()).await.unwrap();
        let given = crate::SubscriptionChange {
            delivery: crate::DeliveryChange { dead_letter, ..Default::default() },
            ..Default::default()
        };
        assert_eq!(broker.objects.put_subscription(&key, "t", "s", &given).await.err(), no_scope);
        update(&ana).await.unwrap();
        assert!(update(&gus).await.is_ok(), "repeating what the owner has chosen gives nothing");
    }
}
