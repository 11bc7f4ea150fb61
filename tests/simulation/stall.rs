//! The faults that leave a node half working. turmoil cannot express them, so the simulated network
//! and task spawner apply them.

use crate::faults::Fault;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// How often a stalled task or connection checks whether it may continue.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The partial failures that are in effect in a cluster. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct PartialFailures(Arc<Mutex<Vec<Fault>>>);

impl PartialFailures {
    pub fn add(&self, fault: &Fault) {
        self.0.lock().unwrap().push(fault.clone());
    }

    pub fn remove(&self, fault: &Fault) {
        self.0.lock().unwrap().retain(|active| active != fault);
    }

    fn any(&self, predicate: impl FnMut(&Fault) -> bool) -> bool {
        self.0.lock().unwrap().iter().any(predicate)
    }

    pub fn is_frozen(&self, index: usize) -> bool {
        self.any(|fault| matches!(*fault, Fault::Freeze { node, .. } if node == index))
    }

    pub fn is_disk_hung(&self, index: usize) -> bool {
        self.any(|fault| matches!(*fault, Fault::HungDisk { node, .. } if node == index))
    }

    /// Returns whether the connections that `from` opens to `to` are blocked.
    pub fn blocks_tcp(&self, from: usize, to: usize) -> bool {
        self.any(|fault| match *fault {
            Fault::BlockOutgoing { node, .. } => node == from,
            Fault::BlockIncoming { node, .. } => node == to,
            _ => false,
        })
    }

    pub fn blocks_udp(&self, from: usize, to: usize) -> bool {
        self.any(
            |fault| matches!(*fault, Fault::BlockUdp { node, .. } if node == from || node == to),
        )
    }

    /// Returns the bandwidth of a connection in bytes per second, if it is limited.
    pub fn bandwidth(&self, from: usize, to: usize) -> Option<u64> {
        self.0.lock().unwrap().iter().find_map(|fault| match *fault {
            Fault::ThinLink { node, bytes_per_second, .. } if node == from || node == to => {
                Some(bytes_per_second)
            }
            _ => None,
        })
    }

    /// Returns how long a commit takes, if a fault determines it.
    pub fn commit_time(&self, index: usize) -> Option<Duration> {
        self.0.lock().unwrap().iter().find_map(|fault| match *fault {
            Fault::SlowCommits { node, commit_ms, .. } if node == index => {
                Some(Duration::from_millis(commit_ms))
            }
            _ => None,
        })
    }
}

/// Holds back a task, or one direction of a connection.
#[derive(Default)]
pub struct Gate(Option<Pin<Box<Sleep>>>);

impl Gate {
    pub fn close_for(&mut self, duration: Duration) {
        self.0 = Some(Box::pin(sleep(duration)));
    }

    /// Returns `Ready` once the last delay has elapsed and `is_blocked` is false.
    pub fn poll_open(&mut self, context: &mut Context<'_>, is_blocked: bool) -> Poll<()> {
        loop {
            if let Some(delay) = &mut self.0 {
                ready!(delay.as_mut().poll(context));
                self.0 = None;
            }
            if !is_blocked {
                return Poll::Ready(());
            }
            self.close_for(RETRY_INTERVAL);
        }
    }
}
