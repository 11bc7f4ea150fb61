//! Checks that the operations on one name are linearizable, using Lowe's version of the Wing and
//! Gong search. When an operation returns, pending operations are ordered before it only as far as
//! necessary.

use super::{Call, NameOp};
use std::collections::{BTreeMap, BTreeSet};

/// The search is abandoned if it has to track more states than this.
const STATES_MAX: usize = 100_000;
/// The time after its invocation during which a delete with an unknown outcome can overlap another
/// delete: 10 s for processing, plus 5 s during which a node may trust an older cached record.
pub const DELETE_OVERLAP_NS: u64 = 15_000_000_000;
/// Maximum number of operations listed in an error message.
const REPORTED_OPS_MAX: usize = 12;

/// The current value of the name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameState<'a> {
    Absent,
    /// The generation whose create request returned this etag.
    Known(&'a str),
    /// A generation created by a request with an unknown outcome. Its etag has not been observed.
    Unknown,
}

/// A search state. The number of operations with unknown outcomes that were used to reach it is
/// tracked separately, in `UnknownCounts`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State<'a> {
    value: NameState<'a>,
    /// Pending operations that have already been ordered.
    linearized: BTreeSet<usize>,
    /// The observed etags of generations whose create request had an unknown outcome. Once such a
    /// generation is deleted, its etag must not be observed again.
    found_etags: BTreeSet<&'a str>,
}

/// How many creates and deletes with unknown outcomes took effect. Fewer is better, because more of
/// them remain available to explain later responses.
type UnknownCounts = (usize, usize);

/// The states reached so far, each with only its Pareto-optimal counts.
#[derive(Default)]
struct StateSet<'a>(BTreeMap<State<'a>, Vec<UnknownCounts>>);

impl<'a> StateSet<'a> {
    /// Adds a state. Returns `false` if it is already present with counts that are at least as
    /// good.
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
    /// The etags that successful creates returned.
    created_etags: BTreeSet<&'a str>,
    pending: BTreeSet<usize>,
    /// How many creates and deletes with unknown outcomes have started.
    unknown: UnknownCounts,
}

/// Returns `Ok(true)` if the calls are linearizable, or `Ok(false)` if the search was abandoned
/// because of too many states.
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
    // An operation that starts at the instant when another ends overlaps it.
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
    /// Returns all states in which the returning operation has been ordered, or `None` if there are
    /// too many.
    fn advance(&self, from: &StateSet<'a>, returning: usize) -> Option<StateSet<'a>> {
        let mut reached = StateSet::default();
        let mut visited = StateSet::default();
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

    /// Appends all states that can follow this one.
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

    /// Returns whether a deletion overlaps another one.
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

    /// Returns the state after an operation, or `None` if the operation cannot come next.
    fn try_apply(&self, state: &State<'a>, index: usize) -> Option<State<'a>> {
        let op = &self.calls[index].op;
        let with_value = |value: NameState<'a>| Some(State { value, ..state.clone() });
        match (op, &state.value) {
            (NameOp::Created(etag), NameState::Absent) => with_value(NameState::Known(etag)),
            (NameOp::Found(etag), NameState::Known(it)) if it == etag => Some(state.clone()),
            // The etag comes from a create with an unknown outcome. It may also come from this
            // call, if its node retried after an attempt that had in fact succeeded.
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
            // Overlapping deletes of one generation write the same record, and all of them succeed.
            (NameOp::Deleted, NameState::Absent) if self.overlaps_deletion(index) => {
                Some(state.clone())
            }
            (NameOp::Absent, NameState::Absent) => Some(state.clone()),
            _ => None,
        }
    }
}
