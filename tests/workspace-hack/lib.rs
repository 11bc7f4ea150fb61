//! Makes `cargo test -p CRATE` reuse the dependencies that `cargo test` has built.
//!
//! Cargo picks the features of a dependency from the packages on the command line, so testing one
//! crate would rebuild `syn`, `tokio` and everything that depends on them. Each crate has this
//! empty crate as a dev-dependency, which gives every test build the same features. Release builds
//! are not affected.
