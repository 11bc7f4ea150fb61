//! A stream's place in the cache, through which all requests share one load.

use super::stream_cell::StreamCell;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use tertulia_protocol::op::ReplicaError;
use tokio::sync::watch;

/// The state of a load. Its channel closes when the load ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadState {
    Running,
    /// The stream is large, but callers still wait for it.
    Large,
    /// The stream is large, and most callers no longer wait for it.
    Slow,
    Failed(ReplicaError),
}

/// Holds a stream once it is loaded.
#[derive(Default)]
pub(crate) struct LoadSlot {
    pub(super) cell: OnceLock<Arc<StreamCell>>,
    load: Mutex<Option<watch::Receiver<LoadState>>>,
}

impl LoadSlot {
    pub(super) fn with_cell(cell: Arc<StreamCell>) -> Self {
        Self { cell: cell.into(), load: Mutex::default() }
    }

    pub(super) fn get(&self) -> Option<&Arc<StreamCell>> {
        self.cell.get()
    }

    /// Returns the state of the load in progress. If there is none and the slot is empty, calls
    /// `start`, which must fill the slot or report a failure before it drops the sender.
    pub(super) fn join_load(
        &self,
        start: impl FnOnce(watch::Sender<LoadState>),
    ) -> watch::Receiver<LoadState> {
        let mut load = self.load.lock();
        if let Some(state) = load.as_ref().filter(|it| it.has_changed().is_ok()) {
            return state.clone();
        }
        let (sender, state) = watch::channel(LoadState::Running);
        if self.get().is_none() {
            *load = Some(state.clone());
            start(sender);
        }
        state
    }

    /// Returns whether a large load is running, or has failed because it could not write its pages.
    pub(super) fn is_unavailable(&self) -> bool {
        let load = self.load.lock();
        load.as_ref().is_some_and(|receiver| {
            let state = *receiver.borrow();
            match state {
                LoadState::Running => false,
                LoadState::Large | LoadState::Slow => receiver.has_changed().is_ok(),
                LoadState::Failed(error) => error == ReplicaError::DiskFull,
            }
        })
    }

    pub(super) fn is_slow(&self) -> bool {
        let load = self.load.lock();
        load.as_ref().is_some_and(|it| it.has_changed().is_ok() && *it.borrow() == LoadState::Slow)
    }
}
