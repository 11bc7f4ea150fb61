//! Flags shared by queues, topics and subscriptions: list filters, tags and settings.

use super::parsers::{name, pair, query, seconds};
use super::request::CliRequest;
use super::table::Column;
use clap::builder::{
    BoolValueParser, PossibleValuesParser, StringValueParser, TypedValueParser as _,
};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Map, Value};
use std::marker::PhantomData;
use tertulia_client::Method;
use tertulia_protocol::settings::{self, Change, Kind, Setting, Unit};
use tertulia_types::queues::TagChange;
use tertulia_types::settings::Settings;

/// Filters for listing queues or topics.
#[derive(Debug, Args)]
pub(super) struct ListFlags {
    /// Filter by owner; `me` is the current user
    #[arg(long, value_name = "USER", value_parser = name)]
    owner: Option<String>,
    /// Filter by name prefix
    #[arg(long, value_parser = name)]
    prefix: Option<String>,
}

impl ListFlags {
    /// Builds the request. `kind` is `queues` or `topics`.
    pub(super) fn to_request(&self, kind: &str, columns: &'static [Column]) -> CliRequest {
        let owner = self.owner.as_deref();
        let prefix = self.prefix.as_deref();
        let params = [("include", Some("stats")), ("owner", owner), ("prefix", prefix)];
        CliRequest::list(&format!("/v1/{kind}{}", query(&params)), columns)
    }
}

/// The arguments that change the tags of a queue or topic.
#[derive(Debug, Args)]
pub(super) struct TagFlags {
    #[arg(value_parser = name)]
    name: String,
    /// Tags to add or overwrite
    #[arg(value_name = "KEY=VALUE", value_parser = pair, required_unless_present = "remove")]
    tags: Vec<(String, String)>,
    /// Remove the tag with this key; can be repeated
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
}

impl TagFlags {
    /// Builds the request. `kind` is `queue` or `topic`.
    pub(super) fn into_request(self, kind: &str) -> CliRequest {
        let Self { name, tags, remove } = self;
        let change = TagChange { set: Some(tags.into_iter().collect()), remove: Some(remove) };
        let path = format!("/v1/{kind}s/{name}/tags");
        CliRequest::with_message(Method::PATCH, path, format!("{kind} {name} updated"))
            .with_body(&change)
    }
}

/// One flag for each setting of `C`. Immutable settings get a flag only if `CREATE` is true, as it
/// is for the `create` commands.
#[derive(Debug)]
pub(super) struct SettingFlags<C, const CREATE: bool> {
    values: Map<String, Value>,
    change_type: PhantomData<C>,
}

impl<C: Change, const CREATE: bool> SettingFlags<C, CREATE> {
    fn settings() -> impl Iterator<Item = &'static Setting> {
        C::SETTINGS.iter().filter(|setting| !setting.hidden && (CREATE || !setting.immutable))
    }

    /// Returns the settings that were given.
    pub(super) fn into_settings(self) -> Settings {
        self.values.into_iter().collect()
    }
}

impl<C: Change, const CREATE: bool> Args for SettingFlags<C, CREATE> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::settings().map(setting_arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<C: Change, const CREATE: bool> FromArgMatches for SettingFlags<C, CREATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let entry =
            |it: &Setting| Some((it.name.to_owned(), matches.get_one::<Value>(it.name)?.clone()));
        Ok(Self { values: Self::settings().filter_map(entry).collect(), change_type: PhantomData })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.values.extend(Self::from_arg_matches(matches)?.values);
        Ok(())
    }
}

/// Builds the flag for a setting, such as `--backoff-min DURATION` for `backoff_min_seconds`. The
/// flag's argument is parsed into a JSON value. Range checks are left to the broker, because a
/// newer version may have different limits.
fn setting_arg(setting: &Setting) -> Arg {
    let default = match (setting.kind, setting.default_value()) {
        (Kind::Integer { unit: Unit::Seconds, .. }, Some(settings::Value::Integer(n))) => {
            format_duration(n)
        }
        (_, Some(value)) => value.to_string().replace('_', "-"),
        (_, None) => "none".to_owned(),
    };
    let long = match setting.name {
        // `--rate-limit 100` would look like a rate, but set only the period.
        "rate_limit_seconds" => "rate-limit-period".to_owned(),
        name => name.trim_end_matches("_seconds").replace('_', "-"),
    };
    let flag = Arg::new(setting.name)
        .long(&long)
        .help(format!("{} [default: {default}]", setting.description().trim_end_matches('.')));
    match setting.kind {
        Kind::Integer { unit: Unit::Seconds, .. } => {
            flag.value_name("DURATION").value_parser(|text: &str| seconds(text).map(Value::from))
        }
        Kind::Integer { unit, .. } => {
            let flag = flag.value_name(if unit == Unit::Bytes { "BYTES" } else { "N" });
            match setting.bits {
                32 => flag.value_parser(clap::value_parser!(i32).map(Value::from)),
                _ => flag.value_parser(clap::value_parser!(i64).map(Value::from)),
            }
        }
        Kind::Boolean => flag
            .help(format!(
                "{} Disable with --{long}=false [default: {default}]",
                setting.description()
            ))
            .value_name("BOOL")
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_parser(BoolValueParser::new().map(Value::from)),
        Kind::QueueName => {
            flag.value_name("QUEUE").value_parser(StringValueParser::new().map(Value::from))
        }
        Kind::Text { is_json, .. } => flag
            .value_name(if is_json { "JSON" } else { "TEXT" })
            .value_parser(StringValueParser::new().map(Value::from)),
        Kind::Choice { values, .. } => {
            let values = PossibleValuesParser::new(values.iter().map(|it| it.replace('_', "-")));
            flag.value_name(setting.name.to_uppercase())
                .value_parser(values.map(|value| Value::from(value.replace('-', "_"))))
        }
    }
}

/// Formats seconds in the largest unit that divides them, such as `30m`.
fn format_duration(seconds: i64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let unit = units.into_iter().find(|(length, _)| seconds > 0 && seconds % length == 0);
    let (length, suffix) = unit.unwrap_or((1, 's'));
    format!("{}{suffix}", seconds / length)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;
    use tertulia_protocol::settings::QueueChange;

    fn parse<const CREATE: bool>(line: &str) -> Result<Value, clap::Error> {
        let command = SettingFlags::<QueueChange, CREATE>::augment_args(Command::new("queue"));
        let matches = command.no_binary_name(true).try_get_matches_from(line.split(' '))?;
        Ok(json!(SettingFlags::<QueueChange, CREATE>::from_arg_matches(&matches)?.into_settings()))
    }

    #[test]
    fn flags_become_fields_of_the_request() {
        let line = "--backoff-max 2h --max-bytes 5000000000 --paused --dead-letter-expired=false \
                    --dead-letter-queue= --ordering best-effort";
        let expected = json!({
            "backoff_max_seconds": 7_200, "max_bytes": 5_000_000_000_i64, "paused": true,
            "dead_letter_expired": false, "dead_letter_queue": "", "ordering": "best_effort",
        });
        assert_eq!(parse::<true>(line).unwrap(), expected);
    }

    #[test]
    fn only_create_has_flags_for_immutable_settings() {
        assert!(parse::<true>("--replicas 1").is_ok());
        assert!(parse::<false>("--replicas 1").is_err());
    }

    #[test]
    fn default_durations_use_their_largest_unit() {
        assert_eq!(
            [0, 30, 90, 1_800, 1_209_600].map(format_duration),
            ["0s", "30s", "90s", "30m", "14d"]
        );
    }
}
