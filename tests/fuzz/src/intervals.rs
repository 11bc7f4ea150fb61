//! Interval sets, of which contexts are made: nodes send them to each other.

use super::within;
use std::collections::BTreeSet;
use tertulia_protocol::crdt::interval_set::IntervalSet;

pub fn laws(input: &[u8]) {
    let read = within(64 * input.len() + 1_024, || postcard::from_bytes::<IntervalSet>(input).ok());
    if let Some(set) = read {
        assert!(is_canonical(&set), "what was read is no set: {set:?}");
        let bytes = postcard::to_stdvec(&set).unwrap();
        assert!(bytes.len() <= input.len());
        let again: IntervalSet = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(again, set);
        let mut rest = set.clone();
        assert_eq!((rest.subtract(&again), rest.is_empty()), (set.len(), true));
    }
    two_sets(input);
}

/// Does the same to two interval sets and to two plain ones.
fn two_sets(input: &[u8]) {
    let mut sets = [IntervalSet::new(), IntervalSet::new()];
    let mut plain = [BTreeSet::new(), BTreeSet::new()];
    for step in input.chunks_exact(3) {
        let (which, other) = (usize::from(step[0] & 1), usize::from(!step[0] & 1));
        let (first, last) = (number(step[1]), number(step[2]));
        let theirs = (sets[other].clone(), plain[other].clone());
        let (set, model) = (&mut sets[which], &mut plain[which]);
        match (step[0] >> 1) % 6 {
            0 => assert_eq!(set.insert(first), model.insert(first)),
            1 => assert_eq!(set.remove(first), model.remove(&first)),
            // Only neighbours: the plain set has to hold them one by one.
            2 if last.wrapping_sub(first) < 256 => {
                set.insert_range(first, last);
                model.extend(first..=last);
            }
            // Backwards: nothing.
            2 => set.insert_range(first.max(last), first.min(last)),
            3 => {
                set.merge(&theirs.0);
                model.extend(theirs.1);
            }
            4 => {
                let before = model.len();
                model.retain(|n| !theirs.1.contains(n));
                assert_eq!(set.subtract(&theirs.0), (before - model.len()) as u64);
            }
            _ => {
                *set = set.intersection(&theirs.0);
                model.retain(|n| theirs.1.contains(n));
            }
        }
        assert!(is_canonical(set), "{set:?}");
        let numbers: BTreeSet<u64> = set.intervals().flat_map(|(f, l)| f..=l).collect();
        assert_eq!(numbers, *model);
        assert_eq!((set.len(), set.max()), (model.len() as u64, model.last().copied()));
        assert_eq!((set.contains(last), set.is_empty()), (model.contains(&last), model.is_empty()));
    }
}

/// Numbers at both ends of what there is.
fn number(byte: u8) -> u64 {
    if byte < 128 { u64::from(byte) } else { u64::MAX - u64::from(255 - byte) }
}

fn is_canonical(set: &IntervalSet) -> bool {
    let all: Vec<_> = set.intervals().collect();
    all.iter().all(|(first, last)| first <= last)
        && all.windows(2).all(|pair| pair[0].1 < pair[1].0 && pair[1].0 - pair[0].1 > 1)
}
