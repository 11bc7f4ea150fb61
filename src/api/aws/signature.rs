//! AWS Signature Version 4, in the `Authorization` header or in the query of a presigned URL. This
//! module works out what a request claims to have signed, and the broker verifies it.
//!
//! The signature must cover everything that selects the action and its parameters: the method, the
//! host, the path, the query, `X-Amz-Target` and the body (SignaturesCoverTheRequest).
//!
//! The broker issues no session tokens. One that is left in a client's environment is signed like
//! any other header or parameter, and has no other effect.
//!
//! Reference: <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv.html>

use crate::error::AwsError;
use base16ct::lower::encode_string as hex;
use poem::Request;
use poem::http::header::AUTHORIZATION;
use std::borrow::Cow;
use tertulia_api_common::dto::problem::no_credentials;
use tertulia_api_common::site::authority;
use tertulia_base::ids::ApiKeyId;
use tertulia_broker::sha256;
use time::PrimitiveDateTime;
use time::macros::format_description;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// How far the time of a signature may be from the cluster clock.
const SKEW_SECONDS_MAX: i64 = 900;
/// The maximum lifetime of a presigned URL.
const PRESIGNED_SECONDS_MAX: i64 = 7 * 86_400;
/// The maximum number of query parameters, which are sorted before the client is authenticated.
const QUERY_PARAMETERS_MAX: usize = 512;
/// The maximum length of the region and of the service in a credential scope.
const SCOPE_PART_BYTES_MAX: usize = 64;

/// The parts of a signature as the client wrote them. A missing part is empty.
#[derive(Default)]
struct Fields {
    algorithm: String,
    credential: String,
    date: String,
    signed_headers: String,
    signature: String,
    /// Set only for a presigned URL.
    expires: Option<String>,
}

impl Fields {
    fn from_header(request: &Request, authorization: &str) -> Self {
        let (algorithm, _) = authorization.split_once(' ').unwrap_or_default();
        let part = |name: &str| header_part(authorization, name).to_owned();
        Self {
            algorithm: algorithm.to_owned(),
            credential: part("Credential="),
            date: request.header("x-amz-date").unwrap_or_default().to_owned(),
            signed_headers: part("SignedHeaders="),
            signature: part("Signature="),
            expires: None,
        }
    }

    fn from_query(query: &str) -> Self {
        let mut fields = Self { expires: Some(String::new()), ..Self::default() };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let field = match &*name {
                "X-Amz-Algorithm" => &mut fields.algorithm,
                "X-Amz-Credential" => &mut fields.credential,
                "X-Amz-Date" => &mut fields.date,
                "X-Amz-SignedHeaders" => &mut fields.signed_headers,
                "X-Amz-Signature" => &mut fields.signature,
                "X-Amz-Expires" => fields.expires.get_or_insert_default(),
                _ => continue,
            };
            *field = value.into_owned();
        }
        fields
    }

    fn of(request: &Request) -> Result<Self, AwsError> {
        let query = request.uri().query().unwrap_or_default();
        if query.split('&').nth(QUERY_PARAMETERS_MAX).is_some() {
            return Err(AwsError::malformed_query_string(format!(
                "the query has more than {QUERY_PARAMETERS_MAX} parameters; send them by POST"
            )));
        }

        let mut headers = request.headers().get_all(AUTHORIZATION).iter();
        match (headers.next(), headers.next(), is_presigned(request)) {
            (Some(header), None, false) => {
                Ok(Self::from_header(request, header.to_str().unwrap_or_default()))
            }
            (None, _, true) => Ok(Self::from_query(query)),
            (None, _, false) => Err(AwsError {
                problem: Some(Box::new(no_credentials())),
                ..AwsError::missing_authentication_token(
                    "the request is not signed; get an access key with \
                     `tertulia api-key create NAME`",
                )
            }),
            _ => Err(AwsError::incomplete_signature(
                "the request has several signatures; send one Authorization header or a presigned URL",
            )),
        }
    }
}

/// Returns the value after `prefix` in an `Authorization` header, or an empty string.
fn header_part<'a>(authorization: &'a str, prefix: &str) -> &'a str {
    let (_, parts) = authorization.split_once(' ').unwrap_or_default();
    parts.split(',').find_map(|part| part.trim().strip_prefix(prefix)).unwrap_or_default()
}

/// Returns the service in a request's credential scope, which has not been verified.
pub(crate) fn claimed_service(request: &Request) -> Option<Cow<'_, str>> {
    fn service(credential: &str) -> Option<&str> {
        credential.split('/').nth(3).filter(|name| name.len() <= SCOPE_PART_BYTES_MAX)
    }
    match request.header(AUTHORIZATION) {
        Some(header) => service(header_part(header, "Credential=")).map(Cow::Borrowed),
        None => service(&Fields::of(request).ok()?.credential).map(|it| Cow::Owned(it.to_owned())),
    }
}

/// Returns whether a request has a signature, which may be malformed.
pub(crate) fn is_signed(request: &Request) -> bool {
    let authorization = request.headers().get(AUTHORIZATION);
    authorization.is_some_and(|it| it.as_bytes().starts_with(b"AWS4-")) || is_presigned(request)
}

fn is_presigned(request: &Request) -> bool {
    let Some(query) = request.uri().query() else { return false };
    query.split('&').any(|parameter| parameter.starts_with("X-Amz-Algorithm="))
}

/// A well-formed signature that has not been verified.
pub struct Claim {
    pub(crate) key: ApiKeyId,
    /// The credential scope: `DATE/REGION/SERVICE/aws4_request`.
    pub(crate) scope: String,
    pub(crate) signature: [u8; 32],
    /// The time of signing, as the client wrote it and in seconds since the Unix epoch.
    date: String,
    date_seconds: i64,
    /// The lifetime of a presigned URL, or `None` for a signature in a header.
    expires_seconds: Option<i64>,
    signed_headers: String,
}

impl Claim {
    /// Parses a request's signature and checks that it covers the required parts.
    pub(crate) fn parse(request: &Request) -> Result<Self, AwsError> {
        let Fields { algorithm, credential, date, signed_headers, signature, expires } =
            Fields::of(request)?;
        let malformed = |message: &str| AwsError::incomplete_signature(message);
        if algorithm != ALGORITHM {
            return Err(malformed("the signature is not of version 4; use AWS4-HMAC-SHA256"));
        }

        let date_seconds = parse_date(&date)
            .ok_or_else(|| malformed("X-Amz-Date must have the form YYYYMMDDTHHMMSSZ"))?;
        let signature = parse_hex(&signature)
            .ok_or_else(|| malformed("Signature must be 64 hexadecimal digits"))?;
        let parse_expires = |text: String| {
            text.parse::<i64>()
                .ok()
                .filter(|seconds| (1..=PRESIGNED_SECONDS_MAX).contains(seconds))
                .ok_or_else(|| malformed("X-Amz-Expires must be from 1 to 604800 seconds"))
        };
        let expires_seconds = expires.map(parse_expires).transpose()?;

        check_signed_headers(request, &signed_headers)?;
        let (key, scope) = credential.split_once('/').unwrap_or_default();
        check_scope(scope, &date)?;
        let key = ApiKeyId::from_access_key_id(key).ok_or_else(unknown_key)?;

        let scope = scope.to_owned();
        Ok(Self { key, scope, signature, date, date_seconds, expires_seconds, signed_headers })
    }

    pub(crate) fn region(&self) -> &str {
        self.scope.split('/').nth(1).unwrap_or_default()
    }

    /// Checks that the signature is current at `now_ms` on the cluster clock.
    pub(crate) fn check_time(&self, now_ms: u64) -> Result<(), AwsError> {
        let age =
            i64::try_from(now_ms / 1_000).unwrap_or(i64::MAX).saturating_sub(self.date_seconds);
        match self.expires_seconds {
            Some(seconds) if age > seconds => {
                Err(AwsError::request_expired("the presigned URL has expired; sign a new one"))
            }
            limit if (-SKEW_SECONDS_MAX..=limit.unwrap_or(SKEW_SECONDS_MAX)).contains(&age) => {
                Ok(())
            }
            _ => Err(AwsError::request_expired(format!(
                "X-Amz-Date is {} s from the broker's time, and the limit is {SKEW_SECONDS_MAX} s; \
                 check the client's clock",
                age.unsigned_abs()
            ))),
        }
    }

    /// Returns the text that the client must have signed, given the hash of the body.
    pub(crate) fn string_to_sign(&self, request: &Request, body_hash: &[u8; 32]) -> String {
        let mut text = Vec::with_capacity(512);
        text.extend_from_slice(request.method().as_str().as_bytes());
        text.push(b'\n');
        push_path(&mut text, request.uri().path());
        text.push(b'\n');
        push_query(
            &mut text,
            request.uri().query().unwrap_or_default(),
            self.expires_seconds.is_some(),
        );
        text.push(b'\n');

        for name in self.signed_headers.split(';') {
            push_header(&mut text, request, name);
        }
        for part in ["\n", &self.signed_headers, "\n", &hex(body_hash)] {
            text.extend_from_slice(part.as_bytes());
        }

        [ALGORITHM, &self.date, &self.scope, &hex(&sha256(&text))].join("\n")
    }
}

/// Returns the error for any access key that cannot be used. It does not reveal the cause.
pub(crate) fn unknown_key() -> AwsError {
    AwsError::invalid_client_token_id(
        "the access key id is unknown, expired or revoked; get one with \
         `tertulia api-key create NAME`",
    )
}

fn parse_date(text: &str) -> Option<i64> {
    let format = format_description!("[year][month][day]T[hour][minute][second]Z");
    let time = PrimitiveDateTime::parse(text, format).ok().filter(|_| text.len() == 16)?;
    Some(time.assume_utc().unix_timestamp())
}

fn check_scope(scope: &str, date: &str) -> Result<(), AwsError> {
    // The region becomes a part of ARNs.
    let is_region = |region: &str| {
        region.len() <= SCOPE_PART_BYTES_MAX
            && region.bytes().all(|it| it.is_ascii_graphic() && it != b':')
    };
    match scope.splitn(4, '/').collect::<Vec<_>>()[..] {
        [day, region, service, "aws4_request"] if is_region(region) => {
            if service.len() <= SCOPE_PART_BYTES_MAX && date.get(..8) == Some(day) {
                return Ok(());
            }
            Err(AwsError::signature_does_not_match(
                "Credential must name a service such as `sqs`, and the day of X-Amz-Date",
            ))
        }
        _ => Err(AwsError::incomplete_signature(
            "Credential must have the form ACCESS_KEY_ID/YYYYMMDD/REGION/SERVICE/aws4_request",
        )),
    }
}

fn check_signed_headers(request: &Request, signed: &str) -> Result<(), AwsError> {
    let is_signed = |name: &str| signed.split(';').any(|it| it == name);
    // A repeated name would let a small request be expanded into a large text to hash.
    let is_canonical = signed.split(';').is_sorted_by(|a, b| a < b)
        && !signed.bytes().any(|byte| byte.is_ascii_uppercase());
    let payload = request.header("x-amz-content-sha256");

    Err(AwsError::incomplete_signature(if !is_canonical {
        "SignedHeaders must list distinct lower-case names in ascending order"
    } else if !is_signed("host") {
        "SignedHeaders must include host"
    } else if request.headers().contains_key("x-amz-target") && !is_signed("x-amz-target") {
        "SignedHeaders must include x-amz-target"
    } else if payload.is_some_and(|hash| parse_hex(hash).is_none()) {
        "X-Amz-Content-Sha256 must be the hash of the body; enable payload signing"
    } else {
        return Ok(());
    }))
}

/// Appends the canonical path, which is percent-encoded a second time and has no empty segments.
fn push_path(text: &mut Vec<u8>, path: &str) {
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        text.push(b'/');
        text.extend(percent_encode(segment.bytes()));
    }
    if path.is_empty() || path.ends_with('/') {
        text.push(b'/');
    }
}

/// Appends the canonical query: every parameter except a presigned URL's signature, in one encoding
/// and sorted.
fn push_query(text: &mut Vec<u8>, query: &str, is_presigned: bool) {
    let mut pairs: Vec<_> = form_urlencoded::parse(query.as_bytes())
        .filter(|(name, _)| !is_presigned || name != "X-Amz-Signature")
        .map(|(name, value)| (percent_encode(name.bytes()), percent_encode(value.bytes())))
        .collect();
    pairs.sort_unstable();
    for (index, (name, value)) in pairs.into_iter().enumerate() {
        text.extend((index > 0).then_some(b'&'));
        text.extend(name);
        text.push(b'=');
        text.extend(value);
    }
}

/// Appends a canonical header: its values joined by commas, with whitespace collapsed.
fn push_header(text: &mut Vec<u8>, request: &Request, name: &str) {
    text.extend_from_slice(name.as_bytes());
    text.push(b':');
    if name == "host" {
        // HTTP/2 has no such header, so use the request's authority.
        text.extend_from_slice(authority(request).unwrap_or_default().as_bytes());
    } else {
        for (index, value) in request.headers().get_all(name).iter().enumerate() {
            text.extend((index > 0).then_some(b','));
            let parts = value.as_bytes().split(u8::is_ascii_whitespace);
            for (index, part) in parts.filter(|part| !part.is_empty()).enumerate() {
                text.extend((index > 0).then_some(b' '));
                text.extend_from_slice(part);
            }
        }
    }
    text.push(b'\n');
}

/// Escapes everything except the unreserved characters of RFC 3986.
fn percent_encode(bytes: impl Iterator<Item = u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte);
        } else {
            encoded.push(b'%');
            encoded.extend(base16ct::upper::encode_string(&[byte]).bytes());
        }
    }
    encoded
}

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    base16ct::mixed::decode(text, &mut [0; 32]).ok()?.try_into().ok()
}
