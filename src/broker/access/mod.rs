//! Authentication and authorization: users, sessions, API keys, rights, and rate limits.

pub(super) mod absent;
pub mod api_keys;
pub(super) mod first_admin;
pub(super) mod last_admin;
pub(super) mod password_cache;
pub(super) mod rate_limits;
pub mod rights;
pub mod sessions;
pub mod users;
