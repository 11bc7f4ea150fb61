//! The environment variables of the client commands.

pub(super) const ENDPOINT_VARIABLE: &str = "TERTULIA_ENDPOINT";
pub(super) const CA_VARIABLE: &str = "TERTULIA_CA";
pub(super) const TOKEN_VARIABLE: &str = "TERTULIA_TOKEN";
pub(super) const PASSWORD_VARIABLE: &str = "TERTULIA_PASSWORD";
pub(super) const PROFILE_VARIABLE: &str = "TERTULIA_PROFILE";
pub(super) const BENCH_PASSWORD_VARIABLE: &str = "TERTULIA_BENCH_PASSWORD";
pub(super) const BENCH_TOKEN_VARIABLE: &str = "TERTULIA_BENCH_TOKEN";

/// These variables share the `TERTULIA_` prefix with a node's settings, so `serve` has to ignore
/// them.
pub(super) const CLIENT_VARIABLES: [&str; 7] = [
    ENDPOINT_VARIABLE,
    CA_VARIABLE,
    TOKEN_VARIABLE,
    PASSWORD_VARIABLE,
    PROFILE_VARIABLE,
    BENCH_PASSWORD_VARIABLE,
    BENCH_TOKEN_VARIABLE,
];
