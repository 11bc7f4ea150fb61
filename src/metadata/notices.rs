//! Notices: small news for all members that is kept in memory only, and may be lost on its way.

use super::registers::Registers;
use super::wire::Request;
use tertulia_base::limits::REGISTER_CALL_TIMEOUT;

/// Is called with each notice of another member.
pub(super) type NoticeListener = Box<dyn Fn(&[u8]) + Send + Sync>;

impl Registers {
    /// Sends a notice to the other members, and does not wait for them.
    pub fn notify(&self, notice: Vec<u8>) {
        let client = &self.client;
        drop(client.call_all(&client.peers(), &Request::Notice(notice), REGISTER_CALL_TIMEOUT));
    }

    /// Has `listener` called with the notices of other members from now on. A second listener is ignored.
    pub fn listen(&self, listener: impl Fn(&[u8]) + Send + Sync + 'static) {
        let _ = self.client.listener.set(Box::new(listener));
    }
}
