//! The greeting at the start of each connection: the node, its cluster, and the protocols that it speaks.
//! The connecting end sends its greeting first.

use super::Class;
use serde::{Deserialize, Serialize};
use std::io;
use tertulia_base::ids::{Boot, NodeId};
use tertulia_base::limits;
use tertulia_base::seams::ByteStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The oldest and the newest protocol that this release speaks.
const PROTOCOLS: (u16, u16) = (13, 13);
/// What a greeting begins with.
const MAGIC: [u8; 4] = *b"TTLA";
/// Stands for the cluster of a node that is in none yet. Such a node may only ask, on a connection of the
/// class `Control`, what others know of the founding of the cluster.
pub const NO_CLUSTER: [u8; 32] = [0; 32];

/// What each end says of itself. Only appended to: an older release skips what it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The oldest protocol that it speaks.
    pub oldest: u16,
    /// The newest.
    pub newest: u16,
    /// The hash of the cluster's first layout, or [`NO_CLUSTER`].
    pub cluster: [u8; 32],
    /// The node.
    pub node: NodeId,
    /// Its boot.
    pub boot: Boot,
    /// What the connection is for; the connecting end decides.
    pub class: Class,
    /// The node that the connecting end looks for, if it looks for one. So the accepting end can refuse a
    /// connection that is meant for another node, before it replaces a good one.
    pub sought: Option<NodeId>,
}

/// What a node says of itself on all its connections.
#[derive(Clone, Copy, Debug)]
pub struct Myself {
    /// The hash of the cluster's first layout, or [`NO_CLUSTER`].
    pub cluster: [u8; 32],
    /// This node.
    pub node: NodeId,
    /// Its boot.
    pub boot: Boot,
}

/// Why a connection is refused at the greeting.
#[derive(Debug, thiserror::Error)]
pub enum Unwelcome {
    /// It went away.
    #[error("the connection broke during the greeting: {0}")]
    Broken(#[from] io::Error),
    /// It took too long.
    #[error("no greeting came in time")]
    Slow,
    /// It does not speak this protocol at all.
    #[error("what came is no greeting")]
    Garbled,
    /// It speaks other versions of the protocol.
    #[error("it speaks protocols {oldest} to {newest}, this node others")]
    Protocol {
        /// The oldest that it speaks.
        oldest: u16,
        /// The newest.
        newest: u16,
    },
    /// It is in no cluster yet.
    #[error("it is in no cluster yet")]
    Unborn,
    /// It is of another cluster.
    #[error("it belongs to another cluster")]
    Cluster,
    /// It says that it is another node than its certificate shows, or than was looked for.
    #[error("it says that it is node {said}, and is to be node {is}")]
    Identity {
        /// What it says.
        said: NodeId,
        /// What it has to be.
        is: NodeId,
    },
    /// It looks for another node: this one has begun anew at that node's address.
    #[error("it looks for node {sought}, which is not here")]
    Sought {
        /// The node that it looks for.
        sought: NodeId,
    },
    /// It is this node itself, or has its identity.
    #[error("it has this node's own identity")]
    Own,
}

impl Myself {
    fn greeting(&self, class: Class, sought: Option<NodeId>) -> Greeting {
        let Self { cluster, node, boot } = *self;
        let (oldest, newest) = PROTOCOLS;
        Greeting { oldest, newest, cluster, node, boot, class, sought }
    }

    /// Greets as the connecting end. `is` is the node that the far end has to be, if that is known.
    ///
    /// # Errors
    /// [`Unwelcome`].
    pub async fn greet(
        &self,
        stream: &mut dyn ByteStream,
        class: Class,
        is: Option<NodeId>,
    ) -> Result<Greeting, Unwelcome> {
        let both = async {
            write(stream, &self.greeting(class, is)).await?;
            read(stream).await
        };
        let theirs = in_time(both).await?;
        self.judge(&theirs, is)?;
        // A node that is in no cluster yet only asks which nodes there are, so any answer is fine.
        if self.cluster == NO_CLUSTER {
            return Ok(theirs);
        }
        match theirs.cluster {
            NO_CLUSTER => Err(Unwelcome::Unborn),
            cluster if cluster != self.cluster => Err(Unwelcome::Cluster),
            _ => Ok(theirs),
        }
    }

    /// Greets as the accepting end. `shown` is the node that the far end's certificate names; `None`
    /// without TLS.
    ///
    /// # Errors
    /// [`Unwelcome`].
    pub async fn welcome(
        &self,
        stream: &mut dyn ByteStream,
        shown: Option<NodeId>,
    ) -> Result<Greeting, Unwelcome> {
        // It is answered whatever it said, so that both ends know what is wrong.
        let both = async {
            let theirs = read(stream).await?;
            write(stream, &self.greeting(theirs.class, None)).await?;
            Ok(theirs)
        };
        let theirs = in_time(both).await?;
        self.judge(&theirs, shown)?;
        if let Some(sought) = theirs.sought.filter(|sought| *sought != self.node) {
            return Err(Unwelcome::Sought { sought });
        }
        match theirs.cluster {
            NO_CLUSTER if theirs.class == Class::Control => Ok(theirs),
            NO_CLUSTER => Err(Unwelcome::Unborn),
            cluster if cluster != self.cluster => Err(Unwelcome::Cluster),
            _ => Ok(theirs),
        }
    }

    fn judge(&self, theirs: &Greeting, is: Option<NodeId>) -> Result<(), Unwelcome> {
        let Greeting { oldest, newest, node: said, .. } = *theirs;
        if oldest > PROTOCOLS.1 || newest < PROTOCOLS.0 {
            return Err(Unwelcome::Protocol { oldest, newest });
        }
        if let Some(is) = is
            && is != said
        {
            return Err(Unwelcome::Identity { said, is });
        }
        if said == self.node {
            return Err(Unwelcome::Own);
        }
        Ok(())
    }
}

async fn in_time(
    both: impl Future<Output = Result<Greeting, Unwelcome>>,
) -> Result<Greeting, Unwelcome> {
    tokio::time::timeout(limits::PEER_GREETING_TIME, both).await.map_err(|_| Unwelcome::Slow)?
}

async fn write(stream: &mut dyn ByteStream, greeting: &Greeting) -> Result<(), Unwelcome> {
    stream.write_all(&encode(greeting)).await?;
    stream.flush().await?;
    Ok(())
}

fn encode(greeting: &Greeting) -> Vec<u8> {
    let body = postcard::to_stdvec(greeting).expect("a greeting always encodes");
    let length = u32::try_from(body.len()).expect("a greeting is short");
    [&MAGIC[..], &length.to_be_bytes(), &body].concat()
}

async fn read(stream: &mut dyn ByteStream) -> Result<Greeting, Unwelcome> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    let length = stream.read_u32().await? as usize;
    if magic != MAGIC || length > limits::PEER_GREETING_BYTES_MAX {
        return Err(Unwelcome::Garbled);
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let (greeting, _later) = postcard::take_from_bytes(&body).map_err(|_| Unwelcome::Garbled)?;
    Ok(greeting)
}

#[cfg(test)]
#[path = "greeting_tests.rs"]
mod tests;
