//! Request bodies with `Content-Encoding: gzip`. The unpacked body has the bounds and the charge of a plain one.

use super::body::{BodyRefusal, BodyTooLarge};
use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use poem::Request;
use poem::http::header::CONTENT_ENCODING;
use std::io::Write as _;
use tertulia_base::limits::BODY_COST;
use tertulia_base::memory::{MemoryFull, Reservation};

/// Bytes that are unpacked between two checks of the bounds. They become 66 KiB at most.
const STEP_BYTES: usize = 64;
/// Bytes that the decoder takes for its tables and its window, with the output of one step.
const DECODER_BYTES: usize = 256 << 10;

/// Whether a request's body is packed.
pub(super) fn is_packed(request: &Request) -> Result<bool, BodyRefusal> {
    let Some(coding) = request.headers().get(CONTENT_ENCODING) else { return Ok(false) };
    match coding.as_bytes().to_ascii_lowercase().as_slice() {
        b"gzip" | b"x-gzip" => Ok(true),
        b"identity" | b"" => Ok(false),
        _ => Err(BodyRefusal::OtherCoding),
    }
}

/// Unpacks a body to `limit` bytes at most, and lets other tasks run meanwhile.
pub(super) async fn unpack(
    packed: &[u8],
    limit: usize,
    held: &mut Reservation,
) -> Result<Bytes, BodyRefusal> {
    let mut check = |bytes: usize| match bytes > limit {
        true => Err(BodyRefusal::TooLarge(BodyTooLarge { limit })),
        false => {
            held.grow_to(DECODER_BYTES + BODY_COST * bytes).map_err(|MemoryFull| BodyRefusal::Full)
        }
    };
    check(0)?;
    let mut decoder = MultiGzDecoder::new(Vec::new());
    for step in packed.chunks(STEP_BYTES) {
        decoder.write_all(step).map_err(|_| BodyRefusal::NoGzip)?;
        check(decoder.get_ref().len())?;
        tokio::task::coop::consume_budget().await;
    }
    let plain = decoder.finish().map_err(|_| BodyRefusal::NoGzip)?;
    check(plain.len()).map(|()| plain.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use tertulia_base::memory::Memory;

    fn packed(plain: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    #[tokio::test]
    async fn a_bomb_stops_at_the_limit_and_no_damage_passes() {
        let memory = Memory::default();
        let mut held = memory.of_stranger([192, 0, 2, 1].into()).empty();
        let bomb = unpack(&packed(&vec![0; 8 << 20]), 1 << 16, &mut held).await;
        assert!(matches!(bomb, Err(BodyRefusal::TooLarge(_))));
        assert!(memory.taken() <= DECODER_BYTES + (BODY_COST << 16));
        let whole = packed(b"two coffees");
        assert!(matches!(unpack(&whole, 11, &mut held).await, Ok(plain) if plain == "two coffees"));
        assert!(unpack(&whole, 10, &mut held).await.is_err());
        for at in 1..whole.len() {
            assert!(unpack(&whole[..at], 99, &mut held).await.is_err(), "cut at {at}");
            let mut flipped = whole.clone();
            flipped[at] ^= 4;
            assert!(
                unpack(&flipped, 99, &mut held).await.ok().is_none_or(|it| it == "two coffees")
            );
        }
    }
}
