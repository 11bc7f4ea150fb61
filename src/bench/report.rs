//! The report of a run, as text or as a JSON object.

use super::ledger::Totals;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// Quantiles of a duration, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quantiles {
    p50: f64,
    p99: f64,
    p999: f64,
    max: f64,
}

/// A histogram of durations in nanoseconds, accurate to three significant digits.
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new_with_max(u64::MAX, 3).expect("the precision is supported"))
    }
}

impl Latencies {
    /// Adds one duration.
    pub fn record(&mut self, ns: u64) {
        self.0.saturating_record(ns);
    }
}

impl Quantiles {
    /// Computes the quantiles of a histogram. All are 0 if it is empty.
    pub fn from_histogram(Latencies(histogram): &Latencies) -> Self {
        // Round up to microseconds, because more digits would overstate the precision.
        let ms = |ns: u64| ns.div_ceil(1_000) as f64 / 1_000.0;
        let quantile_ms = |quantile| ms(histogram.value_at_quantile(quantile));
        Self {
            p50: quantile_ms(0.5),
            p99: quantile_ms(0.99),
            p999: quantile_ms(0.999),
            max: ms(histogram.max()),
        }
    }
}

/// The results of a run. The JSON format is stable, except that fields may be added.
#[derive(Clone, Default, Serialize)]
pub struct Report {
    pub queue: String,
    pub endpoints: usize,
    pub producers: usize,
    pub consumers: usize,
    pub in_flight: usize,
    pub batch: usize,
    pub receive_batch: usize,
    pub size_bytes: usize,
    /// The target rate. 0 means unthrottled.
    pub rate_per_second: u64,
    /// The time from the start to the last successful send.
    pub sending_seconds: f64,
    pub attempted: u64,
    /// Messages acknowledged to their producers.
    pub sent: u64,
    /// Messages acknowledged per second of `sending_seconds`.
    pub sends_per_second: f64,
    /// Successful send requests per second of `sending_seconds`.
    pub send_requests_per_second: f64,
    /// The median send latency. Like the other send latencies, it is measured from the scheduled
    /// time to the response.
    pub send_p50_ms: f64,
    pub send_p99_ms: f64,
    pub send_p999_ms: f64,
    pub send_max_ms: f64,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub received: Option<ConsumerReport>,
    pub not_sent: u64,
    /// Scheduled sends that never started because earlier ones took too long.
    pub unsent_requests: u64,
    /// The total of failed requests and failed batch items.
    pub errors_total: u64,
    pub errors: BTreeMap<String, u64>,
    pub retries_total: u64,
    pub retries: BTreeMap<String, u64>,
    /// Warnings for the user. They may contain a password that is shown only once.
    #[serde(skip)]
    pub warnings: Vec<String>,
}

/// The consumers' results, which are omitted for a run without consumers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerReport {
    /// Distinct messages received.
    pub received: u64,
    /// The time from the start until the last distinct message was received.
    pub receiving_seconds: f64,
    /// The end-to-end throughput: `received` per second of `receiving_seconds`.
    pub received_per_second: f64,
    /// The median end-to-end latency. Like the other end-to-end latencies, it is measured from the
    /// scheduled send time to the first delivery.
    pub end_to_end_p50_ms: f64,
    pub end_to_end_p99_ms: f64,
    pub end_to_end_p999_ms: f64,
    pub end_to_end_max_ms: f64,
    pub acknowledged: u64,
    /// Redeliveries, which are allowed after a lease expires.
    pub duplicates: u64,
    /// Messages received after a send with an unknown outcome, which is allowed.
    pub recovered: u64,
    /// Messages received that this run did not send.
    pub unexpected: u64,
    /// Messages received although their send was definitely rejected. This violates a guarantee.
    pub delivered_after_rejection: u64,
    /// Messages acknowledged to their producers but never received. This violates a guarantee.
    pub lost: u64,
}

impl ConsumerReport {
    /// Copies the totals from the ledger.
    pub fn set_totals(&mut self, totals: &Totals) {
        self.received = totals.received;
        self.recovered = totals.recovered;
        self.delivered_after_rejection = totals.delivered_after_rejection;
        self.lost = totals.lost;
    }

    fn write_rows(&self, text: &mut String) {
        let rate =
            format!("{:.2} s: {:.1} messages/s", self.receiving_seconds, self.received_per_second);
        write_row(text, "received", format!("{} in {rate}", self.received));
        write_row(text, "end to end", self.format_end_to_end());
        write_row(text, "lost", self.lost);
        write_row(text, "duplicates", self.duplicates);

        for (label, count) in [
            ("recovered", self.recovered),
            ("unexpected", self.unexpected),
            ("false rejects", self.delivered_after_rejection),
        ] {
            if count > 0 {
                write_row(text, label, count);
            }
        }
    }

    fn format_end_to_end(&self) -> String {
        let p50 = self.end_to_end_p50_ms;
        let p99 = self.end_to_end_p99_ms;
        format_latency(p50, p99, self.end_to_end_p999_ms, self.end_to_end_max_ms)
    }

    /// Sets the end-to-end latencies.
    pub fn set_latencies(&mut self, quantiles: Quantiles) {
        self.end_to_end_p50_ms = quantiles.p50;
        self.end_to_end_p99_ms = quantiles.p99;
        self.end_to_end_p999_ms = quantiles.p999;
        self.end_to_end_max_ms = quantiles.max;
    }
}

/// Returns the rate rounded to one decimal, or 0 if no time has passed.
pub fn per_second(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { (count as f64 / seconds * 10.0).round() / 10.0 } else { 0.0 }
}

impl Report {
    /// Sets the send latencies.
    pub fn set_latencies(&mut self, quantiles: Quantiles) {
        self.send_p50_ms = quantiles.p50;
        self.send_p99_ms = quantiles.p99;
        self.send_p999_ms = quantiles.p999;
        self.send_max_ms = quantiles.max;
    }

    /// Returns whether the broker upheld its delivery guarantees.
    pub fn guarantees_held(&self) -> bool {
        self.received.as_ref().is_none_or(|r| r.lost == 0 && r.delivered_after_rejection == 0)
    }

    /// Formats the report as one line of JSON.
    pub fn to_json(&self) -> String {
        let mut text = serde_json::to_string(self).expect("the report serializes to JSON");
        text.push('\n');
        text
    }

    /// Formats the report as aligned text.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        self.write_plan(&mut text);
        self.write_sends(&mut text);
        match &self.received {
            Some(received) => received.write_rows(&mut text),
            None => write_row(&mut text, "lost", "not checked: no consumers"),
        }
        self.write_failures(&mut text);
        text
    }

    fn write_plan(&self, text: &mut String) {
        write_row(text, "queue", &self.queue);

        let rate = match self.rate_per_second {
            0 => "unthrottled".to_owned(),
            rate => format!("target {rate} messages/s"),
        };
        let load = format!(
            "{} producers, {} in flight, {} consumers, {} endpoints, {rate}",
            self.producers, self.in_flight, self.consumers, self.endpoints
        );
        write_row(text, "load", load);

        let messages = format!(
            "{} bytes, {} per send, up to {} per receive",
            self.size_bytes, self.batch, self.receive_batch
        );
        write_row(text, "messages", messages);
    }

    fn write_sends(&self, text: &mut String) {
        let sent = format!(
            "{} in {:.2} s: {:.1} messages/s, {:.1} requests/s",
            self.sent, self.sending_seconds, self.sends_per_second, self.send_requests_per_second
        );
        write_row(text, "sent", sent);

        let latency =
            format_latency(self.send_p50_ms, self.send_p99_ms, self.send_p999_ms, self.send_max_ms);
        write_row(text, "send", latency);
    }

    fn write_failures(&self, text: &mut String) {
        if self.unsent_requests > 0 {
            let unsent = format!("{} scheduled requests never started", self.unsent_requests);
            write_row(text, "unsent", unsent);
        }
        write_row(text, "errors", format_counts(self.errors_total, &self.errors));
        if self.retries_total > 0 {
            write_row(text, "retries", format_counts(self.retries_total, &self.retries));
        }
    }
}

fn write_row(text: &mut String, label: &str, value: impl Display) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{label:<14} {value}");
}

fn format_latency(p50: f64, p99: f64, p999: f64, max: f64) -> String {
    format!("p50 {p50:.3} ms, p99 {p99:.3} ms, p99.9 {p999:.3} ms, max {max:.3} ms")
}

fn format_counts(total: u64, counts: &BTreeMap<String, u64>) -> String {
    let entries: Vec<String> =
        counts.iter().map(|(kind, n)| format!("{n} {}", kind.trim())).collect();
    if entries.is_empty() { total.to_string() } else { format!("{total} ({})", entries.join(", ")) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn loss_is_not_reported_without_consumers() {
        let report = Report { sent: 5, ..Report::default() };
        let json: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
        assert!(json.get("lost").is_none() && json.get("received").is_none());
        assert_eq!(json["sent"], 5);
        assert!(report.to_text().contains("not checked"));
        assert!(report.guarantees_held());
    }

    #[test]
    fn losses_and_errors_appear_in_json_and_text() {
        let received = ConsumerReport { lost: 3, ..ConsumerReport::default() };
        let errors = BTreeMap::from([("send 503 overloaded".to_owned(), 2)]);
        let report =
            Report { received: Some(received), errors_total: 2, errors, ..Report::default() };
        let json: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
        assert_eq!((json["lost"].as_u64(), json["received"].as_u64()), (Some(3), Some(0)));
        assert_eq!(json["errors"]["send 503 overloaded"], 2);
        assert!(report.to_text().contains("2 (2 send 503 overloaded)"));
        assert!(!report.guarantees_held());
    }

    #[test]
    fn quantiles_are_in_milliseconds() {
        let mut histogram = Latencies::default();
        assert_eq!(Quantiles::from_histogram(&histogram).p99, 0.0);
        (1..=1000).for_each(|n| histogram.record(n * 1_000_000));
        let quantiles = Quantiles::from_histogram(&histogram);
        assert!((500.0..504.0).contains(&quantiles.p50), "{quantiles:?}");
        assert!((999.0..1000.0).contains(&quantiles.p999), "{quantiles:?}");
        assert!((1000.0..1001.0).contains(&quantiles.max), "{quantiles:?}");
        assert_eq!(per_second(1, 0.0), 0.0);
        assert_eq!(per_second(10, 4.0), 2.5);
    }
}
