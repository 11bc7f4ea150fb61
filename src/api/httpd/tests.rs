#![allow(clippy::unwrap_used)]
//! Tests of the HTTP server over real sockets.

use super::body::{BodyOptions, BodyReader};
use super::connection_data::ConnectionDataHandle;
use super::head_error::HeadError;
use super::*;
use futures_util::future::BoxFuture;
use poem::endpoint::make;
use poem::http::StatusCode;
use poem::{EndpointExt as _, Request};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use tertulia_base::env::{Net as _, SystemNet, SystemSpawn};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};

struct TestServer {
    addr: SocketAddr,
    stop: CancellationToken,
    done: oneshot::Receiver<()>,
}

impl TestServer {
    async fn shut_down(self) {
        self.stop.cancel();
        self.done.await.unwrap();
    }
}

async fn serve(
    app: impl Into<App> + Send + 'static,
    options: Options,
    grace: Duration,
) -> TestServer {
    let listener = SystemNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    serve_on(listener, None, app, options, grace)
}

fn serve_on(
    listener: Box<dyn Listener>,
    tls: Option<Arc<rustls::ServerConfig>>,
    app: impl Into<App> + Send + 'static,
    options: Options,
    grace: Duration,
) -> TestServer {
    let addr = listener.local_addr();
    let stop = CancellationToken::new();
    let spawn: Arc<dyn Spawn> = Arc::new(SystemSpawn);
    let (done_tx, done) = oneshot::channel();
    let serve_future =
        Httpd::serve(listener, tls, app.into(), options, spawn.clone(), stop.clone(), grace);
    spawn.task(Box::pin(async move {
        serve_future.await;
        let _ = done_tx.send(());
    }));
    TestServer { addr, stop, done }
}

fn echo_app() -> App {
    let app = make(|request: Request| async move {
        format!("{:?} {} {}", request.version(), request.scheme(), request.remote_addr())
    });
    Arc::from(app.map_to_response().boxed())
}

fn short_timeouts() -> Options {
    let timeout = Duration::from_millis(250);
    Options {
        header_timeout: timeout,
        handshake_timeout: timeout,
        idle_timeout: timeout,
        ..Options::default()
    }
}

const GRACE: Duration = Duration::from_secs(10);
const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

async fn send_raw(addr: SocketAddr, bytes: &[u8]) -> String {
    let mut tcp = TcpStream::connect(addr).await.unwrap();
    tcp.write_all(bytes).await.unwrap();
    let mut response = String::new();
    tcp.read_to_string(&mut response).await.unwrap();
    response
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Generates a certificate for `localhost`. Returns the server configuration and the PEM root for
/// clients to trust.
fn certificate() -> (Arc<rustls::ServerConfig>, String) {
    let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert.der().clone()], key.into())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    (Arc::new(config), generated.cert.pem())
}

async fn serve_tls(options: Options) -> (TestServer, reqwest::ClientBuilder) {
    let TlsFixture { server, client, .. } = serve_tls_with(echo_app(), options).await;
    (server, client)
}

/// A server, and two kinds of clients that trust its certificate.
struct TlsFixture {
    server: TestServer,
    tls_config: Arc<rustls::ClientConfig>,
    client: reqwest::ClientBuilder,
}

async fn serve_tls_with(app: App, options: Options) -> TlsFixture {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (config, pem) = certificate();
    let listener = SystemNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let server = serve_on(listener, Some(config), app, options, GRACE);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    let client_config = rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let root = reqwest::Certificate::from_pem(pem.as_bytes()).unwrap();
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([root])
        .resolve("localhost", server.addr);
    TlsFixture { server, tls_config: Arc::new(client_config), client }
}

#[tokio::test]
async fn serves_plain_http1_with_remote_address() {
    let server = serve(echo_app(), Options::default(), GRACE).await;
    let response = send_raw(server.addr, GET).await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    assert!(response.contains("HTTP/1.1 http socket://127.0.0.1:"), "{response}");
    server.shut_down().await;
}

#[tokio::test]
async fn serves_plain_http2() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let server = serve(echo_app(), Options::default(), GRACE).await;
    let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
    let response = client.get(format!("http://{}/", server.addr)).send().await.unwrap();
    assert_eq!(response.version(), reqwest::Version::HTTP_2);
    assert!(response.text().await.unwrap().starts_with("HTTP/2.0 http socket://127.0.0.1:"));
    server.shut_down().await;
}

#[tokio::test]
async fn requests_share_data_only_with_their_own_connection() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let count_requests = make(|request: Request| async move {
        request.data::<ConnectionDataHandle>().unwrap().with(|count: &mut u32| {
            *count += 1;
            count.to_string()
        })
    });
    let app: App = Arc::from(count_requests.map_to_response().boxed());
    let server = serve(app, Options::default(), GRACE).await;

    for _ in 0..2 {
        let pipelined = [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".as_slice(), GET].concat();
        let responses = send_raw(server.addr, &pipelined).await;
        assert!(responses.ends_with("\r\n\r\n2"), "{responses}");

        let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
        for expected in ["1", "2"] {
            let response = client.get(format!("http://{}/", server.addr)).send().await.unwrap();
            assert_eq!(response.text().await.unwrap(), expected);
        }
    }
    server.shut_down().await;
}

#[tokio::test]
async fn listed_peers_choose_between_plain_http_and_tls() {
    let plain_from = vec!["127.0.0.0/8".parse().unwrap()];
    let options = Options { plain_from, ..Options::default() };
    assert!(options.allows_plain("[::ffff:127.0.0.2]:1".parse().unwrap()));
    assert!(!options.allows_plain("10.0.0.1:1".parse().unwrap()));
    let (server, client) = serve_tls(options).await;
    let response = send_raw(server.addr, GET).await;
    assert!(response.contains("HTTP/1.1 http socket://127.0.0.1:"), "{response}");
    let http2 = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
    let response = http2.get(format!("http://{}/", server.addr)).send().await.unwrap();
    assert!(response.text().await.unwrap().starts_with("HTTP/2.0 http "));
    let url = format!("https://localhost:{}/", server.addr.port());
    let response = client.build().unwrap().get(url).send().await.unwrap();
    assert!(response.text().await.unwrap().starts_with("HTTP/2.0 https "));
    server.shut_down().await;
}

#[tokio::test]
async fn tls_handshake_negotiates_protocol() {
    let (server, client) = serve_tls(Options::default()).await;
    let url = format!("https://localhost:{}/", server.addr.port());
    let http2 = client.build().unwrap().get(&url).send().await.unwrap();
    assert_eq!(http2.version(), reqwest::Version::HTTP_2);
    assert!(http2.text().await.unwrap().starts_with("HTTP/2.0 https "));
    server.shut_down().await;

    let (server, client) = serve_tls(Options::default()).await;
    let url = format!("https://localhost:{}/", server.addr.port());
    let http1 = client.http1_only().build().unwrap().get(&url).send().await.unwrap();
    assert_eq!(http1.version(), reqwest::Version::HTTP_11);
    server.shut_down().await;
}

#[tokio::test]
async fn silent_client_is_disconnected() {
    let (server, _) = serve_tls(short_timeouts()).await;
    assert_eq!(send_raw(server.addr, b"").await, "", "no handshake");
    server.shut_down().await;

    let server = serve(echo_app(), short_timeouts(), GRACE).await;
    assert_eq!(send_raw(server.addr, b"").await, "", "no data");
    assert_eq!(send_raw(server.addr, &b"PRI * HTTP/2.0\r\n"[..]).await, "", "partial preface");
    send_raw(server.addr, b"GET / HTTP/1.1\r\nHost: x\r\n").await;
    server.shut_down().await;
}

#[tokio::test]
async fn slow_header_times_out() {
    let server = serve(echo_app(), short_timeouts(), GRACE).await;
    let (mut read, mut write) = TcpStream::connect(server.addr).await.unwrap().into_split();
    let slow_writer = async move {
        write.write_all(b"GET / HTTP/1.1\r\n").await?;
        loop {
            write.write_all(b"a: b\r\n").await?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        #[allow(unreachable_code)]
        io::Result::Ok(())
    };
    let mut received = Vec::new();
    tokio::select! {
        _ = slow_writer => {}
        _ = read.read_to_end(&mut received) => {}
    }
    server.shut_down().await;
}

#[tokio::test]
async fn header_and_idle_timeouts_are_independent() {
    // Only the header timeout is short, so it is the only reason for a connection to close during
    // the test.
    let options = Options { idle_timeout: Duration::from_secs(3_600), ..short_timeouts() };
    let server = serve(echo_app(), options, GRACE).await;
    let mut tcp = TcpStream::connect(server.addr).await.unwrap();
    let mut response = vec![0; 4_096];
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    assert!(tcp.read(&mut response).await.unwrap() > 0);
    // The connection is still served after idling for longer than the header timeout.
    let idle = tokio::time::timeout(Duration::from_millis(600), tcp.read(&mut response)).await;
    assert!(idle.is_err(), "an idle connection stays open");
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    assert!(tcp.read(&mut response).await.unwrap() > 0);
    // The head of a later request is never completed.
    tcp.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let mut remainder = Vec::new();
    let _ = tcp.read_to_end(&mut remainder).await;
    // The head of the first request is never completed.
    send_raw(server.addr, b"GET / HTTP/1.1\r\nHost: x\r\n").await;
    server.shut_down().await;

    let options = Options { idle_timeout: Duration::from_millis(100), ..Options::default() };
    let server = serve(echo_app(), options, GRACE).await;
    let response = send_raw(server.addr, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(
        response.starts_with("HTTP/1.1 200 OK"),
        "expected a response before the idle timeout: {response}"
    );
    server.shut_down().await;
}

#[tokio::test]
async fn slow_response_does_not_trigger_header_timeout() {
    let (slow, app) = SlowHandler::new();
    let server = serve(app, short_timeouts(), GRACE).await;
    let mut response = Box::pin(send_raw(server.addr, GET));
    let early = tokio::time::timeout(Duration::from_millis(600), response.as_mut()).await;
    assert!(early.is_err(), "the request is still in progress");
    slow.finish.notify_one();
    assert!(response.await.ends_with("late"));
    server.shut_down().await;
}

#[tokio::test]
async fn connection_limit_evicts_only_idle_connections() {
    let (slow, app) = SlowHandler::new();
    let server = serve(app, Options { connections_max: 2, ..Options::default() }, GRACE).await;
    let mut idle = TcpStream::connect(server.addr).await.unwrap();
    let busy = tokio::spawn(send_raw(server.addr, GET));
    slow.started.notified().await;
    assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
    let mut rejected = TcpStream::connect(server.addr).await.unwrap();
    assert_eq!(rejected.read(&mut [0]).await.unwrap(), 0);
    slow.finish.notify_one();
    assert!(busy.await.unwrap().starts_with("HTTP/1.1 200 OK"));
    server.shut_down().await;
}

/// An HTTP/2 preface, followed by settings that give every stream a flow-control window of zero.
const ZERO_WINDOW_PREFACE: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0";

/// Returns the types of the received frames, up to the first frame of type `last` or the end of the
/// connection.
async fn frames_until(tcp: &mut TcpStream, last: u8) -> Vec<u8> {
    let mut types = Vec::new();
    let mut header = [0; 9];
    while types.last() != Some(&last) && tcp.read_exact(&mut header).await.is_ok() {
        let mut payload =
            vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
        tcp.read_exact(&mut payload).await.unwrap();
        types.push(header[3]);
    }
    types
}

#[tokio::test]
async fn http2_resets_stalled_stream_and_closes_idle_connection() {
    const RESET: u8 = 3;
    const GO_AWAY: u8 = 7;
    let options = Options { stall_timeout: Duration::from_millis(50), ..short_timeouts() };
    let server = serve(echo_app(), options, GRACE).await;
    let mut tcp = TcpStream::connect(server.addr).await.unwrap();
    // GET http://x/ on stream 1.
    let get = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01x";
    tcp.write_all(&[ZERO_WINDOW_PREFACE, get].concat()).await.unwrap();
    let first = frames_until(&mut tcp, RESET).await;
    assert!(first.ends_with(&[RESET]) && !first.contains(&GO_AWAY), "{first:?}");
    assert!(frames_until(&mut tcp, u8::MAX).await.contains(&GO_AWAY));
    server.shut_down().await;
}

#[tokio::test]
async fn large_response_is_complete_on_both_protocols() {
    let bytes: Vec<u8> =
        (0..3 * limits::RESPONSE_CHUNK_BYTES + 7).map(|index| (index % 251) as u8).collect();
    let payload = bytes.clone();
    let app = poem::endpoint::make_sync(move |_| payload.clone()).map_to_response().boxed();
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let server = serve(App::from(app), Options::default(), GRACE).await;
    let builder = reqwest::Client::builder;
    for client in [builder().http1_only(), builder().http2_prior_knowledge()] {
        let client = client.tls_certs_only([]).build().unwrap();
        let response = client.get(format!("http://{}/", server.addr)).send().await.unwrap();
        assert_eq!(response.content_length(), Some(bytes.len() as u64));
        assert!(response.bytes().await.unwrap() == bytes);
    }
    server.shut_down().await;
}

/// A handler that blocks until `finish` is notified, and reports when requests start and are
/// dropped.
struct SlowHandler {
    started: Arc<Notify>,
    finish: Arc<Notify>,
    dropped: Arc<AtomicUsize>,
}

struct DropCounter(Arc<AtomicUsize>);

impl Drop for DropCounter {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl SlowHandler {
    fn new() -> (Self, App) {
        let slow = Self {
            started: Arc::default(),
            finish: Arc::default(),
            dropped: Arc::new(AtomicUsize::new(0)),
        };
        let started = slow.started.clone();
        let finish = slow.finish.clone();
        let dropped = slow.dropped.clone();
        let app = make(move |_| {
            let started = started.clone();
            let finish = finish.clone();
            let dropped = DropCounter(dropped.clone());
            async move {
                let _counter = dropped;
                started.notify_one();
                finish.notified().await;
                "late"
            }
        });
        (slow, Arc::from(app.map_to_response().boxed()))
    }
}

#[tokio::test]
async fn shutdown_finishes_requests_and_stops_accepting() {
    let (slow, app) = SlowHandler::new();
    let server = serve(app, Options::default(), GRACE).await;
    let idle = TcpStream::connect(server.addr).await.unwrap();
    let mut response = Box::pin(send_raw(server.addr, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"));
    tokio::select! {
        _ = response.as_mut() => panic!("the response arrived too early"),
        () = slow.started.notified() => {}
    }
    let addr = server.addr;
    server.stop.cancel();
    // The idle connection is closed immediately, although the other one is still busy.
    let mut remainder = Vec::new();
    let mut idle = idle;
    let _ = idle.read_to_end(&mut remainder).await;
    assert!(remainder.is_empty());
    assert!(TcpStream::connect(addr).await.is_err(), "the listener is closed");
    slow.finish.notify_one();
    let response = response.await;
    assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("late"), "{response}");
    server.shut_down().await;
}

#[tokio::test]
async fn connections_are_aborted_after_grace_period() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (slow, app) = SlowHandler::new();
    let server = serve(app, Options::default(), Duration::from_millis(20)).await;
    let http1 = send_raw(server.addr, GET);
    let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
    let http2 = client.get(format!("http://{}/", server.addr)).send();
    let (http1, http2, ()) = tokio::join!(http1, http2, async {
        slow.started.notified().await;
        slow.started.notified().await;
        server.shut_down().await;
        assert_eq!(slow.dropped.load(Ordering::SeqCst), 2, "no request outlives the server");
    });
    assert_eq!(http1, "");
    assert!(http2.is_err());
}

/// A listener whose first two accept calls fail.
struct FlakyListener {
    inner: Box<dyn Listener>,
    failures: AtomicUsize,
}

impl Listener for FlakyListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        if self.failures.fetch_add(1, Ordering::SeqCst) < 2 {
            return Box::pin(async { Err(io::Error::other("no file descriptor left")) });
        }
        self.inner.accept()
    }

    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }
}

#[tokio::test]
async fn failed_accepts_are_retried() {
    let inner = SystemNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let flaky = Box::new(FlakyListener { inner, failures: AtomicUsize::new(0) });
    let server = serve_on(flaky, None, echo_app(), Options::default(), GRACE);
    assert!(send_raw(server.addr, GET).await.starts_with("HTTP/1.1 200 OK"));
    server.shut_down().await;
}

fn app_with_body_limit(body_bytes_max: usize) -> App {
    let endpoint = make(move |mut request: Request| async move {
        let options = BodyOptions { body_bytes_max, ..BodyOptions::default() };
        let account = Memory::default().anonymous_account([127, 0, 0, 1].into());
        BodyReader::new(options, Arc::new(SystemSpawn))
            .buffer_body(&mut request, Some(&account), None)
            .await?;
        Ok::<_, poem::Error>(request.into_body().into_bytes().await?.len().to_string())
    });
    Arc::from(endpoint.map_to_response().boxed())
}

#[tokio::test]
async fn client_still_sending_gets_413_and_can_reuse_connection() {
    const SIZE: usize = 32 << 20;
    // The memory budget is zero, so the test fails if the rest of the body is mistaken for a large
    // request head.
    let options = Options { memory: Memory::new(0, 0), ..Options::default() };
    let server = serve(app_with_body_limit(1 << 20), options, GRACE).await;
    let (mut read, mut write) = TcpStream::connect(server.addr).await.unwrap().into_split();
    // Like many clients, write the whole request before reading any of the response.
    let head = format!("POST / HTTP/1.1\r\nHost: x\r\nContent-Length: {SIZE}\r\n\r\n");
    write.write_all(head.as_bytes()).await.unwrap();
    write.write_all(&vec![b'a'; SIZE]).await.unwrap();
    write
        .write_all(
            b"POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 3\r\n\r\nabc",
        )
        .await
        .unwrap();
    let mut responses = String::new();
    read.read_to_string(&mut responses).await.unwrap();
    assert!(responses.starts_with("HTTP/1.1 413 Payload Too Large\r\n"), "{responses}");
    assert!(
        responses.contains("HTTP/1.1 200 OK\r\n") && responses.ends_with("\r\n3"),
        "{responses}"
    );
    server.shut_down().await;
}

#[tokio::test]
async fn oversized_length_gets_413_before_body_is_sent() {
    let server = serve(app_with_body_limit(1 << 20), Options::default(), GRACE).await;
    for head in [
        "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\nExpect: 100-continue\r\n\r\n",
    ] {
        let mut tcp = TcpStream::connect(server.addr).await.unwrap();
        tcp.write_all(head.as_bytes()).await.unwrap();
        let mut start = [0; 13];
        tcp.read_exact(&mut start).await.unwrap();
        assert_eq!(&start, b"HTTP/1.1 413 ");
    }
    server.shut_down().await;
}

#[tokio::test]
async fn oversized_chunked_body_gets_413_on_both_protocols() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let server = serve(app_with_body_limit(1 << 20), Options::default(), GRACE).await;
    let http1 = reqwest::Client::builder().no_proxy().http1_only().build().unwrap();
    let http2 = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
    for client in [http1, http2] {
        for (chunks, expected) in [(16, 200), (17, 413), (256, 413)] {
            let chunk = || Ok::<_, io::Error>(vec![b'a'; 64 << 10]);
            let stream = futures_util::stream::iter((0..chunks).map(move |_| chunk()));
            let body = reqwest::Body::wrap_stream(stream);
            let url = format!("http://{}/", server.addr);
            let response = client.post(url).body(body).send().await.unwrap();
            assert_eq!(response.status(), expected, "{chunks} chunks, {:?}", response.version());
        }
    }
    server.shut_down().await;
}

mod heads;
mod inbox;
mod stall;
