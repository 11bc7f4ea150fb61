//! Whether the answers about one name can be put into an order, each at one moment between its invocation and
//! its return: the search of Wing and Gong, in Lowe's version. When an operation returns, open ones are
//! placed before it only as far as needed.

use super::{Act, Call};
use std::collections::{BTreeMap, BTreeSet};

/// How many positions are kept at once; with more the search is given up.
const POSITIONS_MAX: usize = 100_000;
/// For how long after its invocation a deletion of unknown outcome can overlap another one: while it is
/// worked on (10 s), and while a node may believe a copy that does not know of it (5 s).
pub const JOINED_NS: u64 = 15_000_000_000;
/// How many earlier operations an error message shows.
const SHOWN: usize = 12;

/// What is under the name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Now<'a> {
    Nothing,
    /// The creation that was answered with this etag.
    One(&'a str),
    /// A creation of unknown outcome, whose etag no answer to a creation named.
    Untold,
}

/// A point in an order, without the count of operations of unknown outcome that it used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place<'a> {
    now: Now<'a>,
    /// Open operations that are in the order.
    done: BTreeSet<usize>,
    /// Etags of creations of unknown outcome that were found: once deleted, none of them can be found again.
    met: BTreeSet<&'a str>,
}

/// How many creations and deletions of unknown outcome took effect. Fewer is better, as more are left to use.
type Used = (usize, usize);

/// The points reached. Of several counts at one point only the best are kept.
#[derive(Default)]
struct Positions<'a>(BTreeMap<Place<'a>, Vec<Used>>);

impl<'a> Positions<'a> {
    /// Adds a position. Returns false when one at least as good is there already.
    fn add(&mut self, place: &Place<'a>, used: Used) -> bool {
        let held = self.0.entry(place.clone()).or_default();
        if held.iter().any(|it| it.0 <= used.0 && it.1 <= used.1) {
            return false;
        }
        held.retain(|it| it.0 < used.0 || it.1 < used.1);
        held.push(used);
        true
    }

    fn count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }
}

struct Search<'a> {
    calls: &'a [&'a Call],
    /// Etags in the answers to creations.
    told: BTreeSet<&'a str>,
    open: BTreeSet<usize>,
    /// How many creations and deletions of unknown outcome have begun.
    unknown: Used,
}

/// Whether an order explains the answers; `Ok(false)`: unknown, as there were too many positions.
pub fn explain(calls: &[&Call]) -> Result<bool, String> {
    let told = calls.iter().filter_map(|call| match &call.act {
        Act::Created(etag) => Some(etag.as_str()),
        _ => None,
    });
    let told: Vec<&str> = told.collect();
    let distinct: BTreeSet<&str> = told.iter().copied().collect();
    if distinct.len() < told.len() {
        return Err(format!("{}: an etag was made twice: {told:?}", calls[0].name));
    }
    let mut search = Search { calls, told: distinct, open: BTreeSet::new(), unknown: (0, 0) };
    let mut positions = Positions::default();
    let nothing = Place { now: Now::Nothing, done: BTreeSet::new(), met: BTreeSet::new() };
    positions.add(&nothing, (0, 0));
    let mut moments: Vec<(u64, bool, usize)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        match call.act {
            Act::Creating | Act::Deleting => moments.push((call.invoked_ns, false, at)),
            Act::Created(_) | Act::Found(_) | Act::Deleted | Act::Absent => {
                moments.push((call.invoked_ns, false, at));
                moments.push((call.returned_ns, true, at));
            }
            _ => {}
        }
    }
    // An operation that begins at the moment when another ends overlaps it.
    moments.sort_unstable();
    let mut shown = Vec::new();
    for (_, returns, at) in moments {
        if !returns {
            match calls[at].act {
                Act::Creating => search.unknown.0 += 1,
                Act::Deleting => search.unknown.1 += 1,
                _ => drop(search.open.insert(at)),
            }
            continue;
        }
        shown.push(at);
        positions = match search.until(&positions, at) {
            Some(positions) if positions.count() <= POSITIONS_MAX => positions,
            _ => return Ok(false),
        };
        if positions.0.is_empty() {
            let last = &shown[shown.len().saturating_sub(SHOWN)..];
            let last: Vec<String> = last.iter().map(|at| format!("{:?}", calls[*at])).collect();
            return Err(format!("no order explains the last of\n{}", last.join("\n")));
        }
        search.open.remove(&at);
    }
    Ok(true)
}

impl<'a> Search<'a> {
    /// All positions in which the returning operation is in the order; `None`: too many.
    fn until(&self, from: &Positions<'a>, returning: usize) -> Option<Positions<'a>> {
        let (mut reached, mut seen) = (Positions::default(), Positions::default());
        let each = from.0.iter();
        let mut left: Vec<(Place<'a>, Used)> =
            each.flat_map(|(place, used)| used.iter().map(|used| (place.clone(), *used))).collect();
        while let Some((mut place, used)) = left.pop() {
            if place.done.remove(&returning) {
                reached.add(&place, used);
                continue;
            }
            if seen.add(&place, used) {
                self.next(&place, used, &mut left);
            }
            if left.len() > POSITIONS_MAX {
                return None;
            }
        }
        Some(reached)
    }

    /// All positions that can follow this one.
    fn next(&self, place: &Place<'a>, used: Used, next: &mut Vec<(Place<'a>, Used)>) {
        let into = |now: Now<'a>| Place { now, ..place.clone() };
        if place.now == Now::Nothing && used.0 < self.unknown.0 {
            next.push((into(Now::Untold), (used.0 + 1, used.1)));
        }
        if place.now != Now::Nothing && used.1 < self.unknown.1 {
            next.push((into(Now::Nothing), (used.0, used.1 + 1)));
        }
        for at in self.open.difference(&place.done) {
            if let Some(mut after) = self.fits(place, *at) {
                after.done.insert(*at);
                next.push((after, used));
            }
        }
    }

    /// Whether a deletion overlaps another one.
    fn is_joined(&self, at: usize) -> bool {
        let this = self.calls[at];
        let meets = |(other, call): (usize, &&Call)| {
            let returned_ns = match call.act {
                Act::Deleted => call.returned_ns,
                Act::Deleting => call.invoked_ns.saturating_add(JOINED_NS),
                _ => return false,
            };
            other != at && call.invoked_ns < this.returned_ns && this.invoked_ns < returned_ns
        };
        self.calls.iter().enumerate().any(meets)
    }

    /// The position after an operation, if that can come next.
    fn fits(&self, place: &Place<'a>, at: usize) -> Option<Place<'a>> {
        let act = &self.calls[at].act;
        let into = |now: Now<'a>| Some(Place { now, ..place.clone() });
        match (act, &place.now) {
            (Act::Created(etag), Now::Nothing) => into(Now::One(etag)),
            (Act::Found(etag), Now::One(it)) if it == etag => Some(place.clone()),
            // A creation of unknown outcome, or the client's own, if its node did not see an earlier try end.
            (Act::Found(etag), Now::Untold | Now::Nothing)
                if !self.told.contains(etag.as_str()) && !place.met.contains(etag.as_str()) =>
            {
                let mut after = into(Now::One(etag))?;
                after.met.insert(etag);
                Some(after)
            }
            (Act::Deleted, Now::One(_) | Now::Untold) => into(Now::Nothing),
            // Overlapping deletions of one creation write the same record, and all of them succeed.
            (Act::Deleted, Now::Nothing) if self.is_joined(at) => Some(place.clone()),
            (Act::Absent, Now::Nothing) => Some(place.clone()),
            _ => None,
        }
    }
}
