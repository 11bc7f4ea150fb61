//! Tests for certificate contents and for complete in-memory handshakes.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::ClusterSecret;
use crate::keys::tests::{golden_keys, hex};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use tertulia_base::clock::{Clock as _, SystemClock};
use tertulia_base::rng::SystemRng;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

fn hosts(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn ca() -> ClientCa {
    ClientCa::derive(&golden_keys(), "prod", &CertificateNames::parse(["example"]).unwrap())
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// Performs an in-memory handshake and returns the negotiated ALPN protocol and TLS version.
fn handshake(
    ca_pem: &str,
    issued: &IssuedCert,
    host: &str,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Result<(Vec<u8>, rustls::ProtocolVersion), rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(der(ca_pem)).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut client_config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    client_config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let name = ServerName::try_from(host.to_owned()).unwrap();
    let mut client = ClientConnection::new(Arc::new(client_config), name)?;
    let certificate =
        Certificate::parse(issued.chain_pem.as_bytes(), issued.key_pem.as_bytes()).unwrap();
    let server = server_config(ServingCert::new(&certificate)).unwrap();
    let mut server = ServerConnection::new(Arc::new(server))?;
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        let mut unread = wire.as_slice();
        while !unread.is_empty() {
            server.read_tls(&mut unread).unwrap();
        }
        server.process_new_packets()?;
        let mut wire = Vec::new();
        server.write_tls(&mut wire).unwrap();
        let mut unread = wire.as_slice();
        while !unread.is_empty() {
            client.read_tls(&mut unread).unwrap();
        }
        client.process_new_packets()?;
    }
    let protocol = client.alpn_protocol().unwrap().to_vec();
    Ok((protocol, client.protocol_version().unwrap()))
}

#[test]
fn ca_is_identical_on_every_node() {
    assert_eq!(ca().pem(), ca().pem());
    let secret = ClusterSecret::parse(&format!("{}=", "A".repeat(43))).unwrap();
    let derive_ca =
        |name: &str| ClientCa::derive(&Keys::derive(&secret, name), name, &Default::default());
    assert_eq!(derive_ca("a").issuer.key().public, derive_ca("a").issuer.key().public);
    assert_ne!(derive_ca("a").issuer.key().public, derive_ca("b").issuer.key().public);
    assert_ne!(derive_ca("a").issuer.key().public, ca().issuer.key().public);
}

/// Changing the derivation would invalidate the CA that existing clients trust.
#[test]
fn ca_key_matches_golden_value() {
    assert_eq!(hex(&ca().issuer.key().public), GOLDEN_CA_PUBLIC);
    let scalar = secret_key_from(&[0xff; 48]);
    assert_eq!(hex(&scalar.to_bytes()), GOLDEN_SCALAR);
}

#[test]
fn ca_certificate_has_expected_fields() {
    let der = der(&ca().pem());
    let (_, certificate) = X509Certificate::from_der(&der).unwrap();
    assert_eq!(certificate.subject().to_string(), "CN=Tertulia client CA prod");
    assert_eq!(certificate.issuer(), certificate.subject());
    let validity = certificate.validity();
    assert_eq!(validity.not_before.timestamp(), 1_577_836_800);
    assert_eq!(validity.not_after.timestamp(), 3_155_760_000);
    let constraints = certificate.basic_constraints().unwrap().unwrap();
    assert!(constraints.critical && constraints.value.ca);
    assert_eq!(constraints.value.path_len_constraint, Some(0));
    let usage = certificate.key_usage().unwrap().unwrap().value;
    assert!(usage.key_cert_sign() && usage.crl_sign() && !usage.digital_signature());
    assert_eq!(certificate.raw_serial().len(), 20);
    assert!(subject_key_id(&certificate).is_some());
}

fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

fn authority_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => {
            id.key_identifier.as_ref().map(|id| id.0.to_vec())
        }
        _ => None,
    })
}

#[test]
fn issued_certificate_satisfies_strict_clients() {
    let ca = ca();
    let now_ms = 1_800_000_000_123;
    let names = hosts(&["localhost", "127.0.0.1", "::1", "node-a.example", "localhost"]);
    let issued = ca.issue(&names, now_ms, &SystemRng).unwrap();
    assert_eq!(issued.not_after_ms, 1_800_000_000_000 + 90 * 86_400_000);
    let ca_der = der(&ca.pem());
    let leaf_der = der(&issued.chain_pem);
    let (_, authority) = X509Certificate::from_der(&ca_der).unwrap();
    let (_, leaf) = X509Certificate::from_der(&leaf_der).unwrap();
    assert_eq!(leaf.issuer(), authority.subject());
    assert_eq!(leaf.subject().to_string(), "CN=localhost");
    assert!(authority_key_id(&leaf).is_some());
    assert_eq!(authority_key_id(&leaf), subject_key_id(&authority));
    assert!(subject_key_id(&leaf).is_some());
    assert_ne!(subject_key_id(&leaf), subject_key_id(&authority));
    assert_eq!(leaf.validity().not_before.timestamp(), 1_800_000_000 - 3_600);
    assert_eq!(leaf.validity().not_after.timestamp().unsigned_abs() * 1_000, issued.not_after_ms);
    let usage = leaf.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.server_auth && !usage.client_auth && !usage.any);
    assert!(!leaf.basic_constraints().unwrap().unwrap().value.ca);
    let names = leaf.subject_alternative_name().unwrap().unwrap();
    let mut loopback = [0; 16];
    loopback[15] = 1;
    assert_eq!(
        names.value.general_names,
        [
            GeneralName::DNSName("localhost"),
            GeneralName::IPAddress(&[127, 0, 0, 1]),
            GeneralName::IPAddress(&loopback),
            GeneralName::DNSName("node-a.example"),
        ]
    );
}

#[test]
fn clients_trusting_ca_accept_issued_certificate() {
    let ca = ca();
    let names = hosts(&["localhost", "127.0.0.1", "::1"]);
    let issued = ca.issue(&names, SystemClock.wall_ms(), &SystemRng).unwrap();
    for host in ["localhost", "127.0.0.1", "::1"] {
        for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
            let negotiated = handshake(&ca.pem(), &issued, host, &[version]).unwrap();
            assert_eq!(negotiated, (b"h2".to_vec(), version.version));
        }
    }
    let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
    let wrong_host = handshake(&ca.pem(), &issued, "example.com", &versions);
    assert!(matches!(wrong_host, Err(rustls::Error::InvalidCertificate(_))));
    let secret = ClusterSecret::generate(&SystemRng);
    let other = ClientCa::derive(&Keys::derive(&secret, "prod"), "prod", &Default::default());
    let untrusted = handshake(&other.pem(), &issued, "localhost", &versions);
    assert!(matches!(untrusted, Err(rustls::Error::InvalidCertificate(_))));
}

#[test]
fn expired_certificate_is_rejected() {
    let ca = ca();
    let issued_at_ms = SystemClock.wall_ms() - 91 * 86_400_000;
    let issued = ca.issue(&hosts(&["localhost"]), issued_at_ms, &SystemRng).unwrap();
    let result = handshake(&ca.pem(), &issued, "localhost", &[&rustls::version::TLS13]);
    assert!(matches!(result, Err(rustls::Error::InvalidCertificate(_))));
}

#[test]
fn keys_use_the_provided_rng() {
    struct ConstantRng;
    impl Rng for ConstantRng {
        fn fill(&self, buffer: &mut [u8]) {
            buffer.fill(1);
        }
    }
    let issue = |rng: &dyn Rng| ca().issue(&hosts(&["localhost"]), 1_800_000_000_000, rng).unwrap();
    assert_eq!(*issue(&ConstantRng).key_pem, *issue(&ConstantRng).key_pem);
    assert_eq!(issue(&ConstantRng).chain_pem, issue(&ConstantRng).chain_pem);
    assert_ne!(*issue(&SystemRng).key_pem, *issue(&SystemRng).key_pem);
}

#[test]
fn invalid_host_or_time_is_rejected() {
    let issue = |names: &[&str], now_ms| ca().issue(&hosts(names), now_ms, &SystemRng).err();
    assert!(matches!(issue(&[], 0), Some(TlsError::NoHosts)));
    for bad in ["", "a b", "host:7070", "[::1]", "ü.example", "*.example"] {
        assert!(
            matches!(issue(&["localhost", bad], 0), Some(TlsError::InvalidHost(host)) if host == bad)
        );
    }
    assert!(matches!(issue(&["a"], u64::MAX), Some(TlsError::InvalidTime { .. })));
}

#[test]
fn unusable_certificate_or_key_returns_specific_error() {
    let ca = ca();
    let issue = || ca.issue(&hosts(&["a"]), 1_800_000_000_000, &SystemRng).unwrap();
    let issued = issue();
    let other = issue();
    let parse_error =
        |chain: &str, key: &str| Certificate::parse(chain.as_bytes(), key.as_bytes()).err();
    assert!(matches!(parse_error("", &issued.key_pem), Some(TlsError::CertificateUnreadable)));
    assert!(matches!(parse_error(&issued.chain_pem, ""), Some(TlsError::KeyUnreadable)));
    assert!(matches!(parse_error(&issued.chain_pem, &other.key_pem), Some(TlsError::Unusable(_))));
    // A truncated file, as if it were still being written.
    let half = &issued.chain_pem[..issued.chain_pem.len() / 2];
    assert!(matches!(parse_error(half, &issued.key_pem), Some(TlsError::CertificateUnreadable)));
    let complete = Certificate::parse(issued.chain_pem.as_bytes(), issued.key_pem.as_bytes());
    assert_eq!(complete.unwrap().not_after_ms(), issued.not_after_ms);
}

const GOLDEN_CA_PUBLIC: &str = "04433d3c5035d96e9580af40741d53a0c9dd25f00ba5b69b8a750cd0b55dc0eea0b5917e7c63d236e73f385b1cedfecdb524b727e05996cccc188122237826e526";
const GOLDEN_SCALAR: &str = "431905529c0166ce652e96b7ccca0a99679b73e19ad16947f01cf013fc632550";

/// Anyone with the cluster secret can issue certificates for other hosts, but clients reject them.
#[test]
fn clients_enforce_name_constraints() {
    let ca = ca();
    for (host, is_valid) in [("a.example", true), ("www.bank.test", false), ("192.0.2.1", false)] {
        let issued = ca.issue(&hosts(&[host]), SystemClock.wall_ms(), &SystemRng).unwrap();
        let result = handshake(&ca.pem(), &issued, host, &[&rustls::version::TLS13]);
        assert_eq!(result.is_ok(), is_valid, "{host}: {result:?}");
    }
}
