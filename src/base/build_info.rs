//! How this binary was built.

/// Whether this is a development build, which is too slow for production or benchmarks. The compiler
/// does not expose its optimization level, but only the `dev` profile enables debug assertions.
pub const IS_UNOPTIMIZED: bool = cfg!(debug_assertions);

/// Returns the one-line notice that `subject`, such as "the broker", is a development build.
pub fn unoptimized_notice(subject: &str) -> String {
    format!("{subject} is an unoptimized build; for full speed, use `cargo run --release`")
}
