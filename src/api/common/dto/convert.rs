//! Conversions between the bodies of the API and the broker's types.
//!
//! Neither side knows the other, so the orphan rule prevents the use of `From`. A conversion that
//! needs more than one input is a function in the module of its resource.

use tertulia_api_types::page::Page;

/// A response, or a part of one, that is built from the broker's `T`.
pub trait FromBroker<T> {
    fn from_broker(value: T) -> Self;
}

/// A validated request, or a part of one, that the broker takes as a `T`.
pub trait IntoBroker<T> {
    fn into_broker(self) -> T;
}

/// Implements both conversions for an enum of the API and one of the broker whose variants have the
/// same names. It does not compile if either enum has a variant that is not listed.
macro_rules! same_variants {
    ($api:ty, $broker:ty, [$($variant:ident),*]) => {
        impl $crate::dto::convert::FromBroker<$broker> for $api {
            fn from_broker(value: $broker) -> Self {
                match value { $(<$broker>::$variant => Self::$variant),* }
            }
        }

        impl $crate::dto::convert::IntoBroker<$broker> for $api {
            fn into_broker(self) -> $broker {
                match self { $(Self::$variant => <$broker>::$variant),* }
            }
        }
    };
}
pub(crate) use same_variants;

/// Converts a page returned by the broker, mapping each item with `item`.
pub fn to_page<T, P: Page>(page: tertulia_broker::Page<T>, item: impl FnMut(T) -> P::Item) -> P {
    P::new(page.items.into_iter().map(item).collect(), page.next)
}

/// Converts a count to the signed type that the API uses, saturating at its maximum.
pub(crate) fn to_i64(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Like [`to_i64`], for a 32-bit field.
pub(crate) fn to_i32(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Returns the text form of a UUID.
pub fn format_uuid(bytes: [u8; 16]) -> String {
    let mut buffer = [0; 32];
    let hex = base16ct::lower::encode_str(&bytes, &mut buffer).expect("each byte has two digits");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}
