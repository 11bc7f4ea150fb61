#![allow(clippy::unwrap_used)]
use super::*;

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).unwrap()
}

fn decode(pairs: &[(u16, Value)]) -> postcard::Result<QueueConfig> {
    postcard::from_bytes(&encode(&pairs))
}

/// Tags and variant strings are stored on disk. This test need not be extended when a setting is
/// added.
#[test]
fn the_stored_format_is_stable() {
    let bytes = b"\x04\x01\x00\x5a\x0c\x02\x05group\x0d\x02\x04dead\x0e\x01\x01";
    let expected = QueueConfig {
        lease_seconds: 45,
        ordering: Ordering::Group,
        dead_letter_queue: Some("dead".to_owned()),
        paused: true,
        ..QueueConfig::default()
    };
    let stored: QueueConfig = postcard::from_bytes(bytes).unwrap();
    assert_eq!(stored, expected);
    assert_eq!(encode(&stored), bytes);
}

/// If defaults were not stored, a release that changes a default would change existing queues.
#[test]
fn defaults_are_stored_too() {
    let stored: Vec<(u16, Value)> = postcard::from_bytes(&encode(&QueueConfig::default())).unwrap();
    assert_eq!(stored.len(), QueueChange::SETTINGS.len());
}

#[test]
fn settings_of_a_newer_version_survive_an_update() {
    let newer =
        [(900, Value::Integer(-7)), (901, Value::Boolean(true)), (902, Value::Text("x".into()))];
    let change = QueueChange { lease_seconds: Some(5), ..QueueChange::default() };
    let updated = change.update(&decode(&newer).unwrap()).unwrap();
    let stored: Vec<(u16, Value)> = postcard::from_bytes(&encode(&updated)).unwrap();
    assert_eq!(stored[0], (1, Value::Integer(5)));
    assert!(stored.ends_with(&newer), "{stored:?}");
    // The API shows only the settings that it can describe.
    assert_eq!(
        QueueChange::from_config(&updated),
        QueueChange { lease_seconds: Some(5), ..QueueChange::from_config(&QueueConfig::default()) }
    );
}

/// An older node proposes a record, a newer one accepts it, and the older one reads it back in its next round.
#[test]
fn a_record_of_an_older_version_is_passed_on_unchanged() {
    let older = [(1, Value::Integer(45)), (14, Value::Boolean(false))];
    let config = decode(&older).unwrap();
    assert_eq!(encode(&config), encode(&older.as_slice()));
    assert_eq!(QueueChange::from_config(&config).max_failures, Some(10));
    let change = QueueChange { max_failures: Some(3), ..QueueChange::default() };
    let updated = [older[0].clone(), (6, Value::Integer(3)), older[1].clone()];
    assert_eq!(encode(&change.update(&config).unwrap()), encode(&updated.as_slice()));
}

#[test]
fn a_stored_value_of_the_wrong_type_is_an_error() {
    for pair in [
        (1, Value::Boolean(true)),
        (1, Value::Integer(1 << 40)),
        (12, Value::Text("random".into())),
        (13, Value::Integer(0)),
        (44, Value::Text("{".into())),
    ] {
        assert!(decode(std::slice::from_ref(&pair)).is_err(), "{pair:?}");
    }
}

#[test]
fn every_setting_has_valid_default_and_round_trips() {
    for setting in QueueChange::SETTINGS {
        let name = setting.name;
        assert_eq!(setting.validate(&(setting.default)()), None, "the default of {name}");
        let samples = match setting.kind {
            Kind::Integer { min, max, unit } => {
                assert_eq!(unit == Unit::Seconds, name.ends_with("_seconds"), "{name}");
                assert_eq!(unit == Unit::Bytes, name.ends_with("_bytes"), "{name}");
                vec![Value::Integer(min), Value::Integer(max)]
            }
            Kind::Boolean => vec![Value::Boolean(false), Value::Boolean(true)],
            Kind::QueueName => vec![Value::Text(String::new()), Value::Text("q".into())],
            Kind::Text { .. } => vec![Value::Text(String::new())],
            Kind::Choice { values, .. } => {
                values.iter().map(|it| Value::Text((*it).into())).collect()
            }
        };
        for value in samples {
            let stored = decode(&[(setting.tag, value.clone())]).expect(name);
            assert_eq!(stored.get(setting.tag), Some(value), "{name}");
        }
    }
    for name in LIMITS.iter().flat_map(|limit| [limit.lower, limit.upper]) {
        let mut settings = QueueChange::SETTINGS.iter().chain(TopicChange::SETTINGS);
        assert!(settings.any(|setting| setting.name == name), "{name}");
    }
}

#[test]
fn queues_and_subscriptions_reject_min_backoff_above_max() {
    for (min, max, field) in
        [(Some(601), None, "backoff_min_seconds"), (None, Some(0), "backoff_max_seconds")]
    {
        let queue = QueueChange {
            backoff_min_seconds: min,
            backoff_max_seconds: max,
            ..Default::default()
        };
        let subscription = DeliveryChange {
            backoff_min_seconds: min,
            backoff_max_seconds: max,
            ..Default::default()
        };
        let violations = queue.update(&QueueConfig::default()).unwrap_err();
        assert_eq!(violations[0].field, field);
        assert_eq!(subscription.update(&SubscriptionConfig::default()), Err(violations));
    }
}

#[test]
fn the_default_minimum_backoff_yields_to_an_explicit_maximum() {
    let change = DeliveryChange { backoff_max_seconds: Some(0), ..Default::default() };
    assert_eq!(change.create().unwrap().backoff_min_seconds, 0);
}

#[test]
fn a_policy_is_stored_as_text_and_compared_as_json() {
    let change = |it: &str| DeliveryChange { filter_policy: Some(it.into()), ..Default::default() };
    let policy = r#"{ "b": [1], "a": [2] }"#;
    let bytes = encode(&change(policy).create().unwrap());
    let config: SubscriptionConfig = postcard::from_bytes(&bytes).unwrap();
    assert_eq!(config.filter_policy.as_ref().unwrap().as_str(), policy);
    assert_eq!(change(r#"{"a":[2],"b":[1]}"#).differences(&config), []);
    assert_eq!(change("").differences(&config).len(), 1);
    assert_eq!(change("").update(&config).unwrap(), SubscriptionConfig::default());
    assert_eq!(change("[]").update(&config).unwrap_err()[0].field, "filter_policy");
}
