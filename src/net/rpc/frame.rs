//! What goes over a connection, one after the other.

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::io;
use tertulia_base::limits::FRAME_BYTES_MAX;
use tokio_util::codec::{Decoder, Encoder, LengthDelimitedCodec};

/// Bytes of a frame beside its body, at most: its numbers at their longest.
const HEADER_BYTES_MAX: usize = 48;

/// One frame. Only appended to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Frame<Body = Bytes> {
    /// Answer this within the deadline.
    Call {
        /// Names the call on its connection; no two calls under way share one.
        id: u64,
        /// Which handler it is for.
        kind: u16,
        /// How long its caller waits, in ms.
        deadline_ms: u32,
        /// The last beat that was heard before this left; 0: none.
        heartbeat_ms: u64,
        /// What the handler gets.
        body: Body,
    },
    /// The caller does not wait for that answer any more.
    Cancel {
        /// The call.
        id: u64,
    },
    /// The answer.
    Response {
        /// The call.
        id: u64,
        /// What the handler answered.
        body: Result<Body, CallRejection>,
    },
    /// How long the answering end has served this connection, by its own clock; the caller sends
    /// it back.
    Heartbeat {
        /// In ms.
        at_ms: u64,
    },
}

impl Frame {
    /// Appends the frame's bytes, without the length before them.
    pub fn encode(&self, out: &mut BytesMut) {
        let body_len = match self {
            Self::Call { body: body_len, .. } | Self::Response { body: Ok(body_len), .. } => {
                body_len.len()
            }
            Self::Response { body: Err(_), .. } | Self::Cancel { .. } | Self::Heartbeat { .. } => 0,
        };
        out.reserve(body_len + HEADER_BYTES_MAX);
        postcard::to_io(self, out.writer())
            .expect("encoding a frame into a growable buffer cannot fail");
    }

    /// The frame that these bytes are; `None` when they are none. Its body is a part of them, not a copy.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let slice = |body| bytes.slice_ref(body);
        Some(match postcard::from_bytes::<Frame<&[u8]>>(bytes).ok()? {
            Frame::Call { id, kind, deadline_ms, heartbeat_ms, body } => {
                Self::Call { id, kind, deadline_ms, heartbeat_ms, body: slice(body) }
            }
            Frame::Cancel { id } => Self::Cancel { id },
            Frame::Response { id, body } => Self::Response { id, body: body.map(slice) },
            Frame::Heartbeat { at_ms } => Self::Heartbeat { at_ms },
        })
    }
}

/// Frames on a byte stream, each behind its length. A body is copied once, straight into the stream's buffer.
pub(super) struct FrameCodec(LengthDelimitedCodec);

impl FrameCodec {
    pub(super) fn new() -> Self {
        Self(LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec())
    }
}

impl Encoder<Frame> for FrameCodec {
    type Error = io::Error;

    fn encode(&mut self, frame: Frame, out: &mut BytesMut) -> io::Result<()> {
        let start = out.len();
        out.put_u32(0);
        let header_end = out.len();
        frame.encode(out);
        let len = out.len() - header_end;
        if len > FRAME_BYTES_MAX {
            out.truncate(start);
            return Err(io::ErrorKind::InvalidInput.into());
        }
        out[start..header_end].copy_from_slice(&(len as u32).to_be_bytes());
        Ok(())
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<Frame>> {
        let Some(frame) = self.0.decode(bytes)? else { return Ok(None) };
        Frame::decode(&frame.freeze()).map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Why the far end did not answer a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CallRejection {
    /// It has too many calls under way; nothing was done.
    #[error("the peer is overloaded")]
    Overloaded,
    /// It knows no such kind of call; nothing was done.
    #[error("the peer does not support this kind of call")]
    UnknownKind,
    /// It began and could not finish: whether it was done is not known.
    #[error("the call failed on the peer")]
    Failed,
    /// It came too late; nothing was done.
    #[error("the call arrived after its deadline")]
    Late,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn frames_match_golden_bytes() {
        let call = Frame::Call {
            id: 1,
            kind: 2,
            deadline_ms: 3,
            heartbeat_ms: 4,
            body: Bytes::from_static(b"ab"),
        };
        let response = Frame::Response { id: 1, body: Err(CallRejection::Failed) };
        let frames = [call, Frame::Cancel { id: 1 }, response, Frame::Heartbeat { at_ms: 5 }];
        let (mut codec, mut bytes) = (FrameCodec::new(), BytesMut::new());
        for frame in &frames {
            codec.encode(frame.clone(), &mut bytes).unwrap();
        }
        let golden: [&[u8]; 4] = [
            &[0, 0, 0, 8, 0, 1, 2, 3, 4, 2, b'a', b'b'],
            &[0, 0, 0, 2, 1, 1],
            &[0, 0, 0, 4, 2, 1, 1, 2],
            &[0, 0, 0, 2, 3, 5],
        ];
        assert_eq!(bytes, golden.concat());
        for frame in frames {
            assert_eq!(codec.decode(&mut bytes).unwrap(), Some(frame));
        }
    }

    #[test]
    fn oversized_frame_is_not_written() {
        let frame = Frame::Response { id: 1, body: Ok(vec![0; FRAME_BYTES_MAX].into()) };
        let mut bytes = BytesMut::from(&b"earlier frames"[..]);
        assert!(FrameCodec::new().encode(frame, &mut bytes).is_err());
        assert_eq!(&bytes[..], b"earlier frames");
    }
}
