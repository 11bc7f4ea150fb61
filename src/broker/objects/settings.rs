//! Numbers among the settings of an object: their bounds, and how they differ from what is wanted.

use crate::{BrokerResult, Difference, Fault, Refusal};
use tertulia_base::limits::BACKOFF_MIN_SECONDS_DEFAULT;

/// One numeric setting of a `C`: the value that a request gives, its bounds, and how to read the present
/// value.
pub(crate) struct Setting<C> {
    /// Its name.
    pub(crate) name: &'static str,
    /// The value that the request gives, if any.
    pub(crate) given: Option<i64>,
    /// The least it may be.
    pub(crate) least: i64,
    /// The most it may be.
    pub(crate) most: i64,
    /// Reads the present value.
    pub(crate) of: fn(&C) -> i64,
}

/// Lists the numeric settings of a change. Each field has the same name in the change, where it is
/// optional, and in the settings.
macro_rules! numbers {
    ($change:expr, $($field:ident: $least:expr => $most:expr),* $(,)?) => {
        [$($crate::objects::settings::Setting {
            name: stringify!($field),
            given: $change.$field.map(i64::from),
            least: i64::from($least),
            most: i64::from($most),
            of: |config| i64::from(config.$field),
        }),*]
    };
}
pub(crate) use numbers;

/// One fault for each given value that is out of bounds.
pub(crate) fn faults<C>(settings: &[Setting<C>]) -> Vec<Fault> {
    let faults = settings.iter().filter_map(|Setting { name, given, least, most, .. }| {
        let given = given.filter(|given| !(least..=most).contains(&given))?;
        Some(Fault::new(name, "range", format!("{given} is not within {least} to {most}")))
    });
    faults.collect()
}

/// Refuses values that are out of bounds.
pub(crate) fn check<C>(settings: &[Setting<C>]) -> BrokerResult<()> {
    match faults(settings) {
        faults if faults.is_empty() => Ok(()),
        faults => Err(Refusal::Invalid(faults)),
    }
}

/// The given values that differ from the present ones.
pub(crate) fn differences<C>(settings: &[Setting<C>], config: &C) -> Vec<Difference> {
    let differing = settings.iter().filter_map(|Setting { name, given, of, .. }| {
        let (wanted, actual) = ((*given)?, of(config));
        (wanted != actual).then(|| Difference {
            field: name,
            wanted: wanted.to_string(),
            actual: actual.to_string(),
        })
    });
    differing.collect()
}

/// The first pause of a new queue or subscription whose request names none: never above the longest one given.
pub(crate) fn first_backoff(longest: Option<i32>) -> i32 {
    BACKOFF_MIN_SECONDS_DEFAULT.min(longest.unwrap_or(i32::MAX))
}
