//! Judges operations on names by what clients saw: C-NAME (creating and deleting a name is linearizable),
//! C-GEN (a name made anew starts empty) and G12 (nothing is acknowledged after a deletion). The etag tells
//! creations apart: versions of one name never come again.

pub mod orders;

use super::rights::{self, Right};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The end of an operation whose outcome is unknown.
pub const NEVER: u64 = u64::MAX;

/// The result of an operation on a name, as its client saw it. Operations that were certainly refused say
/// nothing about the name and are left out, except for sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Act {
    /// A creation was answered 201, with this etag.
    Created(String),
    /// A creation was answered 200: the name exists already, with this etag.
    Found(String),
    /// A creation of unknown outcome.
    Creating,
    /// A deletion was answered 204.
    Deleted,
    /// A deletion of unknown outcome.
    Deleting,
    /// Any operation was answered 404.
    Absent,
    /// A read was answered 200, with this etag. It may be a little behind.
    Seen(String),
    /// A message of this body was acknowledged.
    Sent(String),
    /// A send of this body, of unknown outcome.
    Sending(String),
    /// A send of this body, certainly refused.
    NotSent(String),
    /// A receive delivered these bodies.
    Received(Vec<String>),
}

/// An operation on a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Call {
    pub name: String,
    pub process: u64,
    pub invoked_ns: u64,
    /// [`NEVER`] when the outcome is unknown.
    pub returned_ns: u64,
    pub act: Act,
}

/// What is wrong, and how often the interesting cases occurred.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// C-NAME: no order of these operations explains the answers.
    pub disordered: Vec<String>,
    /// A read showed a creation that had been gone for longer than a copy may be behind.
    pub stale: Vec<String>,
    /// C-GEN: a message of an earlier creation was delivered, or one that was refused.
    pub revenants: Vec<String>,
    /// G12: a send that began after a deletion was answered was acknowledged.
    pub sent_to_none: Vec<String>,
    /// Reads that were behind, within the bound.
    pub behind: usize,
    /// Overlapping creations of one name, where one made it and the other found it.
    pub made_at_once: usize,
    /// Deletions that overlapped a creation.
    pub deleted_while_made: usize,
    /// Names for which the search was given up.
    pub undecided: usize,
}

impl Findings {
    pub fn wrong(&self) -> Vec<(&'static str, &Vec<String>)> {
        let all = [
            ("C-NAME", &self.disordered),
            ("stale", &self.stale),
            ("C-GEN", &self.revenants),
            ("G12", &self.sent_to_none),
        ];
        all.into_iter().filter(|(_, list)| !list.is_empty()).collect()
    }
}

/// Judges the operations; a read may be `behind_ns` behind.
pub fn judge(calls: &[Call], behind_ns: u64) -> Findings {
    let mut findings = Findings::default();
    let mut by_name: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        by_name.entry(&call.name).or_default().push(call);
    }
    for calls in by_name.values() {
        match orders::explain(calls) {
            Ok(true) => {}
            Ok(false) => findings.undecided += 1,
            Err(why) => findings.disordered.push(why),
        }
        look_back(&mut findings, calls, behind_ns);
        revenants(&mut findings, calls);
        meetings(&mut findings, calls);
    }
    findings.sent_to_none = rights::judge(&as_rights(calls));
    findings
}

fn etag(act: &Act) -> Option<&str> {
    match act {
        Act::Created(etag) | Act::Found(etag) | Act::Seen(etag) => Some(etag),
        _ => None,
    }
}

/// Finds reads that show a deleted creation. A creation that an answer had shown is gone once a later
/// deletion, or a later creation with another etag, was answered.
fn look_back(findings: &mut Findings, calls: &[&Call], behind_ns: u64) {
    let mut known: BTreeMap<&str, u64> = BTreeMap::new();
    for call in calls {
        if let Some(etag) = etag(&call.act) {
            let first = known.entry(etag).or_insert(NEVER);
            *first = call.returned_ns.min(*first);
        }
    }
    for call in calls {
        let Act::Seen(seen) = &call.act else { continue };
        let ends = |end: &&&Call| {
            matches!(&end.act, Act::Deleted)
                || matches!(&end.act, Act::Created(other) if other != seen)
        };
        let ends = calls.iter().filter(ends).filter(|end| end.invoked_ns > known[seen.as_str()]);
        let Some(gone) = ends.map(|end| end.returned_ns).min() else { continue };
        if call.invoked_ns > gone.saturating_add(behind_ns) {
            findings.stale.push(format!("{call:?} is gone since {gone}"));
        } else if call.invoked_ns > gone {
            findings.behind += 1;
        }
    }
}

/// Finds messages that were delivered after their creation of the name was deleted, or never sent.
fn revenants(findings: &mut Findings, calls: &[&Call]) {
    let mut sends: BTreeMap<&str, &Call> = BTreeMap::new();
    for call in calls {
        if let Act::Sent(body) | Act::Sending(body) | Act::NotSent(body) = &call.act {
            sends.insert(body, call);
        }
    }
    for call in calls {
        let Act::Received(bodies) = &call.act else { continue };
        for body in bodies {
            let Some(send) = sends.get(body.as_str()) else {
                findings.revenants.push(format!("{body} was never sent, {call:?}"));
                continue;
            };
            if matches!(send.act, Act::NotSent(_)) {
                findings.revenants.push(format!("{body} was refused, {call:?}"));
            }
            // A send without an answer has no end after which a deletion could have begun.
            let took = |end: &&&Call| {
                end.act == Act::Deleted
                    && end.invoked_ns > send.returned_ns
                    && end.returned_ns < call.invoked_ns
            };
            if let Some(end) = calls.iter().find(took) {
                findings.revenants.push(format!("{send:?} came after {end:?} in {call:?}"));
            }
        }
    }
}

fn meetings(findings: &mut Findings, calls: &[&Call]) {
    let meet = |a: &Call, b: &Call| a.invoked_ns < b.returned_ns && b.invoked_ns < a.returned_ns;
    for made in calls {
        let Act::Created(etag) = &made.act else { continue };
        let found = |other: &&&Call| matches!(&other.act, Act::Found(it) if it == etag);
        let met = |other: &&&Call| meet(made, other);
        findings.made_at_once += usize::from(calls.iter().filter(found).any(|it| met(&it)));
        let deletes = calls.iter().filter(|other| other.act == Act::Deleted);
        findings.deleted_while_made += deletes.filter(met).count();
    }
}

/// The right to send to a name, for [`rights::judge`]: a creation gives it, a deletion takes it.
fn as_rights(calls: &[Call]) -> Vec<Right> {
    let made: BTreeSet<(&str, &str)> = calls
        .iter()
        .filter_map(|call| match &call.act {
            Act::Created(etag) => Some((call.name.as_str(), etag.as_str())),
            _ => None,
        })
        .collect();
    let right = |call: &Call| {
        let act = match &call.act {
            Act::Created(_) | Act::Creating => rights::Act::Given,
            // If no answer named this etag as created, the request that found it may have made it.
            Act::Found(etag) if !made.contains(&(&call.name, etag)) => rights::Act::Given,
            Act::Deleted => rights::Act::Taken,
            Act::Sent(_) => rights::Act::Used,
            _ => return None,
        };
        Some(Right {
            name: call.name.clone(),
            process: call.process,
            invoked_ns: call.invoked_ns,
            returned_ns: call.returned_ns,
            act,
        })
    };
    calls.iter().filter_map(right).collect()
}
