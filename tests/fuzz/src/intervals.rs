//! Interval sets, which make up the causal contexts that nodes exchange.

use super::with_alloc_limit;
use std::collections::BTreeSet;
use tertulia_protocol::crdt::interval_set::IntervalSet;

pub fn check(input: &[u8]) {
    let decoded = with_alloc_limit(64 * input.len() + 1_024, || {
        postcard::from_bytes::<IntervalSet>(input).ok()
    });
    if let Some(set) = decoded {
        assert!(is_canonical(&set), "decoded set is not canonical: {set:?}");
        let bytes = postcard::to_stdvec(&set).unwrap();
        assert!(bytes.len() <= input.len());
        let round_trip: IntervalSet = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(round_trip, set);
        let mut difference = set.clone();
        assert_eq!((difference.subtract(&round_trip), difference.is_empty()), (set.len(), true));
    }
    check_against_model(input);
}

/// Applies the same operations to two interval sets and to two `BTreeSet` models, and compares the
/// results.
fn check_against_model(input: &[u8]) {
    let mut sets = [IntervalSet::new(), IntervalSet::new()];
    let mut models = [BTreeSet::new(), BTreeSet::new()];
    for step in input.chunks_exact(3) {
        let index = usize::from(step[0] & 1);
        let other = usize::from(!step[0] & 1);
        let first = to_boundary_value(step[1]);
        let last = to_boundary_value(step[2]);
        let operand = (sets[other].clone(), models[other].clone());
        let set = &mut sets[index];
        let model = &mut models[index];
        match (step[0] >> 1) % 6 {
            0 => assert_eq!(set.insert(first), model.insert(first)),
            1 => assert_eq!(set.remove(first), model.remove(&first)),
            // Only short ranges are inserted, because the model stores each number separately.
            2 if last.wrapping_sub(first) < 256 => {
                set.insert_range(first, last);
                model.extend(first..=last);
            }
            // A reversed range inserts nothing.
            2 => set.insert_range(first.max(last), first.min(last)),
            3 => {
                set.merge(&operand.0);
                model.extend(operand.1);
            }
            4 => {
                let before = model.len();
                model.retain(|n| !operand.1.contains(n));
                assert_eq!(set.subtract(&operand.0), (before - model.len()) as u64);
            }
            _ => {
                *set = set.intersection(&operand.0);
                model.retain(|n| operand.1.contains(n));
            }
        }
        assert!(is_canonical(set), "{set:?}");
        let numbers: BTreeSet<u64> = set.intervals().flat_map(|(start, end)| start..=end).collect();
        assert_eq!(numbers, *model);
        assert_eq!((set.len(), set.max()), (model.len() as u64, model.last().copied()));
        assert_eq!((set.contains(last), set.is_empty()), (model.contains(&last), model.is_empty()));
    }
}

/// Maps a byte to a number near 0 or near `u64::MAX`.
fn to_boundary_value(byte: u8) -> u64 {
    if byte < 128 { u64::from(byte) } else { u64::MAX - u64::from(255 - byte) }
}

fn is_canonical(set: &IntervalSet) -> bool {
    let intervals: Vec<_> = set.intervals().collect();
    intervals.iter().all(|(first, last)| first <= last)
        && intervals.windows(2).all(|pair| pair[0].1 < pair[1].0 && pair[1].0 - pair[0].1 > 1)
}
