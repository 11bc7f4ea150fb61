//! The JSON form and the OpenAPI schemas of settings, driven by the table in
//! [`tertulia_protocol::settings`].

use super::validate::{Constraint, Violations};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;
use std::fmt;
use std::marker::PhantomData;
use tertulia_protocol::settings::{
    Change, DeliveryChange, Kind, QueueChange, Setting, TopicChange, Value,
};

/// The name of each OpenAPI schema that contains settings, paired with its settings table.
pub const SCHEMAS: [(&str, &[Setting]); 3] = [
    ("QueueConfig", QueueChange::SETTINGS),
    ("TopicConfig", TopicChange::SETTINGS),
    ("SubscriptionConfig", DeliveryChange::SETTINGS),
];

/// Settings as a JSON object with one field for each setting that is specified.
#[derive(Clone, Debug, Default)]
pub struct Settings<C>(pub C);

impl<C: Change> Settings<C> {
    /// Builds the complete settings of a resource, for use in a response.
    pub fn from_config(config: &C::Config) -> Self {
        Self(C::from_config(config))
    }

    /// Adds an error for each invalid value.
    pub fn validate(&self, violations: &mut Violations) {
        for violation in self.0.validate().err().unwrap_or_default() {
            violations.add(violation.field, violation.message, violation.code);
        }
    }

    /// Reads the value of the field `name` from `map`.
    ///
    /// # Errors
    /// Returns an error if the field is unknown or repeated, or if its value has the wrong type.
    pub fn read_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let setting = C::SETTINGS.iter().find(|setting| setting.name == name && !setting.hidden);
        let setting = setting.ok_or_else(|| Error::unknown_field(name, &[]))?;
        if self.0.get(setting.tag).is_some() {
            return Err(Error::duplicate_field(setting.name));
        }
        self.0.set(setting.tag, map.next_value_seed(ValueSeed(setting))?);
        Ok(())
    }
}

/// Deserializes a value according to the type of its setting.
struct ValueSeed(&'static Setting);

impl<'de> serde::de::DeserializeSeed<'de> for ValueSeed {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        Ok(match self.0.kind {
            Kind::Integer { .. } if self.0.bits == 32 => {
                Value::Integer(i32::deserialize(deserializer)?.into())
            }
            Kind::Integer { .. } => Value::Integer(i64::deserialize(deserializer)?),
            Kind::Boolean => Value::Boolean(bool::deserialize(deserializer)?),
            Kind::QueueName => Value::Text(String::deserialize(deserializer)?),
            Kind::Choice { values, .. } => match String::deserialize(deserializer)? {
                text if values.contains(&text.as_str()) => Value::Text(text),
                text => return Err(Error::unknown_variant(&text, values)),
            },
        })
    }
}

impl<'de, C: Change> Deserialize<'de> for Settings<C> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct SettingsVisitor<C>(PhantomData<C>);
        impl<'de, C: Change> Visitor<'de> for SettingsVisitor<C> {
            type Value = Settings<C>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Settings<C>, A::Error> {
                let mut settings = Settings::default();
                while let Some(name) = map.next_key::<String>()? {
                    settings.read_field(&name, &mut map)?;
                }
                Ok(settings)
            }
        }
        deserializer.deserialize_map(SettingsVisitor(PhantomData))
    }
}

impl<C: Change> Serialize for Settings<C> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let values = self.0.values().into_iter().filter(|(setting, _)| !setting.hidden);
        serializer.collect_map(values.map(|(setting, value)| (setting.name, to_json(value))))
    }
}

fn to_json(value: Value) -> serde_json::Value {
    match value {
        Value::Integer(value) => value.into(),
        Value::Boolean(value) => value.into(),
        Value::Text(value) => value.into(),
    }
}

/// Returns the constraint on a setting's value, or `None` if any value of its type is valid.
pub fn constraint(setting: &Setting) -> Option<Constraint> {
    match setting.kind {
        Kind::Integer { min, max, .. } => Some(Constraint::Number(min, max)),
        Kind::QueueName => Some(Constraint::QueueNameOrEmpty),
        Kind::Boolean | Kind::Choice { .. } => None,
    }
}

/// Returns the keywords of a setting's schema, in document order.
pub fn keywords(setting: &Setting) -> Vec<(&'static str, serde_json::Value)> {
    let mut keywords = match setting.kind {
        Kind::Integer { .. } => {
            vec![("type", "integer".into()), ("format", format!("int{}", setting.bits).into())]
        }
        Kind::Boolean => vec![("type", "boolean".into())],
        Kind::QueueName => vec![("type", "string".into())],
        Kind::Choice { name, .. } => {
            vec![("allOf", json!([{ "$ref": format!("#/components/schemas/{name}") }]))]
        }
    };
    // The default goes in the description. With the `default` keyword, generated clients would send
    // it in every PATCH and reset the setting.
    let default = match setting.default_value() {
        Some(Value::Text(text)) => format!("`{text}`"),
        Some(value) => value.to_string(),
        None => "none".to_owned(),
    };
    keywords.push(("description", format!("{} Default: {default}.", setting.description()).into()));
    keywords.extend(constraint(setting).iter().flat_map(Constraint::keywords));
    keywords
}
