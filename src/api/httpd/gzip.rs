//! Request bodies with `Content-Encoding: gzip`. The decompressed body is limited and charged like
//! an uncompressed one.

use super::body::{BodyError, BodyTooLarge};
use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use poem::Request;
use poem::http::header::CONTENT_ENCODING;
use std::io::Write as _;
use tertulia_base::limits::BODY_COST_FACTOR;
use tertulia_base::memory::{MemoryFull, Reservation};

/// The number of input bytes to decompress between two limit checks. They expand to at most 66 KiB.
const STEP_BYTES: usize = 64;
/// Memory for the decoder's tables, its window and the output of one step.
const DECODER_BYTES: usize = 256 << 10;

/// Returns whether the request body is gzip-compressed.
pub(super) fn is_compressed(request: &Request) -> Result<bool, BodyError> {
    let Some(encoding) = request.headers().get(CONTENT_ENCODING) else { return Ok(false) };
    match encoding.as_bytes().to_ascii_lowercase().as_slice() {
        b"gzip" | b"x-gzip" => Ok(true),
        b"identity" | b"" => Ok(false),
        _ => Err(BodyError::UnsupportedEncoding),
    }
}

/// Decompresses a body to at most `limit` bytes, yielding to other tasks periodically.
pub(super) async fn decompress(
    compressed: &[u8],
    limit: usize,
    reservation: &mut Reservation,
) -> Result<Bytes, BodyError> {
    let mut reserve_output = |bytes: usize| match bytes > limit {
        true => Err(BodyError::TooLarge(BodyTooLarge { limit })),
        false => reservation
            .grow_to(DECODER_BYTES + BODY_COST_FACTOR * bytes)
            .map_err(|MemoryFull| BodyError::MemoryFull),
    };
    reserve_output(0)?;
    let mut decoder = MultiGzDecoder::new(Vec::new());
    for chunk in compressed.chunks(STEP_BYTES) {
        decoder.write_all(chunk).map_err(|_| BodyError::InvalidGzip)?;
        reserve_output(decoder.get_ref().len())?;
        tokio::task::coop::consume_budget().await;
    }
    let plain = decoder.finish().map_err(|_| BodyError::InvalidGzip)?;
    reserve_output(plain.len()).map(|()| plain.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use tertulia_base::memory::Memory;

    fn compress(plain: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    #[tokio::test]
    async fn gzip_bomb_and_corrupt_input_are_rejected() {
        let memory = Memory::default();
        let mut reservation = memory.anonymous_account([192, 0, 2, 1].into()).empty_reservation();
        let bomb = decompress(&compress(&vec![0; 8 << 20]), 1 << 16, &mut reservation).await;
        assert!(matches!(bomb, Err(BodyError::TooLarge(_))));
        assert!(memory.used_bytes() <= DECODER_BYTES + (BODY_COST_FACTOR << 16));
        let intact = compress(b"two coffees");
        assert!(
            matches!(decompress(&intact, 11, &mut reservation).await, Ok(plain) if plain == "two coffees")
        );
        assert!(decompress(&intact, 10, &mut reservation).await.is_err());
        for offset in 1..intact.len() {
            assert!(
                decompress(&intact[..offset], 99, &mut reservation).await.is_err(),
                "truncated at {offset}"
            );
            let mut flipped = intact.clone();
            flipped[offset] ^= 4;
            assert!(
                decompress(&flipped, 99, &mut reservation)
                    .await
                    .ok()
                    .is_none_or(|it| it == "two coffees")
            );
        }
    }
}
