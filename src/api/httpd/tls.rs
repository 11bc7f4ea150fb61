//! The TLS handshake, bounded in time.

use std::io;
use std::time::Duration;
use tertulia_base::env::ByteStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The answer to a client that speaks plain HTTP.
const HTTPS_REQUIRED_RESPONSE: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: 47\r\n\
    connection: close\r\n\r\nThis port requires HTTPS. Use an https:// URL.\n";
/// Bytes of such a client's request that are read, so that closing the socket does not take the answer along.
const PLAIN_BYTES_MAX: u64 = 64 << 10;

/// Shakes hands. A client that speaks plain HTTP is told so in words.
///
/// # Errors
/// As TLS says, or `TimedOut`.
pub(super) async fn handshake(
    acceptor: &tokio_rustls::TlsAcceptor,
    mut stream: Box<dyn ByteStream>,
    timeout: Duration,
) -> io::Result<Box<dyn ByteStream>> {
    let negotiation = async {
        let first_byte = stream.read_u8().await?;
        // A method begins with a capital letter, a TLS record never does.
        if first_byte.is_ascii_uppercase() {
            stream.write_all(HTTPS_REQUIRED_RESPONSE.as_bytes()).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream.take(PLAIN_BYTES_MAX), &mut tokio::io::sink()).await?;
            return Err(io::Error::other("received plain HTTP on the HTTPS port"));
        }
        // An empty buffer always has room for one byte.
        acceptor.accept_with(stream, |tls| drop(tls.read_tls(&mut &[first_byte][..]))).await
    };
    Ok(Box::new(tokio::time::timeout(timeout, negotiation).await??))
}
