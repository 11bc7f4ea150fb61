//! The parameters of a benchmark run.

use std::time::Duration;
use tertulia_base::names::QueueName;
use tertulia_client::Endpoint;
use zeroize::Zeroizing;

/// How the benchmark authenticates.
pub enum BenchLogin {
    /// Registers a temporary user and deletes it after the run. Requires open registration.
    Register,
    /// Logs in as an existing user, and logs out after the run.
    Password {
        /// The user's name.
        username: String,
        /// The user's password.
        password: Zeroizing<String>,
    },
    /// A session token or an API key secret.
    Token(Zeroizing<String>),
}

/// The parameters of a run.
pub struct Plan {
    /// The nodes, at least one. Connections are distributed over them round-robin.
    pub endpoints: Vec<Endpoint>,
    /// The certificates to trust, as PEM.
    pub ca_pem: Vec<u8>,
    /// The credentials of all producers and consumers.
    pub credentials: BenchLogin,
    /// The queue to use. If it does not exist, it is created for the run and deleted afterwards.
    /// `None` picks a random name.
    pub queue: Option<QueueName>,
    /// The number of producers, each with its own message sequence.
    pub producers: usize,
    /// The number of concurrent sends, each on its own connection. At least one per producer.
    pub in_flight: usize,
    /// The number of consumers, each on its own connection. With 0, nothing is received or
    /// verified.
    pub consumers: usize,
    /// Messages per send request.
    pub batch: usize,
    /// The maximum number of messages per receive request.
    pub receive_batch: usize,
    /// The size of a message body, in bytes.
    pub size_bytes: usize,
    /// Messages per second across all producers, regardless of response times. With 0, each send
    /// starts as soon as the previous one completes.
    pub rate: u64,
    /// The duration of the send phase.
    pub seconds: u64,
    /// How long to wait after the send phase for acknowledged messages to be delivered.
    pub drain: Duration,
}
