//! Keeps apart the jobs that must not run together, across all consumers of a client.
//!
//! A crash counts a failure for every lease that the process holds. A suspect, which may have caused
//! the last crash, therefore starts only when there is no other lease and no poll.

use crate::message::Message;
use crate::source::Source;
use std::collections::BTreeMap;
use tokio::sync::watch;

#[derive(Default)]
struct State {
    /// The number of shared permits.
    shared: usize,
    /// Whether a suspect is running or waiting to run.
    is_exclusive: bool,
    /// The messages whose handlers have not stopped, by source and `uuid`.
    running: BTreeMap<(String, String), Message>,
}

/// Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Isolation(watch::Sender<State>);

/// A right that [`Isolation`] has granted, until it is dropped.
pub(crate) struct Permit {
    isolation: Isolation,
    kind: PermitKind,
}

enum PermitKind {
    Shared,
    Exclusive,
    Running((String, String)),
}

impl Isolation {
    /// Waits until there is no suspect, and returns the permit for a poll and its leases.
    pub(crate) async fn share(&self) -> Permit {
        let acquire = |state: &mut State| {
            state.shared += usize::from(!state.is_exclusive);
            !state.is_exclusive
        };
        while !self.0.send_if_modified(acquire) {
            self.wait_for(|state| !state.is_exclusive).await;
        }
        self.permit(PermitKind::Shared)
    }

    /// Returns the permit for a suspect, unless another suspect has it.
    pub(crate) fn try_exclude(&self) -> Option<Permit> {
        let acquire = |state: &mut State| !std::mem::replace(&mut state.is_exclusive, true);
        self.0.send_if_modified(acquire).then(|| self.permit(PermitKind::Exclusive))
    }

    /// Returns the permit for a handler, once none runs for the same message, and no canceled one for
    /// the same ordered group. Until a lease ends, the broker itself keeps a group in order.
    pub(crate) async fn run(&self, source: &Source, message: &Message) -> Permit {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(permit) = self.try_run(source, message) {
                return permit;
            }
            let _ = changes.changed().await;
        }
    }

    fn try_run(&self, source: &Source, message: &Message) -> Option<Permit> {
        let key = (source.to_string(), message.uuid().to_owned());
        let group = &message.fields().group_id;
        let is_ordered = message.fields().ordered == Some(true);
        let blocks_group = |((source, _), other): (&(String, String), &Message)| {
            other.fields().group_id == *group && *source == key.0 && other.cancellation().is_some()
        };

        let is_acquired = self.0.send_if_modified(|state| {
            let is_blocked = state.running.contains_key(&key)
                || (is_ordered && state.running.iter().any(blocks_group));
            if !is_blocked {
                state.running.insert(key.clone(), message.clone());
            }
            !is_blocked
        });
        is_acquired.then(|| self.permit(PermitKind::Running(key)))
    }

    pub(crate) fn has_suspect(&self) -> bool {
        self.0.borrow().is_exclusive
    }

    pub(crate) async fn wait_for_suspect(&self) {
        self.wait_for(|state| state.is_exclusive).await;
    }

    /// Waits until all shared permits are dropped.
    pub(crate) async fn wait_until_alone(&self) {
        self.wait_for(|state| state.shared == 0).await;
    }

    async fn wait_for(&self, condition: fn(&State) -> bool) {
        // The channel stays open, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(condition).await;
    }

    fn permit(&self, kind: PermitKind) -> Permit {
        Permit { isolation: self.clone(), kind }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.isolation.0.send_modify(|state| match &self.kind {
            PermitKind::Shared => state.shared -= 1,
            PermitKind::Exclusive => state.is_exclusive = false,
            PermitKind::Running(key) => _ = state.running.remove(key),
        });
    }
}
