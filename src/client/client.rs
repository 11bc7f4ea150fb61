//! The client and its builder.

use crate::config::{Config, ConfigError, Trust, bearer};
use crate::consumer::Consumer;
use crate::endpoint::Endpoint;
use crate::error::{Error, RequestError};
use crate::isolation::Isolation;
use crate::lease::Lease;
use crate::message::{Failure, Message};
use crate::request::{Request, random_key};
use crate::response::{InvalidResponse, Response};
use crate::retry;
use crate::settler::Settler;
use crate::source::Source;
use crate::token::TokenSource;
use crate::transport::Transport;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api_types::messages::{
    OutgoingMessage, ReceiveRequest, ReceiveResponse, SendRequest, SendResponse,
};
use tertulia_base::boxed;
use tertulia_base::names::{QueueName, TopicName};
use tokio::time::Instant;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// How long [`Client::call`] retries a request.
#[derive(Clone, Copy, Debug)]
enum RetryLimit {
    Timeout(Duration),
    FailFast,
}

/// Configures a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    config: Config,
    reads_env: bool,
    retry_limit: RetryLimit,
}

impl ClientBuilder {
    /// Sets the nodes to fail over between. Default: `https://localhost:7420`.
    pub fn endpoints(mut self, endpoints: impl IntoIterator<Item = Endpoint>) -> Self {
        self.config.endpoints = endpoints.into_iter().collect();
        self
    }

    /// Trusts only these certificates, in PEM format. Default: the system's CAs.
    pub fn ca_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.config.trust.ca_pem = Some(pem.into());
        self
    }

    /// Authenticates with an API key secret, a session token or an OIDC token.
    pub fn token(mut self, token: &str) -> Self {
        self.config.trust.token = Some(TokenSource::fixed(token));
        self
    }

    /// Reads the token from a file, and reads it again whenever the broker rejects it.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.trust.token = Some(TokenSource::File(path.into()));
        self
    }

    /// Calls `load` for a token before the first request, and again whenever the broker rejects it.
    /// The function may block. If it fails, the request is retried as in an outage.
    pub fn token_fn<E: fmt::Display>(
        mut self,
        load: impl Fn() -> Result<String, E> + Send + Sync + 'static,
    ) -> Self {
        self.config.trust.token = Some(TokenSource::function(load));
        self
    }

    /// Adds certificates to switch to if the earlier ones do not verify the broker. `token`
    /// replaces the earlier token, which may be meant for another cluster. A malformed fallback is
    /// ignored, along with those after it.
    pub fn fallback(mut self, ca_pem: impl Into<Vec<u8>>, token: Option<&str>) -> Self {
        let trust = Trust { ca_pem: Some(ca_pem.into()), token: token.map(TokenSource::fixed) };
        self.config.fallbacks.push(trust);
        self
    }

    /// Takes the options that are not set from the environment, as [`Client::from_env`] does.
    pub fn with_env(self) -> Self {
        Self { reads_env: true, ..self }
    }

    /// Sets how long a request may take, including retries but not long-poll time. Default: 30 s.
    ///
    /// A slow node has 15 s to respond. One that does not even respond to a probe is left after
    /// about 2 s if another node does, except by a request that is written and unsafe to repeat.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { retry_limit: RetryLimit::Timeout(timeout), ..self }
    }

    /// Retries only [briefly](retry::briefly) instead of until a timeout, for interactive programs.
    pub fn fail_fast(self) -> Self {
        Self { retry_limit: RetryLimit::FailFast, ..self }
    }

    /// Creates the client. It connects when it is first used.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if an option, or a file that it names, is invalid.
    pub fn build(self) -> Result<Client, ConfigError> {
        let Self { mut config, reads_env, retry_limit } = self;
        if reads_env {
            config.fill_from_env()?;
        }
        let transport = Arc::new(config.into_transport()?);
        Ok(Client { transport, isolation: Isolation::default(), retry_limit })
    }
}

/// A message that is durably stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SentMessage {
    /// See [`Message::id`].
    pub id: String,
    /// See [`Message::uuid`]. A topic's copy in a queue has its own.
    pub uuid: Option<String>,
    /// Whether an earlier request or attempt had already stored the message.
    pub is_duplicate: bool,
}

/// A client that reaches the broker through any of its nodes. Clones are cheap, and share their
/// connections.
#[derive(Clone)]
pub struct Client {
    transport: Arc<Transport>,
    isolation: Isolation,
    retry_limit: RetryLimit,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.endpoint())
    }
}

impl Client {
    /// Creates a client from `TERTULIA_ENDPOINT`, `TERTULIA_CA` and `TERTULIA_TOKEN` or
    /// `TERTULIA_TOKEN_FILE`. What they leave unset comes from the profile that `tertulia login`
    /// saved.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if a variable, the CA file or the profile is invalid.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::builder().with_env().build()
    }

    /// Returns a builder with the default options.
    pub fn builder() -> ClientBuilder {
        let retry_limit = RetryLimit::Timeout(TIMEOUT_DEFAULT);
        ClientBuilder { config: Config::default(), reads_env: false, retry_limit }
    }

    /// Sends text, bytes or an [`OutgoingMessage`] to a queue, and returns the message's id once it
    /// is durably stored. Retries are [deduplicated](Self::call_deduplicated).
    ///
    /// ```
    /// # use tertulia_client::{Client, OutgoingMessage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.send("orders", "two coffees").await?;
    ///
    /// let mut order = OutgoingMessage::json(&["tea", "toast"])?;
    /// order.dedup_id = Some("order-42".to_owned());
    /// client.send("orders", order).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// After an error, the message is not stored unless [`Error::is_outcome_unknown`].
    #[inline]
    pub async fn send(
        &self,
        queue: &str,
        message: impl Into<OutgoingMessage>,
    ) -> Result<String, Error> {
        Ok(self.send_message(queue, message).await?.id)
    }

    /// Like [`send`](Self::send), but also returns the message's `uuid`.
    ///
    /// # Errors
    /// Fails like [`send`](Self::send).
    #[inline]
    pub async fn send_message(
        &self,
        queue: &str,
        message: impl Into<OutgoingMessage>,
    ) -> Result<SentMessage, Error> {
        let path = format!("/v1/queues/{}/messages", QueueName::parse(queue)?);
        self.post_message(path, message.into()).await
    }

    /// Like [`send`](Self::send), for a topic. It also succeeds if no subscription matches.
    ///
    /// ```
    /// # use tertulia_client::{Client, OutgoingMessage};
    /// # async fn example(client: Client) -> Result<(), tertulia_client::Error> {
    /// let mut goal = OutgoingMessage::from("goal");
    /// goal.routing_key = Some("sports.football".to_owned());
    /// client.publish("news", goal).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// After an error, the message is not stored unless [`Error::is_outcome_unknown`].
    #[inline]
    pub async fn publish(
        &self,
        topic: &str,
        message: impl Into<OutgoingMessage>,
    ) -> Result<String, Error> {
        Ok(self.publish_message(topic, message).await?.id)
    }

    /// Like [`publish`](Self::publish), but also returns the message's `uuid`.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish).
    #[inline]
    pub async fn publish_message(
        &self,
        topic: &str,
        message: impl Into<OutgoingMessage>,
    ) -> Result<SentMessage, Error> {
        let path = format!("/v1/topics/{}/messages", TopicName::parse(topic)?);
        self.post_message(path, message.into()).await
    }

    /// Posts a batch of one message. The request fails as a whole if that message does.
    #[boxed]
    async fn post_message(
        &self,
        path: String,
        message: OutgoingMessage,
    ) -> Result<SentMessage, Error> {
        let request = Request::post(path).json(&SendRequest { messages: vec![message] });
        let response = self.call_deduplicated(&request, &random_key()).await?;
        // The response to a publish has these fields too.
        let result = response.json::<SendResponse>()?.results.pop().ok_or(InvalidResponse)?;
        let id = result.id.ok_or(InvalidResponse)?;
        Ok(SentMessage { id, uuid: result.uuid, is_duplicate: result.status == "duplicate" })
    }

    /// Returns a consumer that runs `handler` for each message of a queue, or of a subscription
    /// that is named as `TOPIC/NAME`. It starts when it is awaited.
    ///
    /// A message's lease is extended while its handler runs. `Ok` acknowledges the message. An
    /// error or a panic counts a [`Failure`], and the message is retried after the queue's backoff.
    ///
    /// ```
    /// # use tertulia_client::{Client, Message};
    /// # async fn prepare(order: &str) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(client: Client) -> Result<(), tertulia_client::Error> {
    /// # let shutdown = tokio::signal::ctrl_c();
    /// let handler = |message: Message| async move {
    ///     prepare(message.text()?).await?;
    ///     Ok(())
    /// };
    /// client.consume("orders", handler).concurrency(8).shutdown_on(shutdown).await?;
    /// # Ok(()) }
    /// ```
    pub fn consume<H, F>(&self, source: &str, handler: H) -> Consumer
    where
        H: Fn(Message) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        Consumer::new(
            self.transport.clone(),
            self.isolation.clone(),
            source,
            Arc::new(move |it| Box::pin(handler(it))),
        )
    }

    /// Leases messages from a queue or from `TOPIC/NAME`. Unlike with [`consume`](Self::consume),
    /// the caller has to settle or extend each lease before it expires. With `auto_ack`, the
    /// messages are already settled, so drop their leases.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. Any leases that it took then expire.
    #[boxed]
    pub async fn receive(
        &self,
        source: &str,
        options: &ReceiveRequest,
    ) -> Result<Vec<(Message, Lease)>, Error> {
        let source = Source::parse(source)?;
        let response: ReceiveResponse =
            self.call(&Request::receive(&source, options)).await?.json()?;

        let settler = Arc::new(Settler::new(self.transport.clone(), source));
        let deliveries = response.messages.into_iter().map(|fields| {
            let lease = Lease::new(settler.clone(), &fields, Duration::ZERO);
            (Message::from(fields), lease)
        });
        Ok(deliveries.collect())
    }

    /// Sends a request to any route, with failover and retries. A request that may have taken
    /// effect is repeated only if it is [idempotent](Request::idempotent).
    ///
    /// # Errors
    /// Returns a [`RequestError`] unless a node responds with a 2xx status.
    #[boxed]
    pub async fn call(&self, request: &Request<'_>) -> Result<Response, RequestError> {
        match self.retry_limit {
            RetryLimit::Timeout(timeout) => {
                let deadline = Instant::now().checked_add(timeout.saturating_add(request.wait));
                self.transport.call(request, &retry::unless_misconfigured, deadline).await
            }
            RetryLimit::FailFast => self.transport.call(request, &retry::briefly, None).await,
        }
    }

    /// Like [`call`](Self::call), but `policy` alone decides how long to retry.
    ///
    /// # Errors
    /// Returns a [`RequestError`] unless a node responds with a 2xx status.
    #[boxed]
    pub async fn call_with(
        &self,
        request: &Request<'_>,
        policy: &retry::Policy<'_>,
    ) -> Result<Response, RequestError> {
        self.transport.call(request, policy, None).await
    }

    /// Makes a send or publish request with the idempotency key `key`. If the queue or topic has
    /// deduplication turned off, makes it without the key, and then retries only attempts that had
    /// no effect.
    ///
    /// A retry can store the messages twice if it comes after the deduplication window, or if
    /// deduplication is turned off between two attempts.
    ///
    /// # Errors
    /// Returns a [`RequestError`] unless a node responds with a 2xx status.
    #[boxed]
    pub async fn call_deduplicated(
        &self,
        request: &Request<'_>,
        key: &str,
    ) -> Result<Response, RequestError> {
        match self.call(&request.clone().idempotency_key(key)).await {
            Err(error) if error.problem().errors.iter().any(|it| it.code == "no-dedup") => {
                self.call(request).await
            }
            result => result,
        }
    }

    /// Returns a client with another token. It trusts only the certificates that are now in use.
    ///
    /// # Errors
    /// Returns [`ConfigError::InvalidToken`] if the token cannot be sent in a header.
    pub fn with_token(&self, token: &str) -> Result<Self, ConfigError> {
        Ok(Self { transport: Arc::new(self.transport.authorized(bearer(token)?)), ..self.clone() })
    }

    /// Returns a client with its own connections to the endpoint at `index`, modulo their number,
    /// for spreading load. It stays on a node that responds with 503, and each of its attempts is
    /// a round of its own.
    pub fn pinned(&self, index: usize) -> Self {
        Self { transport: Arc::new(self.transport.pinned(index)), ..self.clone() }
    }

    /// Returns the node that the next request tries first.
    pub fn endpoint(&self) -> &Endpoint {
        self.transport.endpoint()
    }

    /// Returns how often the client has switched to a [fallback](ClientBuilder::fallback).
    pub fn fallbacks_used(&self) -> usize {
        self.transport.fallbacks_used()
    }
}
