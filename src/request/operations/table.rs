//! The entries of the operations table, in document order.

use super::{AccessRule, Operation};
use tertulia_types::codes;

macro_rules! operations {
    ($($id:ident $method:ident $path:literal $tag:ident $access:ident$(($permission:literal))?;
        $($flag:ident)* [$($status:literal $text:literal),*] [$($code:ident),*] $description:literal;)*) => {
        pub(super) const ROWS: &[Operation] = &[$(Operation {
            id: stringify!($id),
            method: stringify!($method),
            path: $path,
            tag: stringify!($tag),
            access: AccessRule::$access$(($permission))?,
            has_body: operations!(@ body $($flag)*),
            has_etag: operations!(@ etag $($flag)*),
            success: &[$(($status, $text)),*],
            description: $description,
            extra_codes: &[$(codes::$code),*],
        }),*];
    };
    (@ body body $($rest:ident)*) => { true };
    (@ etag etag $($rest:ident)*) => { true };
    (@ $want:ident $other:ident $($rest:ident)*) => { operations!(@ $want $($rest)*) };
    (@ $want:ident) => { false };
}

mod queues;
mod topics;

/// All operations, in document order.
pub static OPERATIONS: &[Operation] = &{
    let mut all = [queues::ROWS[0]; queues::ROWS.len() + topics::ROWS.len()];
    let (first, second) = all.split_at_mut(queues::ROWS.len());
    first.copy_from_slice(queues::ROWS);
    second.copy_from_slice(topics::ROWS);
    all
};
