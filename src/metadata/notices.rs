//! Notices: small best-effort messages to all members. They are not persisted and may be lost.

use super::registers::Registers;
use super::wire::Request;
use tertulia_base::limits::REGISTER_CALL_TIMEOUT;

/// Callback for each notice from another member.
pub(super) type NoticeListener = Box<dyn Fn(&[u8]) + Send + Sync>;

impl Registers {
    /// Sends a notice to the other members without waiting for them.
    pub fn notify(&self, notice: Vec<u8>) {
        let client = &self.client;
        drop(client.call_all(&client.peers(), &Request::Notice(notice), REGISTER_CALL_TIMEOUT));
    }

    /// Registers the callback for notices from other members. A second listener is ignored.
    pub fn listen(&self, listener: impl Fn(&[u8]) + Send + Sync + 'static) {
        let _ = self.client.notice_listener.set(Box::new(listener));
    }
}
