//! Quotas: limits that an administrator sets for one user.

use super::Access;
use crate::{BrokerError, BrokerResult, Caller};
use tertulia_base::ids::UserId;
use tertulia_protocol::record::{Kind, Quotas, Record, RecordKey};

/// One of a user's quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// Messages in all queues and topics that the user owns.
    Messages,
    /// Bytes of these messages.
    Bytes,
    /// Queues and topics that the user owns.
    Queues,
    /// Requests in a second, at each node.
    RequestsPerSecond,
}

impl Quota {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Messages, Self::Bytes, Self::Queues, Self::RequestsPerSecond];

    /// Its name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Bytes => "bytes",
            Self::Queues => "queues",
            Self::RequestsPerSecond => "requests_per_second",
        }
    }

    /// Its value; `None`: the user has no such quota.
    #[must_use]
    pub fn limit_in(self, quotas: &Quotas) -> Option<u64> {
        let value = match self {
            Self::Messages => quotas.messages,
            Self::Bytes => quotas.bytes,
            Self::Queues => quotas.queues,
            Self::RequestsPerSecond => quotas.requests_per_second,
        };
        (value > 0).then_some(value)
    }
}

/// New values of quotas, in the order of [`Quota::ALL`]. An absent one stays, and 0 removes one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaChange(pub [Option<u64>; 4]);

impl QuotaChange {
    /// The quotas after the change.
    pub(super) fn apply_to(self, quotas: Quotas) -> Quotas {
        let [messages, bytes, queues, requests_per_second] = self.0;
        Quotas {
            messages: messages.unwrap_or(quotas.messages),
            bytes: bytes.unwrap_or(quotas.bytes),
            queues: queues.unwrap_or(quotas.queues),
            requests_per_second: requests_per_second.unwrap_or(quotas.requests_per_second),
        }
    }

    /// The change as the audit writes it.
    pub(super) fn audit_detail(self) -> String {
        let format_quota = |(quota, value): (Quota, Option<u64>)| {
            Some(format!("quotas.{}={}", quota.name(), value?))
        };
        Quota::ALL.into_iter().zip(self.0).filter_map(format_quota).collect::<Vec<_>>().join(" ")
    }
}

/// A user that has quotas.
#[derive(Clone, Debug)]
pub struct UserQuotas {
    /// The user's id.
    pub id: UserId,
    /// The user's name.
    pub name: String,
    /// At least one of them is set.
    pub quotas: Quotas,
}

impl UserQuotas {
    /// Refuses an amount that exceeds a quota.
    pub(crate) fn check(&self, quota: Quota, amount: u64) -> BrokerResult<()> {
        match quota.limit_in(&self.quotas) {
            Some(limit) if amount > limit => Err(self.exceeded_error(quota, limit)),
            _ => Ok(()),
        }
    }

    fn exceeded_error(&self, quota: Quota, limit: u64) -> BrokerError {
        BrokerError::UserQuotaExceeded { user: self.name.clone(), quota, limit }
    }
}

impl Access {
    /// A user's quotas; `None`: it has none.
    pub(crate) fn user_quotas(&self, id: UserId) -> Option<UserQuotas> {
        let (name, record) = self.catalog.user_by_id(id)?;
        let quotas = record.user()?.quotas;
        (quotas != Quotas::default()).then(|| UserQuotas { id, name: name.to_string(), quotas })
    }

    /// All users that have quotas; none unless the caller is an administrator.
    #[must_use]
    pub fn list_user_quotas(&self, caller: &Caller) -> Vec<UserQuotas> {
        if !self.is_admin(caller) {
            return Vec::new();
        }
        let has_quotas = |_: &RecordKey, record: &Record| {
            record.user().is_some_and(|user| user.quotas != Quotas::default())
        };
        let users = self.catalog.page(Kind::User, b"", None, usize::MAX, &has_quotas);
        users.iter().filter_map(|(_, record)| self.user_quotas(record.user()?.id)).collect()
    }

    /// Counts a request against its caller's quota of requests per second.
    ///
    /// # Errors
    /// `UserQuotaExceeded`.
    pub fn count_request(&self, caller: &Caller) -> BrokerResult<()> {
        let Some(user) = self.user_quotas(caller.user) else { return Ok(()) };
        let Some(limit) = Quota::RequestsPerSecond.limit_in(&user.quotas) else { return Ok(()) };
        let (max_requests, now_ms) =
            (u32::try_from(limit).unwrap_or(u32::MAX), self.clock.boottime_ms());
        let result = self.request_rate.acquire_with_limit(&caller.user, max_requests, now_ms);
        result.map_err(|_| user.exceeded_error(Quota::RequestsPerSecond, limit))
    }

    /// How many queues and topics a user owns.
    pub(crate) fn count_owned(&self, user: UserId) -> u64 {
        (self.catalog.count_queues_of(user) + self.catalog.count_topics_of(user)) as u64
    }

    /// Refuses one more queue or topic to a user that has its quota of them.
    pub(crate) fn check_queue_quota(&self, user: UserId) -> BrokerResult<()> {
        self.user_quotas(user)
            .map_or(Ok(()), |it| it.check(Quota::Queues, self.count_owned(user) + 1))
    }
}
