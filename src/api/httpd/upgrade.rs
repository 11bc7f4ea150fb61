//! Connections that went over to another protocol: they keep their place among the connections,
//! are waited for when the listener drains, and are cut with the rest.

use super::connection::ListenerState;
use std::future::Future;
use std::sync::Arc;

/// In the data of each HTTP/1.1 request: a handler that upgrades the connection runs it with this.
#[derive(Clone)]
pub struct Upgrades {
    pub(super) state: Arc<ListenerState>,
    /// The connection's place, and the sign that its bytes are no header.
    pub(super) guards: Arc<dyn Send + Sync>,
}

impl Upgrades {
    /// Serves the upgraded connection in a task of its own.
    pub fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let (abort, guards) = (self.state.abort.clone(), self.guards.clone());
        let task = async move {
            let _guards = guards;
            tokio::select! {
                () = connection => {}
                () = abort.cancelled() => {}
            }
        };
        self.state.spawn.task(Box::pin(self.state.tasks.track_future(task)));
    }

    /// Runs a piece of its work to the end, whatever becomes of the connection.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.state.spawn.task(Box::pin(self.state.tasks.track_future(work)));
    }
}
