//! Whether the answers about one name can be put into an order, each at one moment between its invocation and
//! its return: the search of Wing and Gong, in Lowe's version. When an operation returns, open ones are
//! placed before it only as far as needed.

use super::{Call, NameOp};
use std::collections::{BTreeMap, BTreeSet};

/// How many positions are kept at once; with more the search is given up.
const STATES_MAX: usize = 100_000;
/// For how long after its invocation a deletion of unknown outcome can overlap another one: while it is
/// worked on (10 s), and while a node may believe a copy that does not know of it (5 s).
pub const DELETE_OVERLAP_NS: u64 = 15_000_000_000;
/// How many earlier operations an error message shows.
const REPORTED_OPS_MAX: usize = 12;

/// What is under the name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameState<'a> {
    Absent,
    /// The creation that was answered with this etag.
    Known(&'a str),
    /// A creation of unknown outcome, whose etag no answer to a creation named.
    Unknown,
}

/// A point in an order, without the count of operations of unknown outcome that it used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State<'a> {
    value: NameState<'a>,
    /// Open operations that are in the order.
    linearized: BTreeSet<usize>,
    /// Etags of creations of unknown outcome that were found: once deleted, none of them can be found again.
    found_etags: BTreeSet<&'a str>,
}

/// How many creations and deletions of unknown outcome took effect. Fewer is better, as more are left to use.
type UnknownCounts = (usize, usize);

/// The points reached. Of several counts at one point only the best are kept.
#[derive(Default)]
struct StateSet<'a>(BTreeMap<State<'a>, Vec<UnknownCounts>>);

impl<'a> StateSet<'a> {
    /// Adds a position. Returns false when one at least as good is there already.
    fn add(&mut self, state: &State<'a>, used: UnknownCounts) -> bool {
        let counts = self.0.entry(state.clone()).or_default();
        if counts.iter().any(|it| it.0 <= used.0 && it.1 <= used.1) {
            return false;
        }
        counts.retain(|it| it.0 < used.0 || it.1 < used.1);
        counts.push(used);
        true
    }

    fn count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }
}

struct Search<'a> {
    calls: &'a [&'a Call],
    /// Etags in the answers to creations.
    created_etags: BTreeSet<&'a str>,
    pending: BTreeSet<usize>,
    /// How many creations and deletions of unknown outcome have begun.
    unknown: UnknownCounts,
}

/// Whether an order explains the answers; `Ok(false)`: unknown, as there were too many positions.
pub fn check(calls: &[&Call]) -> Result<bool, String> {
    let etags = calls.iter().filter_map(|call| match &call.op {
        NameOp::Created(etag) => Some(etag.as_str()),
        _ => None,
    });
    let etags: Vec<&str> = etags.collect();
    let distinct: BTreeSet<&str> = etags.iter().copied().collect();
    if distinct.len() < etags.len() {
        return Err(format!("{}: an etag was created twice: {etags:?}", calls[0].name));
    }
    let mut search =
        Search { calls, created_etags: distinct, pending: BTreeSet::new(), unknown: (0, 0) };
    let mut states = StateSet::default();
    let initial = State {
        value: NameState::Absent,
        linearized: BTreeSet::new(),
        found_etags: BTreeSet::new(),
    };
    states.add(&initial, (0, 0));
    let mut events: Vec<(u64, bool, usize)> = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        match call.op {
            NameOp::Creating | NameOp::Deleting => events.push((call.invoked_ns, false, index)),
            NameOp::Created(_) | NameOp::Found(_) | NameOp::Deleted | NameOp::Absent => {
                events.push((call.invoked_ns, false, index));
                events.push((call.returned_ns, true, index));
            }
            _ => {}
        }
    }
    // An operation that begins at the moment when another ends overlaps it.
    events.sort_unstable();
    let mut returned = Vec::new();
    for (_, is_return, index) in events {
        if !is_return {
            match calls[index].op {
                NameOp::Creating => search.unknown.0 += 1,
                NameOp::Deleting => search.unknown.1 += 1,
                _ => drop(search.pending.insert(index)),
            }
            continue;
        }
        returned.push(index);
        states = match search.advance(&states, index) {
            Some(states) if states.count() <= STATES_MAX => states,
            _ => return Ok(false),
        };
        if states.0.is_empty() {
            let last = &returned[returned.len().saturating_sub(REPORTED_OPS_MAX)..];
            let last: Vec<String> =
                last.iter().map(|index| format!("{:?}", calls[*index])).collect();
            return Err(format!(
                "the last of these operations cannot be linearized:\n{}",
                last.join("\n")
            ));
        }
        search.pending.remove(&index);
    }
    Ok(true)
}

impl<'a> Search<'a> {
    /// All positions in which the returning operation is in the order; `None`: too many.
    fn advance(&self, from: &StateSet<'a>, returning: usize) -> Option<StateSet<'a>> {
        let (mut reached, mut visited) = (StateSet::default(), StateSet::default());
        let entries = from.0.iter();
        let mut stack: Vec<(State<'a>, UnknownCounts)> = entries
            .flat_map(|(state, used)| used.iter().map(|used| (state.clone(), *used)))
            .collect();
        while let Some((mut state, used)) = stack.pop() {
            if state.linearized.remove(&returning) {
                reached.add(&state, used);
                continue;
            }
            if visited.add(&state, used) {
                self.successors(&state, used, &mut stack);
            }
            if stack.len() > STATES_MAX {
                return None;
            }
        }
        Some(reached)
    }

    /// All positions that can follow this one.
    fn successors(
        &self,
        state: &State<'a>,
        used: UnknownCounts,
        successors: &mut Vec<(State<'a>, UnknownCounts)>,
    ) {
        let with_value = |value: NameState<'a>| State { value, ..state.clone() };
        if state.value == NameState::Absent && used.0 < self.unknown.0 {
            successors.push((with_value(NameState::Unknown), (used.0 + 1, used.1)));
        }
        if state.value != NameState::Absent && used.1 < self.unknown.1 {
            successors.push((with_value(NameState::Absent), (used.0, used.1 + 1)));
        }
        for index in self.pending.difference(&state.linearized) {
            if let Some(mut successor) = self.try_apply(state, *index) {
                successor.linearized.insert(*index);
                successors.push((successor, used));
            }
        }
    }

    /// Whether a deletion overlaps another one.
    fn overlaps_deletion(&self, index: usize) -> bool {
        let deletion = self.calls[index];
        let overlaps = |(other, call): (usize, &&Call)| {
            let returned_ns = match call.op {
                NameOp::Deleted => call.returned_ns,
                NameOp::Deleting => call.invoked_ns.saturating_add(DELETE_OVERLAP_NS),
                _ => return false,
            };
            other != index
                && call.invoked_ns < deletion.returned_ns
                && deletion.invoked_ns < returned_ns
        };
        self.calls.iter().enumerate().any(overlaps)
    }

    /// The position after an operation, if that can come next.
    fn try_apply(&self, state: &State<'a>, index: usize) -> Option<State<'a>> {
        let op = &self.calls[index].op;
        let with_value = |value: NameState<'a>| Some(State { value, ..state.clone() });
        match (op, &state.value) {
            (NameOp::Created(etag), NameState::Absent) => with_value(NameState::Known(etag)),
            (NameOp::Found(etag), NameState::Known(it)) if it == etag => Some(state.clone()),
            // A creation of unknown outcome, or the client's own, if its node did not see an earlier try end.
            (NameOp::Found(etag), NameState::Unknown | NameState::Absent)
                if !self.created_etags.contains(etag.as_str())
                    && !state.found_etags.contains(etag.as_str()) =>
            {
                let mut successor = with_value(NameState::Known(etag))?;
                successor.found_etags.insert(etag);
                Some(successor)
            }
            (NameOp::Deleted, NameState::Known(_) | NameState::Unknown) => {
                with_value(NameState::Absent)
            }
            // Overlapping deletions of one creation write the same record, and all of them succeed.
            (NameOp::Deleted, NameState::Absent) if self.overlaps_deletion(index) => {
                Some(state.clone())
            }
            (NameOp::Absent, NameState::Absent) => Some(state.clone()),
            _ => None,
        }
    }
}
