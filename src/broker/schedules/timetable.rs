//! Computes the ticks of a schedule from its cron expression and time zone.
//!
//! An expression that matches every hour follows real time across a daylight saving change. For any
//! other, a skipped local time ticks at the end of the gap, and a repeated one ticks only once.

use crate::{BrokerError, BrokerResult};
use croner::parser::CronParser;
use croner::{Cron, Direction};
use jiff::civil::{DateTime, date};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Timestamp, ZonedDateTime};
use std::iter::successors;
use tertulia_protocol::record::Timing;

const CRON_HINT: &str = "use five fields (minute, hour, day of month, month and day of week) as in \
    `30 3 * * MON-FRI`, or one of @hourly, @daily, @weekly, @monthly and @yearly";
/// The name, the values and the largest step of each field of an expression.
const CRON_FIELDS: [(&str, &str, u32); 5] = [
    ("minute", "0 to 59", 60),
    ("hour", "0 to 23", 24),
    ("day of month", "1 to 31 or L", 31),
    ("month", "1 to 12 or JAN to DEC", 12),
    ("day of week", "0 to 7 or SUN to SAT", 7),
];
/// Every combination of a date and a weekday occurs within 28 years.
const CALENDAR_CYCLE_DAYS: usize = 28 * 366;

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
        Ok(Self { cron: parse_cron(&timing.cron)?, zone })
    }

    /// Returns whether any date matches. If none does, a search takes thousands of years to fail.
    pub(super) fn has_ticks(&self) -> bool {
        let pattern = &self.cron.pattern;
        let hour = (0..24).find(|it| pattern.hour_match(*it) == Ok(true)).unwrap_or(0);
        let minute = (0..60).find(|it| pattern.minute_match(*it) == Ok(true)).unwrap_or(0);
        let days = successors(Some(date(2000, 1, 1)), |day| day.tomorrow().ok());
        let mut times =
            days.take(CALENDAR_CYCLE_DAYS).map(|day| day.at(hour as i8, minute as i8, 0, 0));
        times.any(|time| self.cron.is_time_matching(&time) == Ok(true))
    }

    /// Returns the first tick after `now_ms`.
    pub(super) fn next(&self, now_ms: u64) -> Option<u64> {
        let now = self.second_at(now_ms)?;
        if self.follows_real_time() {
            return to_ms(self.cron.find_next_occurrence(&now, false).ok()?.timestamp());
        }
        let matches = self.cron.iter_after(now.datetime());
        matches.map_while(|local| self.first_instant(local)).find(|ms| *ms > now_ms)
    }

    /// Returns the last tick at or before `now_ms`.
    pub(super) fn latest(&self, now_ms: u64) -> Option<u64> {
        let now = self.second_at(now_ms)?;
        if self.follows_real_time() {
            return to_ms(self.cron.find_previous_occurrence(&now, true).ok()?.timestamp());
        }

        // While local times repeat, later ones have already had their first occurrence.
        let ambiguous = self.zone.to_ambiguous_timestamp(now.datetime());
        let repeated = ambiguous.later().ok()?.duration_since(ambiguous.earlier().ok()?);
        let from = now.datetime().checked_add(repeated).ok()?;
        let matches = self.cron.iter_from(from, Direction::Backward);
        matches.map_while(|local| self.first_instant(local)).find(|ms| *ms <= now_ms)
    }

    fn follows_real_time(&self) -> bool {
        (0..24).all(|hour| self.cron.pattern.hour_match(hour) == Ok(true))
    }

    /// Returns when the local clock first reaches or passes `local`. croner has a mode for this, but
    /// it drops a skipped time if the gap ends on another day, as in America/Nuuk.
    fn first_instant(&self, local: DateTime) -> Option<u64> {
        let ambiguous = self.zone.to_ambiguous_timestamp(local);
        let earlier = ambiguous.earlier().ok()?;
        match ambiguous.offset() {
            AmbiguousOffset::Gap { .. } => to_ms(self.zone.following(earlier).next()?.timestamp()),
            _ => to_ms(earlier),
        }
    }

    fn second_at(&self, ms: u64) -> Option<ZonedDateTime> {
        let timestamp = Timestamp::from_second(i64::try_from(ms / 1_000).ok()?).ok()?;
        Some(timestamp.to_zoned_datetime(self.zone.clone()))
    }
}

fn to_ms(time: Timestamp) -> Option<u64> {
    u64::try_from(time.as_millisecond()).ok()
}

fn parse_cron(text: &str) -> BrokerResult<Cron> {
    let invalid = |message: String| BrokerError::invalid("cron", "pattern", message);
    // `sloppy_ranges` allows `5/15` for `5-59/15`, as most cron libraries do.
    let parser = CronParser::builder().sloppy_ranges(true).build();

    // The parser would also accept fields for seconds and years, so count the fields first.
    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != 5 && !matches!(fields[..], [name] if name.starts_with('@')) {
        return Err(invalid(CRON_HINT.to_owned()));
    }

    let cron = parser.parse(text).ok();
    for (index, (field, (name, values, step_max))) in fields.iter().zip(CRON_FIELDS).enumerate() {
        // The parser's errors do not name the field, so parse it on its own.
        let mut alone = ["*"; 5];
        alone[index] = field;
        if cron.is_none() && fields.len() == 5 && parser.parse(&alone.join(" ")).is_err() {
            return Err(invalid(format!(
                "the {name} field is invalid; use {values}, `*`, an ascending range, a list or a step"
            )));
        }

        let mut steps = field.split(',').filter_map(|it| it.split_once('/')?.1.parse::<u32>().ok());
        if steps.any(|step| step > step_max) {
            return Err(invalid(format!(
                "the {name} field is invalid; a step does not carry over into the next field, so use \
                 at most {step_max}"
            )));
        }
    }

    cron.ok_or_else(|| invalid(CRON_HINT.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(cron: &str, zone: &str) -> BrokerResult<Timetable> {
        let cron = cron.to_owned();
        let time_zone = zone.to_owned();
        Timetable::parse(&Timing { cron, time_zone, catch_up_seconds: 300, paused: false })
    }

    fn ms(time: &str) -> u64 {
        format!("{time}:00Z").parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs()
    }

    /// Each row has an expression, a zone, and consecutive ticks in UTC. In 2027, Madrid skips 02:00
    /// to 03:00 on March 28 and repeats it on October 31. Lord Howe Island changes by 30 minutes,
    /// and Santiago and Nuuk at midnight.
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
        30 23 * * SAT | America/Nuuk        | 2027-03-21T01:30 2027-03-28T01:00 2027-04-04T00:30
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
        assert_eq!(field("*/90 * * * *", "UTC"), "cron");
        for (cron, has_ticks) in
            [("0 0 30 2 *", false), ("0 0 1 * +1#5", false), ("5 7 29 2 +MON", true)]
        {
            assert_eq!(parse(cron, "UTC").unwrap().has_ticks(), has_ticks, "{cron}");
        }
    }
}
