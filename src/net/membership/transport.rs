//! chitchat's messages over sealed datagrams.

use super::fragments::{Cutter, Joiner};
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable as _, Serializable as _};
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tertulia_base::limits;
use tertulia_base::seams::Datagrams;
use tertulia_security::DatagramSealer;

/// The pause after a read that failed: an error that stays must not keep a core busy.
const PAUSE: Duration = Duration::from_millis(10);

/// Hands chitchat the one socket there is.
pub struct SealedTransport(Mutex<Option<SealedSocket>>);

impl SealedTransport {
    /// Over this socket; what comes in is opened by the sealer.
    #[must_use]
    pub fn new(socket: Box<dyn Datagrams>, sealer: DatagramSealer) -> Self {
        Self(Mutex::new(Some(SealedSocket {
            socket,
            sealer,
            cutter: Cutter::default(),
            joiner: Joiner::default(),
            buffer: vec![0; limits::DATAGRAM_BYTES_MAX + 1],
        })))
    }
}

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, _at: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the socket is in use"))?))
    }
}

struct SealedSocket {
    socket: Box<dyn Datagrams>,
    sealer: DatagramSealer,
    cutter: Cutter,
    /// Kept here, not in `recv`, which is cancelled whenever another event comes first.
    joiner: Joiner,
    /// One byte more than a datagram may have, so that a longer one is not taken for its beginning.
    buffer: Vec<u8>,
}

impl SealedSocket {
    fn read(&mut self, bytes: usize) -> Option<ChitchatMessage> {
        let opened = self.sealer.open(&self.buffer[..bytes]);
        let Some((sender, piece)) = opened else {
            metrics::counter!("tertulia_gossip_refused_total").increment(1);
            return None;
        };
        let message = self.joiner.join(sender, &piece)?;
        let read = ChitchatMessage::deserialize(&mut &message[..]);
        if read.is_err() {
            metrics::counter!("tertulia_gossip_refused_total").increment(1);
        }
        read.ok()
    }
}

#[async_trait]
impl Socket for SealedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let mut plain = Vec::new();
        message.serialize(&mut plain);
        for piece in self.cutter.cut(&plain) {
            let sealed = self.sealer.seal(&piece);
            // The far end is down or unreachable: the message counts as lost.
            if let Err(error) = self.socket.send(&sealed, to).await {
                tracing::debug!(%error, %to, "a datagram was not sent");
                return Ok(());
            }
        }
        Ok(())
    }

    /// Never fails, as an error would end gossip for good. Datagrams that do not open are skipped.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            match self.socket.receive(&mut self.buffer).await {
                Ok((bytes, from)) => {
                    if let Some(message) = self.read(bytes) {
                        return Ok((from, message));
                    }
                }
                Err(error) => {
                    // The answer of a far end that does not listen comes in this way too.
                    tracing::debug!(%error, "no datagram was received");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }
}
