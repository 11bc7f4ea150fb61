//! Base64 engines for receipts and binary bodies. They use vector instructions if the CPU has them,
//! which pays off from about 100 bytes. Their results equal those of the engines of the same names
//! in `base64::engine::general_purpose`.

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
pub use vectorized::{STANDARD, URL_SAFE_NO_PAD};

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod vectorized {
    use base64::engine::Simd;
    use base64::engine::general_purpose::{NO_PAD, PAD};
    use std::sync::LazyLock;

    /// The standard alphabet, with padding.
    pub static STANDARD: LazyLock<Simd> = LazyLock::new(|| Simd::standard(PAD));

    /// The alphabet for URLs, without padding.
    pub static URL_SAFE_NO_PAD: LazyLock<Simd> = LazyLock::new(|| Simd::url_safe(NO_PAD));
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use base64::engine::general_purpose as scalar;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encodings_equal_those_of_the_scalar_engines(
            bytes in prop::collection::vec(any::<u8>(), 0..400),
        ) {
            prop_assert_eq!(STANDARD.encode(&bytes), scalar::STANDARD.encode(&bytes));
            prop_assert_eq!(URL_SAFE_NO_PAD.encode(&bytes), scalar::URL_SAFE_NO_PAD.encode(&bytes));
        }

        #[test]
        fn decodings_equal_those_of_the_scalar_engines(
            text in "[A-Za-z0-9]{0,200}[-_+/= é]?[A-Za-z0-9]{0,200}={0,2}",
        ) {
            prop_assert_eq!(STANDARD.decode(&text), scalar::STANDARD.decode(&text));
            prop_assert_eq!(URL_SAFE_NO_PAD.decode(&text), scalar::URL_SAFE_NO_PAD.decode(&text));
        }
    }
}
