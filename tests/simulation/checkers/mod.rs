//! The checkers of `common::check` find what they are for. Several programs use them; only this one tests them.

mod history;
mod invariants;
mod linearizability;
mod names;
mod permissions;
