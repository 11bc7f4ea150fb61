//! Benchmark message bodies, which consist of a message id, the scheduled send time and padding.

use super::ledger::MessageNumber;
use std::ops::Range;

/// The length of a run's name.
const RUN_CHARS: usize = 8;
const PRODUCER_CHARS: usize = 5;
const SEQ_CHARS: usize = 12;
const TIME_CHARS: usize = 16;
const PRODUCER_RANGE: Range<usize> = RUN_CHARS + 1..RUN_CHARS + 1 + PRODUCER_CHARS;
const SEQ_RANGE: Range<usize> = PRODUCER_RANGE.end + 1..PRODUCER_RANGE.end + 1 + SEQ_CHARS;
const TIME_RANGE: Range<usize> = SEQ_RANGE.end + 1..SEQ_RANGE.end + 1 + TIME_CHARS;

/// The size of a body without padding. Its format is `<run>.<producer>.<seq> <time>`.
pub const SIZE_BYTES_MIN: usize = TIME_RANGE.end;
/// The maximum number of producers.
pub const PRODUCERS_MAX: usize = 10_000;

/// The JSON body of a send request. It is built once, and only its digits change between sends.
pub struct BodyTemplate {
    json: Vec<u8>,
    /// The offset of the first message body.
    first_offset: usize,
    /// The distance between consecutive message bodies, in bytes.
    stride: usize,
    batch: usize,
}

/// Builds a run name from 32 random bits.
pub fn run_name(random: u32) -> String {
    format!("{random:08x}")
}

impl BodyTemplate {
    /// Creates a producer's template for `batch` messages of `size_bytes` each, which must be at
    /// least [`SIZE_BYTES_MIN`].
    pub fn new(run: &str, producer: usize, batch: usize, size_bytes: usize) -> Self {
        let mut text = format!("{run}.{producer:05}.{:012} {:016}", 0, 0);
        if text.len() < size_bytes {
            text.push(' ');
            text.extend(std::iter::repeat_n('x', size_bytes - text.len()));
        }

        let item = format!("{{\"body\":\"{text}\"}}");
        let head = "{\"messages\":[";
        let json = format!("{head}{}]}}", vec![item.as_str(); batch].join(","));
        let first_offset = head.len() + "{\"body\":\"".len();
        Self { json: json.into_bytes(), first_offset, stride: item.len() + 1, batch }
    }

    /// Returns the JSON with the messages numbered from `first_seq` and scheduled at `due_ns`.
    pub fn fill(&mut self, first_seq: u64, due_ns: u64) -> &[u8] {
        for (i, seq) in (0..self.batch).zip(first_seq..) {
            let offset = self.first_offset + i * self.stride;
            write_digits(&mut self.json[offset + SEQ_RANGE.start..offset + SEQ_RANGE.end], seq);
            write_digits(
                &mut self.json[offset + TIME_RANGE.start..offset + TIME_RANGE.end],
                due_ns,
            );
        }
        &self.json
    }
}

/// Writes a number with leading zeros.
fn write_digits(out: &mut [u8], mut number: u64) {
    for digit in out.iter_mut().rev() {
        // The remainder is a single digit.
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// Returns the label that identifies a message in the history: `<run>.<producer>.<seq>`.
pub fn message_label(run: &str, number: MessageNumber) -> String {
    format!("{run}.{:05}.{:012}", number.producer, number.seq)
}

/// Parses the message number and the scheduled time from a body. Returns `None` if the body is not
/// from this run.
pub fn parse(run: &str, body: &str) -> Option<(MessageNumber, u64)> {
    let is_well_formed = body.get(..RUN_CHARS) == Some(run)
        && body.get(RUN_CHARS..PRODUCER_RANGE.start) == Some(".")
        && body.get(PRODUCER_RANGE.end..SEQ_RANGE.start) == Some(".")
        && body.get(SEQ_RANGE.end..TIME_RANGE.start) == Some(" ");

    let number = |range| body.get(range).and_then(|digits: &str| digits.parse::<u64>().ok());
    let producer = number(PRODUCER_RANGE)?;
    let seq = number(SEQ_RANGE)?;
    let due_ns = number(TIME_RANGE)?;
    let producer = usize::try_from(producer).ok()?;
    is_well_formed.then_some((MessageNumber { producer, seq }, due_ns))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn filled_template_round_trips(
            producer in 0..PRODUCERS_MAX, batch in 1..20usize, size in SIZE_BYTES_MIN..300,
            first_seq in 0..999_999_000_000u64, due_ns in 0..9_999_999_999_999_999u64,
        ) {
            let run = run_name(0xab);
            let mut template = BodyTemplate::new(&run, producer, batch, size);
            template.fill(7, 7);
            let json: serde_json::Value =
                serde_json::from_slice(template.fill(first_seq, due_ns)).unwrap();
            let messages = json["messages"].as_array().unwrap();
            prop_assert_eq!(messages.len(), batch);
            for (message, seq) in messages.iter().zip(first_seq..) {
                let body = message["body"].as_str().unwrap();
                let number = MessageNumber { producer, seq };
                prop_assert_eq!(body.len(), size);
                prop_assert_eq!(parse(&run, body), Some((number, due_ns)));
                prop_assert!(body.starts_with(&message_label(&run, number)));
                prop_assert_eq!(parse("00000000", body), None);
            }
        }

        #[test]
        fn foreign_bodies_are_not_parsed(body in ".{0,80}") {
            prop_assert_eq!(parse(&run_name(0xab), &body), None);
        }
    }
}
