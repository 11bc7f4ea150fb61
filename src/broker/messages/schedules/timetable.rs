//! Computes the ticks of a schedule from its cron expression and time zone.
//!
//! An expression that matches every hour follows real time across a daylight saving change. For any
//! other, a skipped local time ticks at the end of the gap, and a repeated one ticks only once.

use crate::{BrokerError, BrokerResult};
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use tertulia_protocol::record::Timing;

const CRON_HINT: &str = "use five fields (minute, hour, day of month, month and day of week) as in \
    `30 3 * * MON-FRI`, or one of @hourly, @daily, @weekly, @monthly and @yearly";
/// The name and the values of each field of an expression.
const CRON_FIELDS: [(&str, &str); 5] = [
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day of month", "1 to 31 or L"),
    ("month", "1 to 12 or JAN to DEC"),
    ("day of week", "0 to 7 or SUN to SAT"),
];

/// A parsed cron expression and time zone. All times are in ms since the Unix epoch.
pub(super) struct Timetable {
    cron: Cron,
    zone: TimeZone,
}

impl Timetable {
    /// Parses a schedule's timing. Fails with `Invalid`, naming `cron` or `time_zone`.
    pub(super) fn parse(timing: &Timing) -> BrokerResult<Self> {
        let zone = TimeZone::get(&timing.time_zone).ok().filter(|zone| !zone.is_unknown());
        let message = "unknown time zone; use an IANA name, such as `Europe/Madrid` or `UTC`";
        let zone = zone.ok_or_else(|| BrokerError::invalid("time_zone", "unknown", message))?;
        let mut cron = parse_cron(&timing.cron, FixedTimeRule::All)?;
        if (0..24).all(|hour| cron.pattern.hour_match(hour) == Ok(true)) {
            cron = parse_cron(&timing.cron, FixedTimeRule::SingleValue)?;
        }
        Ok(Self { cron, zone })
    }

    /// Returns the first tick after `now_ms`.
    pub(super) fn next(&self, now_ms: u64) -> Option<u64> {
        to_ms(&self.cron.find_next_occurrence(&self.second_at(now_ms)?, false).ok()?)
    }

    /// Returns the last tick at or before `now_ms`.
    pub(super) fn latest(&self, now_ms: u64) -> Option<u64> {
        to_ms(&self.cron.find_previous_occurrence(&self.second_at(now_ms)?, true).ok()?)
    }

    fn second_at(&self, ms: u64) -> Option<ZonedDateTime> {
        let timestamp = Timestamp::from_second(i64::try_from(ms / 1_000).ok()?).ok()?;
        Some(timestamp.to_zoned_datetime(self.zone.clone()))
    }
}

fn to_ms(time: &ZonedDateTime) -> Option<u64> {
    u64::try_from(time.timestamp().as_millisecond()).ok()
}

fn parse_cron(text: &str, rule: FixedTimeRule) -> BrokerResult<Cron> {
    // `sloppy_ranges` allows `5/15` for `5-59/15`, as most cron libraries do.
    let parser = CronParser::builder().fixed_time_rule(rule).sloppy_ranges(true).build();
    let fields: Vec<&str> = text.split_whitespace().collect();
    // The parser would also accept fields for seconds and years.
    let is_complete = fields.len() == 5 || matches!(fields[..], [name] if name.starts_with('@'));
    if let Some(cron) = parser.parse(text).ok().filter(|_| is_complete) {
        return Ok(cron);
    }
    // The parser's errors do not name the field, so parse each on its own.
    let is_invalid = |index: &usize| {
        let mut alone = ["*"; 5];
        alone[*index] = fields[*index];
        parser.parse(&alone.join(" ")).is_err()
    };
    let message = match (0..5).filter(|_| fields.len() == 5).find(is_invalid) {
        Some(index) => {
            let (name, values) = CRON_FIELDS[index];
            format!("the {name} field is invalid; use {values}, or `*`, a range, a list or a step")
        }
        None => CRON_HINT.to_owned(),
    };
    Err(BrokerError::invalid("cron", "pattern", message))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(cron: &str, zone: &str) -> BrokerResult<Timetable> {
        let (cron, time_zone) = (cron.to_owned(), zone.to_owned());
        Timetable::parse(&Timing { cron, time_zone, catch_up_seconds: 300, paused: false })
    }

    fn ms(time: &str) -> u64 {
        format!("{time}:00Z").parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs()
    }

    /// Each row has an expression, a zone, and consecutive ticks in UTC. In 2027, Madrid skips 02:00
    /// to 03:00 on March 28 and repeats it on October 31. Lord Howe Island changes by 30 minutes,
    /// and Santiago at midnight.
    const TICKS: &str = "\
        0 3 * * *     | Europe/Madrid       | 2027-03-27T02:00 2027-03-28T01:00 2027-03-29T01:00
        30 2 * * *    | Europe/Madrid       | 2027-03-27T01:30 2027-03-28T01:00 2027-03-29T00:30
        30 2 * * *    | Europe/Madrid       | 2027-10-30T00:30 2027-10-31T00:30 2027-11-01T01:30
        0,30 2,3 * * *| Europe/Madrid       | 2027-03-27T02:30 2027-03-28T01:00 2027-03-28T01:30
        */30 2 * * *  | Europe/Madrid       | 2027-10-31T00:00 2027-10-31T00:30 2027-11-01T01:00
        30 * * * *    | Europe/Madrid       | 2027-03-28T00:30 2027-03-28T01:30 2027-03-28T02:30
        30 * * * *    | Europe/Madrid       | 2027-10-31T00:30 2027-10-31T01:30 2027-10-31T02:30
        * * * * *     | Europe/Madrid       | 2027-10-31T00:59 2027-10-31T01:00 2027-10-31T01:01
        15 2 * * *    | Australia/Lord_Howe | 2027-10-01T15:45 2027-10-02T15:30 2027-10-03T15:15
        45 1 * * *    | Australia/Lord_Howe | 2027-04-02T14:45 2027-04-03T14:45 2027-04-04T15:15
        @daily        | America/Santiago    | 2027-09-04T04:00 2027-09-05T04:00 2027-09-06T03:00
        0 9 * * *     | Asia/Kathmandu      | 2027-01-01T03:15 2027-01-02T03:15
        0 0 L * *     | UTC                 | 2028-02-29T00:00 2028-03-31T00:00
        0 0 13 * fri  | UTC                 | 2027-01-08T00:00 2027-01-13T00:00 2027-01-15T00:00
        0 0 * * 7     | UTC                 | 2027-01-03T00:00 2027-01-10T00:00
        5/30 * * * *  | UTC                 | 2027-01-01T00:05 2027-01-01T00:35 2027-01-01T01:05";

    /// A node that takes over at any time must find the same ticks as the one before it.
    #[test]
    fn every_instant_lies_between_the_expected_ticks() {
        for row in TICKS.lines() {
            let fields: Vec<&str> = row.split('|').map(str::trim).collect();
            let timetable = parse(fields[0], fields[1]).unwrap();
            let ticks: Vec<u64> = fields[2].split(' ').map(ms).collect();
            for (tick, next) in ticks.iter().copied().zip(ticks[1..].iter().copied()) {
                let times = (tick..next).step_by(600_000).take(300);
                for now in times.chain([tick + 999, tick + 1_000, next - 1]) {
                    let found = (timetable.latest(now), timetable.next(now));
                    assert_eq!(found, (Some(tick), Some(next)), "{row}, at {now}");
                }
            }
        }
    }

    #[test]
    fn invalid_input_names_its_field() {
        let field = |cron, zone| match parse(cron, zone) {
            Err(BrokerError::Invalid(violations)) => violations[0].field.clone(),
            _ => panic!("{cron:?} in {zone:?} was accepted"),
        };
        for cron in [" ", "* * * *", "0 * * * * *", "60 * * * *", "*/0 * * * *", "@reboot", "@x"] {
            assert_eq!(field(cron, "UTC"), "cron");
        }
        for zone in ["Mars/Olympus", "Etc/Unknown", "+02:00", "../../etc/passwd"] {
            assert_eq!(field("* * * * *", zone), "time_zone");
        }
        let error = format!("{:?}", parse("0 24 * * *", "UTC").err());
        assert!(error.contains("the hour field is invalid; use 0 to 23"), "{error}");
        assert_eq!(parse("0 0 30 2 *", "UTC").unwrap().next(0), None);
    }
}
