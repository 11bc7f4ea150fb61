//! The structs that the settings table expands to, and the operations that all of them share.

use super::{Difference, Field as _, LIMITS, Limit, Ordering, Setting, Value, Violation};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use tertulia_base::limits::IDLE_SECONDS_MIN;

/// The complete settings of a queue, a topic or a subscription.
///
/// They are stored and sent as a list of (tag, [`Value`]) pairs, ordered by tag. Every release
/// writes back exactly the tags that it read (see [`Tags`]), so adding a setting does not change
/// the format.
pub trait Config: Clone + Default {
    /// The tags of the settings that this release knows.
    const TAGS: &'static [u16];

    /// Returns how the stored tags differ from [`Self::TAGS`].
    fn tags(&self) -> &Tags;

    /// See [`Self::tags`].
    fn tags_mut(&mut self) -> &mut Tags;

    /// Sets one value. Returns false and changes nothing if the value does not fit the setting's
    /// type.
    fn set(&mut self, tag: u16, value: Value) -> bool;

    /// Returns the value of one setting.
    fn get(&self, tag: u16) -> Option<Value>;
}

/// How the tags of a stored record differ from the settings that this release knows.
///
/// A node must neither drop nor add a tag when it passes on a record. A proposer that needs a
/// second round reads its own proposal back from the acceptors and recognizes it by equality. If an
/// acceptor running another release had altered the proposal, the proposer would apply its change
/// twice.
#[derive(Clone, Debug, Default, Eq)]
pub struct Tags {
    /// Settings written by a newer release.
    pub(super) unknown: BTreeMap<u16, Value>,
    /// Settings that an older release did not write. They have their default value.
    pub(super) missing: BTreeSet<u16>,
}

/// Ignores `missing`, because a missing setting is equivalent to its default.
impl PartialEq for Tags {
    fn eq(&self, other: &Self) -> bool {
        self.unknown == other.unknown
    }
}

/// The settings that a request specifies. Unspecified settings retain their current or default
/// value.
pub trait Change: Default {
    /// The complete settings that this applies to.
    type Config: Config;
    /// The kind of object, for error messages.
    const OBJECT: &'static str;
    /// The object's settings, in the order of the table.
    const SETTINGS: &'static [Setting];

    /// Returns the value specified for one setting.
    fn get(&self, tag: u16) -> Option<Value>;

    /// Specifies one value. Returns false, and changes nothing, if there is no such setting or the value does not
    /// fit its type.
    fn set(&mut self, tag: u16, value: Value) -> bool;

    /// Returns a change that specifies every setting that is set in `config`.
    fn from_config(config: &Self::Config) -> Self {
        let mut change = Self::default();
        for &tag in Self::Config::TAGS {
            if let Some(value) = config.get(tag).filter(|value| !value.is_unset()) {
                change.set(tag, value);
            }
        }
        change
    }

    /// Returns this change together with the settings that only `defaults` specifies.
    fn with_defaults(&self, defaults: &Self) -> Self {
        let mut change = Self::default();
        for (setting, value) in defaults.values().into_iter().chain(self.values()) {
            change.set(setting.tag, value);
        }
        change
    }

    /// Returns the specified settings with their values, ordered by tag.
    fn values(&self) -> Vec<(&'static Setting, Value)> {
        let given = Self::SETTINGS.iter().filter_map(|it| Some((it, self.get(it.tag)?)));
        let mut given: Vec<_> = given.collect();
        given.sort_by_key(|(setting, _)| setting.tag);
        given
    }

    /// Validates each specified value individually.
    ///
    /// # Errors
    /// Returns one violation for each out-of-range number and each invalid name or text.
    fn validate(&self) -> Result<(), Vec<Violation>> {
        check_violations(
            self.values().iter().filter_map(|(setting, value)| setting.validate(value)),
        )
    }

    /// Returns the specified settings whose value differs from that in `config`.
    fn differences(&self, config: &Self::Config) -> Vec<Difference> {
        let differing = self.values().into_iter().filter_map(|(setting, requested)| {
            let actual =
                config.get(setting.tag).filter(|it| !setting.is_same(it, &requested))?.to_string();
            Some(Difference { field: setting.name, requested: requested.to_string(), actual })
        });
        differing.collect()
    }

    /// Returns the settings of a new object: the defaults, overridden by this change.
    ///
    /// # Errors
    /// Returns violations for settings that contradict each other.
    fn create(&self) -> Result<Self::Config, Vec<Violation>> {
        let mut config = Self::Config::default();
        for TaggedLimit { lower_tag, upper_tag, .. } in
            limits::<Self>().filter(|it| it.limit.clamps_default)
        {
            if let (Some(Value::Integer(default)), Some(Value::Integer(max))) =
                (config.get(lower_tag), self.get(upper_tag))
            {
                config.set(lower_tag, Value::Integer(default.min(max)));
            }
        }
        apply(self, config)
    }

    /// Returns the settings of an existing object after this change.
    ///
    /// # Errors
    /// Returns violations for immutable settings that would change, or for settings that would
    /// contradict each other.
    fn update(&self, config: &Self::Config) -> Result<Self::Config, Vec<Violation>> {
        let changed = self.values().into_iter().filter(|(setting, value)| {
            setting.immutable && config.get(setting.tag).as_ref() != Some(value)
        });
        check_violations(changed.map(|(Setting { name, .. }, _)| Violation {
            field: name,
            code: "immutable",
            message: format!("`{name}` cannot be changed after the {} is created", Self::OBJECT),
        }))?;
        apply(self, config.clone())
    }
}

/// A limit, with the tags of its two settings.
struct TaggedLimit {
    limit: &'static Limit,
    lower_tag: u16,
    upper_tag: u16,
}

/// Returns the limits that apply to `C`.
fn limits<C: Change>() -> impl Iterator<Item = TaggedLimit> {
    LIMITS.iter().filter_map(|limit| {
        Some(TaggedLimit {
            limit,
            lower_tag: tag::<C>(limit.lower)?,
            upper_tag: tag::<C>(limit.upper)?,
        })
    })
}

fn tag<C: Change>(name: &str) -> Option<u16> {
    C::SETTINGS.iter().find(|it| it.name == name).map(|it| it.tag)
}

fn apply<C: Change>(change: &C, mut config: C::Config) -> Result<C::Config, Vec<Violation>> {
    for (setting, value) in change.values() {
        // A text that does not parse cannot be set, and must not be skipped silently.
        if !config.set(setting.tag, value) {
            change.validate()?;
        }
    }

    check_violations(limits::<C>().filter_map(|limit| check_limit(change, &config, limit)))?;
    check_violations(check_group_limit::<C>(&config).into_iter().chain(check_idle::<C>(&config)))?;
    Ok(config)
}

/// Rejects a `config` in which the lower setting of a limit exceeds the upper one.
fn check_limit<C: Change>(change: &C, config: &C::Config, limit: TaggedLimit) -> Option<Violation> {
    let TaggedLimit { limit: Limit { lower, upper, .. }, lower_tag, upper_tag } = limit;
    match (config.get(lower_tag)?, config.get(upper_tag)?) {
        (Value::Integer(low), Value::Integer(high)) if low > high => Some(Violation {
            // The error names a field that the request contains.
            field: if change.get(lower_tag).is_some() { lower } else { upper },
            code: "range",
            message: format!(
                "`{lower}` ({low}) must not exceed `{upper}` ({high}); lower the first or raise the second"
            ),
        }),
        _ => None,
    }
}

/// Rejects a limit per group unless the ordering is fair, because it would have no effect.
fn check_group_limit<C: Change>(config: &C::Config) -> Option<Violation> {
    let field = "max_in_flight_per_group";
    let is_limited = config.get(tag::<C>(field)?)? != Value::Integer(0);
    let is_fair = config.get(tag::<C>("ordering")?)? == Ordering::Fair.to_value();
    (is_limited && !is_fair).then(|| Violation {
        field,
        code: "conflict",
        message: format!(
            "`{field}` requires fair ordering; set it to 0, or create a {} with `ordering: fair`",
            C::OBJECT
        ),
    })
}

/// Rejects an idle period that a consumer could exceed during a failover.
fn check_idle<C: Change>(config: &C::Config) -> Option<Violation> {
    let field = "idle_seconds";
    let Value::Integer(seconds) = config.get(tag::<C>(field)?)? else { return None };
    (1..IDLE_SECONDS_MIN).contains(&seconds).then(|| Violation {
        field,
        code: "range",
        message: format!("must be 0 (never) or at least {IDLE_SECONDS_MIN}, not {seconds}"),
    })
}

fn check_violations(violations: impl Iterator<Item = Violation>) -> Result<(), Vec<Violation>> {
    let violations: Vec<_> = violations.collect();
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

pub(super) fn serialize<C: Config, S: Serializer>(
    config: &C,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let Tags { unknown, missing } = config.tags();
    let defaults = C::default();
    let is_stored = |tag: &&u16| !missing.contains(tag) || config.get(**tag) != defaults.get(**tag);
    let mut values = unknown.clone();
    values
        .extend(C::TAGS.iter().filter(is_stored).filter_map(|tag| Some((*tag, config.get(*tag)?))));
    serializer.collect_seq(values)
}

/// Deserializes a config. A known tag with a value of the wrong type is an error, because falling
/// back to the default could silently change how messages are ordered or how long they are
/// retained.
pub(super) fn deserialize<'de, C: Config, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<C, D::Error> {
    let mut config = C::default();
    config.tags_mut().missing.extend(C::TAGS);
    for (tag, value) in Vec::<(u16, Value)>::deserialize(deserializer)? {
        config.tags_mut().missing.remove(&tag);
        if !config.set(tag, value) {
            return Err(D::Error::custom(format_args!(
                "the stored setting with tag {tag} has a value of the wrong type"
            )));
        }
    }
    Ok(config)
}

/// Expands the table into a [`Config`] and a [`Change`] struct for each kind of object.
macro_rules! settings {
    (
        delivery { $($delivery:tt)* } retention { $($retention:tt)* }
        subscription { $($subscription:tt)* } topic { $($topic:tt)* } queue { $($queue:tt)* }
    ) => {
        settings!(@object "queue" QueueConfig QueueChange { $($delivery)* $($retention)* $($queue)* });
        settings!(@object "topic" TopicConfig TopicChange { $($retention)* $($topic)* });
        settings!(@object "subscription" SubscriptionConfig DeliveryChange { $($delivery)* $($subscription)* });
        settings!(@subset delivery SubscriptionConfig { $($delivery)* });
        settings!(@subset retention TopicConfig { $($retention)* });
    };

    (@subset $method:ident $config:ident {
        $($(#[$meta:meta])+ $tag:literal $name:ident: $type:ty = $($rest:expr),+;)+
    }) => {
        impl QueueConfig {
            #[doc = concat!("The settings that a queue shares with a [`", stringify!($config), "`].")]
            pub fn $method(&self) -> $config {
                $config { $($name: Clone::clone(&self.$name),)+ ..$config::default() }
            }
        }
    };

    (@immutable immutable) => { true };
    (@immutable $(hidden)?) => { false };
    (@hidden hidden) => { true };
    (@hidden $(immutable)?) => { false };

    (@object $object:literal $config:ident $change:ident {
        $($(#[doc = $doc:literal])+ $tag:literal $name:ident: $type:ty = $default:expr, $kind:expr $(, $flag:ident)?;)+
    }) => {
        #[doc = concat!("The settings of a ", $object, ".")]
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $config {
            $($(#[doc = $doc])+ pub $name: $type,)+
            /// How the stored tags differ from the settings that this release knows.
            pub tags: Tags,
        }

        impl Default for $config {
            fn default() -> Self {
                Self { $($name: $default,)+ tags: Tags::default() }
            }
        }

        // A tag that is used twice would make one of the settings unreachable.
        #[deny(unreachable_patterns)]
        impl Config for $config {
            const TAGS: &'static [u16] = &[$($tag),+];

            fn tags(&self) -> &Tags {
                &self.tags
            }

            fn tags_mut(&mut self) -> &mut Tags {
                &mut self.tags
            }

            fn set(&mut self, tag: u16, value: Value) -> bool {
                match tag {
                    $($tag => Field::from_value(value).map(|value| self.$name = value).is_some(),)+
                    _ => {
                        self.tags.unknown.insert(tag, value);
                        true
                    }
                }
            }

            fn get(&self, tag: u16) -> Option<Value> {
                match tag {
                    $($tag => Some(self.$name.to_value()),)+
                    _ => self.tags.unknown.get(&tag).cloned(),
                }
            }
        }

        impl serde::Serialize for $config {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                group::serialize(self, to)
            }
        }

        impl<'de> serde::Deserialize<'de> for $config {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                group::deserialize(from)
            }
        }

        #[doc = concat!("The settings of a ", $object, " that a request specifies.")]
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $change {
            $($(#[doc = $doc])+ pub $name: Option<<$type as Field>::Input>,)+
        }

        impl Change for $change {
            type Config = $config;
            const OBJECT: &'static str = $object;
            const SETTINGS: &'static [Setting] = &[$(Setting {
                tag: $tag,
                name: stringify!($name),
                kind: $kind,
                bits: 8 * size_of::<$type>(),
                immutable: settings!(@immutable $($flag)?),
                hidden: settings!(@hidden $($flag)?),
                doc: concat!($($doc),+),
                default: || <$type>::to_value(&$default),
            },)+];

            fn get(&self, tag: u16) -> Option<Value> {
                match tag {
                    $($tag => self.$name.as_ref().map(Field::to_value),)+
                    _ => None,
                }
            }

            fn set(&mut self, tag: u16, value: Value) -> bool {
                match tag {
                    $($tag => Field::from_value(value).map(|value| self.$name = Some(value)).is_some(),)+
                    _ => false,
                }
            }
        }
    };
}
pub(super) use settings;
