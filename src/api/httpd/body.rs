//! Request bodies: read before the handler runs, bounded in size, time and memory. A body that is
//! refused is answered at once; what a client still sends of it is then read and thrown away for
//! a while, because a socket closed over unread bytes takes the answer with it.

use super::gzip;
use super::upgraded::Upgrades;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use poem::error::ResponseError;
use poem::http::{StatusCode, header};
use poem::{Body, Request};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::limits;
use tertulia_base::memory::{Account, MemoryFull, Reservation};
use tertulia_base::seams::Spawn;

/// The body is larger than this listener takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request body is larger than {limit} bytes")]
pub struct BodyTooLarge {
    /// The most it takes, in bytes.
    pub limit: usize,
}

/// The body was not there in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request body did not arrive within {} s", .within.as_secs())]
pub struct BodyTimeout {
    /// The time it had.
    pub within: Duration,
}

/// The body ended early or was framed wrongly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request body broke off")]
pub struct BodyBroken;

/// The client's memory quota cannot hold the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct BodyMemoryFull(pub MemoryFull);

impl ResponseError for BodyTooLarge {
    fn status(&self) -> StatusCode {
        StatusCode::PAYLOAD_TOO_LARGE
    }
}

impl ResponseError for BodyTimeout {
    fn status(&self) -> StatusCode {
        StatusCode::REQUEST_TIMEOUT
    }
}

impl ResponseError for BodyMemoryFull {
    fn status(&self) -> StatusCode {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

impl ResponseError for BodyBroken {
    fn status(&self) -> StatusCode {
        StatusCode::BAD_REQUEST
    }
}

/// Bounds on request bodies.
#[derive(Clone, Copy, Debug)]
pub struct BodyOptions {
    /// Bytes of one body.
    pub body_bytes_max: usize,
    /// Time for one body.
    pub body_time: Duration,
    /// Bytes of a refused body that are read and thrown away.
    pub discard_bytes_max: usize,
    /// Time for which a refused body is read and thrown away.
    pub discard_time: Duration,
}

impl Default for BodyOptions {
    fn default() -> Self {
        Self {
            body_bytes_max: limits::BODY_BYTES_MAX,
            body_time: limits::BODY_TIME,
            discard_bytes_max: limits::BODY_DISCARD_BYTES_MAX,
            discard_time: limits::BODY_DISCARD_TIME,
        }
    }
}

/// Reads the bodies of requests.
#[derive(Clone)]
pub struct BodyReader {
    options: BodyOptions,
    spawn: Arc<dyn Spawn>,
}

impl BodyReader {
    /// Reads bodies within the given bounds.
    #[must_use]
    pub fn new(options: BodyOptions, spawn: Arc<dyn Spawn>) -> Self {
        Self { options, spawn }
    }

    /// Replaces a request's body with its bytes; returns what they are charged to `account`. Without an account the
    /// body is empty. `own_max`: a tighter bound for this request's route, in bytes.
    ///
    /// # Errors
    /// One of this file's.
    pub async fn fill(
        &self,
        request: &mut Request,
        account: Option<&Account>,
        own_max: Option<usize>,
    ) -> poem::Result<Option<Reservation>> {
        let body = request.take_body();
        let Some(mut held) = account.filter(|_| !body.is_empty()).map(Account::empty) else {
            return Ok(None);
        };
        let limit = self.options.body_bytes_max.min(own_max.unwrap_or(usize::MAX));
        let read = self.read(request, body, limit, &mut held).await;
        read.map(|()| Some(held)).map_err(BodyRefusal::into_error)
    }

    async fn read(
        &self,
        request: &mut Request,
        body: Body,
        limit: usize,
        held: &mut Reservation,
    ) -> Result<(), BodyRefusal> {
        let mut frames: BodyFrames = Box::pin(body.into_bytes_stream());
        let declared = declared_bytes(request);
        if declared.is_some_and(|bytes| bytes > limit) {
            // A client that asks before sending (`Expect: 100-continue`) has been answered: nothing comes.
            if !request.headers().contains_key(header::EXPECT) {
                self.discard(request, frames);
            }
            return Err(BodyRefusal::TooLarge(BodyTooLarge { limit }));
        }
        let within = self.options.body_time;
        let reading = collect(&mut frames, declared, limit, held);
        let outcome = match tokio::time::timeout(within, reading).await {
            Ok(outcome) => outcome,
            Err(_) => Err(BodyRefusal::Timeout(BodyTimeout { within })),
        };
        match outcome {
            Ok(bytes) if !bytes.is_empty() && gzip::is_packed(request)? => {
                // Boxed: few bodies are packed, and all requests would carry the size of this future.
                request.set_body(Box::pin(gzip::unpack(&bytes, limit, held)).await?);
            }
            Ok(bytes) => request.set_body(bytes),
            Err(refusal) => {
                if matches!(refusal, BodyRefusal::TooLarge(_) | BodyRefusal::Full) {
                    self.discard(request, frames);
                }
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Reads on beside the answer, within bounds, so that the client gets to read the answer.
    fn discard(&self, request: &Request, frames: BodyFrames) {
        let reading = throw_away(frames, self.options);
        match request.data::<Upgrades>() {
            // In HTTP/1.1 the connection has to know that these bytes are no head.
            Some(connection) => connection.serve(reading),
            None => self.spawn.task(Box::pin(reading)),
        }
    }
}

/// Reads the body of a request that is refused and throws it away: a socket that is closed over unread
/// bytes takes the answer with it.
pub async fn discard(body: Body) {
    throw_away(Box::pin(body.into_bytes_stream()), BodyOptions::default()).await;
}

async fn throw_away(mut frames: BodyFrames, options: BodyOptions) {
    let mut left = options.discard_bytes_max;
    let reading = async {
        while let Some(Ok(frame)) = frames.next().await {
            match left.checked_sub(frame.len()) {
                Some(rest) => left = rest,
                None => return,
            }
        }
    };
    let _ = tokio::time::timeout(options.discard_time, reading).await;
}

type BodyFrames = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// The bytes that a request says its body has.
pub fn declared_bytes(request: &Request) -> Option<usize> {
    let text = request.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?;
    // hyper has refused what is no number; one too large for this machine is above every limit.
    Some(text.parse().unwrap_or(usize::MAX))
}

/// Reads a body. Its memory follows what has arrived, not what was announced.
async fn collect(
    frames: &mut BodyFrames,
    declared: Option<usize>,
    limit: usize,
    held: &mut Reservation,
) -> Result<Bytes, BodyRefusal> {
    let most = declared.unwrap_or(limit).min(limit);
    let mut body = Vec::new();
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(|_| BodyRefusal::Broken)?;
        let needed = body.len() + frame.len();
        if needed > limit {
            return Err(BodyRefusal::TooLarge(BodyTooLarge { limit }));
        }
        if needed > body.capacity() {
            let capacity = (body.capacity() * 2).min(most).max(needed);
            held.grow_to(capacity).map_err(|MemoryFull| BodyRefusal::Full)?;
            body.reserve_exact(capacity - body.len());
        }
        body.extend_from_slice(&frame);
    }
    held.grow_to(limits::BODY_COST * body.len()).map_err(|MemoryFull| BodyRefusal::Full)?;
    Ok(Bytes::from(body))
}

/// Why a body is not taken.
pub(super) enum BodyRefusal {
    TooLarge(BodyTooLarge),
    Timeout(BodyTimeout),
    Full,
    Broken,
    OtherCoding,
    NoGzip,
}

impl BodyRefusal {
    fn into_error(self) -> poem::Error {
        let (reason, error) = match self {
            Self::TooLarge(e) => ("body_too_large", e.into()),
            Self::Timeout(e) => ("body_timeout", e.into()),
            Self::Full => ("memory_full", BodyMemoryFull(MemoryFull).into()),
            Self::Broken => ("body_broken", BodyBroken.into()),
            Self::OtherCoding => {
                let detail = "Content-Encoding: send the body plain, or as gzip";
                (
                    "body_broken",
                    poem::Error::from_string(detail, StatusCode::UNSUPPORTED_MEDIA_TYPE),
                )
            }
            Self::NoGzip => {
                let detail = "Content-Encoding says gzip, and the body is no whole gzip stream";
                ("body_broken", poem::Error::from_string(detail, StatusCode::BAD_REQUEST))
            }
        };
        metrics::counter!("tertulia_http_refused_total", "reason" => reason).increment(1);
        error
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use poem::Endpoint;
    use poem::endpoint::make;
    use tertulia_base::memory::Memory;
    use tertulia_base::seams::SystemSpawn;

    fn small() -> BodyOptions {
        BodyOptions { body_bytes_max: 4_096, ..BodyOptions::default() }
    }

    fn charged_to(memory: &Memory, body: Body) -> Request {
        Request::builder().extension(memory.of_stranger([192, 0, 2, 1].into())).body(body)
    }

    fn chunks(chunks: Vec<io::Result<&'static [u8]>>) -> Body {
        Body::from_bytes_stream(futures_util::stream::iter(chunks))
    }

    fn chunked(all: Vec<io::Result<&'static [u8]>>) -> Request {
        charged_to(&Memory::default(), chunks(all))
    }

    fn echo(read: &BodyReader) -> impl Endpoint<Output = Vec<u8>> + use<> {
        let read = read.clone();
        make(move |mut request: Request| {
            let (read, account) = (read.clone(), request.data::<Account>().cloned());
            async move {
                let _held = read.fill(&mut request, account.as_ref(), None).await?;
                Ok::<_, poem::Error>(request.into_body().into_vec().await?)
            }
        })
    }

    #[tokio::test]
    async fn bodies_arrive_whole_and_their_memory_comes_back() {
        let read = BodyReader::new(small(), Arc::new(SystemSpawn));
        let (app, memory) = (echo(&read), Memory::default());
        for _ in 0..5 {
            let body = chunks(vec![Ok(&[1; 4_000]), Ok(&[2; 90]), Ok(&[3; 6])]);
            let request = charged_to(&memory, body);
            let body = app.call(request).await.unwrap();
            assert_eq!((body.len(), body[0], body[4_000], body[4_095]), (4_096, 1, 2, 3));
        }
        assert_eq!(memory.taken(), 0);
    }

    #[tokio::test]
    async fn chunks_are_counted_while_they_are_read() {
        let app = echo(&BodyReader::new(small(), Arc::new(SystemSpawn)));
        let error = app.call(chunked(vec![Ok(&[1; 4_096]), Ok(&[1; 1])])).await.unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&BodyTooLarge { limit: 4_096 }));
        assert_eq!(error.status(), StatusCode::PAYLOAD_TOO_LARGE);
    }

    #[tokio::test]
    async fn a_body_that_breaks_off_is_broken() {
        let app = echo(&BodyReader::new(small(), Arc::new(SystemSpawn)));
        let reset = Err(io::ErrorKind::ConnectionReset.into());
        let error = app.call(chunked(vec![Ok(b"a"), reset])).await.unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&BodyBroken));
        assert_eq!(error.status(), StatusCode::BAD_REQUEST);
    }

    #[tokio::test]
    async fn a_body_that_does_not_come_is_not_waited_for() {
        let within = Duration::from_millis(20);
        let read =
            BodyReader::new(BodyOptions { body_time: within, ..small() }, Arc::new(SystemSpawn));
        let silent = futures_util::stream::pending::<io::Result<Bytes>>();
        let request = charged_to(&Memory::default(), Body::from_bytes_stream(silent));
        let error = echo(&read).call(request).await.unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&BodyTimeout { within }));
        assert_eq!(error.status(), StatusCode::REQUEST_TIMEOUT);
    }

    #[tokio::test]
    async fn a_body_is_charged_for_what_has_arrived() {
        let (read, memory) = (BodyReader::new(small(), Arc::new(SystemSpawn)), Memory::default());
        let one_byte = futures_util::stream::iter([Ok::<_, io::Error>(&b"x"[..])]);
        let body = Body::from_bytes_stream(one_byte.chain(futures_util::stream::pending()));
        let mut request = charged_to(&memory, body);
        request.headers_mut().insert(header::CONTENT_LENGTH, 4_096.into());
        let app = echo(&read);
        let mut call = Box::pin(app.call(request));
        assert!(futures_util::poll!(call.as_mut()).is_pending());
        assert_eq!(memory.taken(), 1);
    }

    #[tokio::test]
    async fn the_bodies_of_one_account_are_bounded() {
        let (read, memory) = (
            BodyReader::new(small(), Arc::new(SystemSpawn)),
            Memory::new(0, 4 * limits::BODY_COST * 4_096),
        );
        let (account, mut held) = (memory.of_stranger([192, 0, 2, 1].into()), Vec::new());
        for _ in 0..2 {
            let mut request = chunked(vec![Ok(&[1; 4_096])]);
            held.push(read.fill(&mut request, Some(&account), None).await.unwrap());
        }
        let one_more = async || echo(&read).call(charged_to(&memory, "x".into())).await;
        let error = one_more().await.unwrap_err();
        assert_eq!(error.downcast_ref(), Some(&BodyMemoryFull(MemoryFull)));
        assert_eq!(error.status(), StatusCode::SERVICE_UNAVAILABLE);
        held.pop();
        one_more().await.unwrap();
    }
}
