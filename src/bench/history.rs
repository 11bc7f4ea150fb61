//! The history of a run as the clients observed it, which is the input for the checkers in
//! `tests/common/check.rs`.
//!
//! Each line is a JSON object for one operation on one message, written when the operation
//! completes:
//!
//! | field | meaning |
//! | --- | --- |
//! | `op` | `send`, `receive` or `ack` |
//! | `process` | the client, which runs one operation at a time |
//! | `invoked_ns`, `returned_ns` | start and completion time on a shared clock; no `returned_ns` means it never completed |
//! | `message` | a label for the message, unique in the history |
//! | `outcome` | send: `stored`, `not_stored`, `unknown`; receive: `delivered`; ack: `done`, `lost`, `unknown` |
//! | `fence` | receive only: the fencing token of the lease |
//!
//! The lines are unordered.

use parking_lot::Mutex;
use std::fmt::Write as _;
use std::io::{self, Write};

/// A client operation.
#[derive(Clone, Copy, Debug)]
pub enum HistoryOp {
    /// A send, with its outcome.
    Send(&'static str),
    /// A delivery, with its fencing token.
    Receive(i64),
    /// An acknowledgment, with its outcome.
    Ack(&'static str),
}

/// The client and the time span of an operation.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The index of the client.
    pub process: usize,
    /// The start time, relative to the start of the run.
    pub invoked_ns: u64,
    /// The completion time, relative to the start of the run.
    pub returned_ns: u64,
}

struct Sink {
    out: Box<dyn Write + Send>,
    /// The first write error. Nothing is written after it.
    error: Option<io::Error>,
    line: String,
}

/// The history writer, which does nothing if it has no output.
pub struct History(Option<Mutex<Sink>>);

impl History {
    /// Creates a history that writes to `out`, which should be buffered. `None` disables it.
    pub fn new(out: Option<Box<dyn Write + Send>>) -> Self {
        Self(out.map(|out| Mutex::new(Sink { out, error: None, line: String::new() })))
    }

    /// Writes one line per operation. `ops` is not evaluated if the history is disabled.
    pub fn record(&self, span: Span, ops: impl Iterator<Item = (HistoryOp, String)>) {
        let Some(sink) = &self.0 else { return };
        let mut sink = sink.lock();
        let Sink { out, error, line } = &mut *sink;
        for (op, message) in ops {
            if error.is_some() {
                return;
            }
            line.clear();
            write_line(line, span, op, &message);
            *error = out.write_all(line.as_bytes()).err();
        }
    }

    /// Flushes the history.
    ///
    /// # Errors
    /// Returns the first write error. The history is truncated at that point.
    pub fn finish(&self) -> io::Result<()> {
        let Some(sink) = &self.0 else { return Ok(()) };
        let mut sink = sink.lock();
        match sink.error.take() {
            Some(first_error) => Err(first_error),
            None => sink.out.flush(),
        }
    }
}

fn write_line(line: &mut String, span: Span, op: HistoryOp, message: &str) {
    let (op_name, outcome) = match op {
        HistoryOp::Send(outcome) => ("send", outcome),
        HistoryOp::Receive(_) => ("receive", "delivered"),
        HistoryOp::Ack(outcome) => ("ack", outcome),
    };
    let Span { process, invoked_ns, returned_ns } = span;
    let message = serde_json::Value::from(message);

    // Writing to a string cannot fail.
    let _ = write!(
        line,
        "{{\"op\":\"{op_name}\",\"process\":{process},\"invoked_ns\":{invoked_ns},\
         \"returned_ns\":{returned_ns},\"message\":{message},\"outcome\":\"{outcome}\""
    );
    if let HistoryOp::Receive(fencing_token) = op {
        let _ = write!(line, ",\"fence\":{fencing_token}");
    }
    line.push_str("}\n");
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::sync::Arc;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn line_has_client_operation_and_times() {
        let file = SharedBuffer::default();
        let history = History::new(Some(Box::new(file.clone())));
        let span = Span { process: 3, invoked_ns: 5, returned_ns: 8 };
        let ops = [
            (HistoryOp::Send("stored"), "a"),
            (HistoryOp::Receive(2), "\"b\n"),
            (HistoryOp::Ack("done"), "c"),
        ];
        history.record(span, ops.into_iter().map(|(op, name)| (op, name.to_owned())));
        history.finish().unwrap();
        let text = String::from_utf8(file.0.lock().clone()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "{\"op\":\"send\",\"process\":3,\"invoked_ns\":5,\"returned_ns\":8,\
             \"message\":\"a\",\"outcome\":\"stored\"}"
        );
        let delivered: serde_json::Value = serde_json::from_str(lines[1]).unwrap();
        assert_eq!(delivered["message"], "\"b\n");
        assert_eq!(delivered["fence"], 2);
        assert_eq!(lines.len(), 3);
    }

    #[test]
    fn write_error_is_returned_by_finish() {
        struct FullDisk;
        impl Write for FullDisk {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let history = History::new(Some(Box::new(FullDisk)));
        let span = Span { process: 0, invoked_ns: 0, returned_ns: 0 };
        history.record(span, [(HistoryOp::Ack("done"), String::new())].into_iter());
        assert_eq!(history.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
