//! chitchat's messages over sealed datagrams.

use super::fragments::{Fragmenter, Reassembler};
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable as _, Serializable as _};
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::env::DatagramSocket;
use tertulia_base::limits;
use tertulia_security::DatagramCipher;

/// The pause after a read that failed: an error that stays must not keep a core busy.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Hands chitchat the one socket there is.
pub struct EncryptedTransport(Mutex<Option<EncryptedSocket>>);

impl EncryptedTransport {
    /// Over this socket; what comes in is opened by the sealer.
    #[must_use]
    pub fn new(socket: Box<dyn DatagramSocket>, cipher: DatagramCipher) -> Self {
        Self(Mutex::new(Some(EncryptedSocket {
            socket,
            cipher,
            fragmenter: Fragmenter::default(),
            reassembler: Reassembler::default(),
            buffer: vec![0; limits::DATAGRAM_BYTES_MAX + 1],
        })))
    }
}

#[async_trait]
impl Transport for EncryptedTransport {
    async fn open(&self, _addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the gossip socket is already in use"))?))
    }
}

struct EncryptedSocket {
    socket: Box<dyn DatagramSocket>,
    cipher: DatagramCipher,
    fragmenter: Fragmenter,
    /// Kept here, not in `recv`, which is cancelled whenever another event comes first.
    reassembler: Reassembler,
    /// One byte more than a datagram may have, so that a longer one is not taken for its beginning.
    buffer: Vec<u8>,
}

impl EncryptedSocket {
    fn decode(&mut self, len: usize) -> Option<ChitchatMessage> {
        let decrypted = self.cipher.decrypt(&self.buffer[..len]);
        let Some((sender, fragment)) = decrypted else {
            metrics::counter!("tertulia_gossip_rejected_total").increment(1);
            return None;
        };
        let message = self.reassembler.push(sender, &fragment)?;
        let result = ChitchatMessage::deserialize(&mut &message[..]);
        if result.is_err() {
            metrics::counter!("tertulia_gossip_rejected_total").increment(1);
        }
        result.ok()
    }
}

#[async_trait]
impl Socket for EncryptedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let mut plaintext = Vec::new();
        message.serialize(&mut plaintext);
        for fragment in self.fragmenter.split(&plaintext) {
            let ciphertext = self.cipher.encrypt(&fragment);
            // The far end is down or unreachable: the message counts as lost.
            if let Err(error) = self.socket.send(&ciphertext, to).await {
                tracing::debug!(%error, %to, "failed to send datagram");
                return Ok(());
            }
        }
        Ok(())
    }

    /// Never fails, as an error would end gossip for good. Datagrams that do not open are skipped.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            match self.socket.receive(&mut self.buffer).await {
                Ok((len, from)) => {
                    if let Some(message) = self.decode(len) {
                        return Ok((from, message));
                    }
                }
                Err(error) => {
                    // The answer of a far end that does not listen comes in this way too.
                    tracing::debug!(%error, "failed to receive datagram");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
