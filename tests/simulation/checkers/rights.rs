//! Tests of `common::check::rights`.

use crate::common::check::rights::*;

fn right(invoked_ns: u64, returned_ns: u64, act: Act) -> Right {
    Right { name: "s".to_owned(), process: 1, invoked_ns, returned_ns, act }
}

#[test]
fn what_is_used_after_it_was_taken_is_found_out() {
    let mut rights = vec![right(0, 10, Act::Given), right(20, 30, Act::Taken)];
    rights.push(right(29, 40, Act::Used));
    rights.push(right(31, 40, Act::Refused));
    assert_eq!(judge(&rights), Vec::<String>::new(), "it began before the answer");
    rights.push(right(31, 40, Act::Used));
    assert_eq!(judge(&rights).len(), 1);
    // A grant that began after the use excuses nothing; one that may have come before it does.
    rights.push(right(41, 50, Act::Given));
    assert_eq!(judge(&rights).len(), 1);
    rights.push(right(39, u64::MAX, Act::Given));
    assert_eq!(judge(&rights), Vec::<String>::new());
}

#[test]
fn what_was_given_while_it_was_taken_may_be_the_later() {
    let mut rights = vec![right(20, 30, Act::Taken), right(50, 60, Act::Used)];
    assert_eq!(judge(&rights).len(), 1);
    rights.push(right(10, 21, Act::Given));
    assert_eq!(judge(&rights), Vec::<String>::new());
}
