//! Judges operations on names by what clients saw: C-NAME (creating and deleting a name is linearizable),
//! C-GEN (a name made anew starts empty) and G12 (nothing is acknowledged after a deletion). The etag tells
//! creations apart: versions of one name never come again.

pub mod linearizability;

use super::permissions::{self, PermissionOp};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The end of an operation whose outcome is unknown.
pub const NEVER: u64 = u64::MAX;

/// The result of an operation on a name, as its client saw it. Operations that were certainly refused say
/// nothing about the name and are left out, except for sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum NameOp {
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
    Read(String),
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
    pub op: NameOp,
}

/// What is wrong, and how often the interesting cases occurred.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// C-NAME: no order of these operations explains the answers.
    pub not_linearizable: Vec<String>,
    /// A read showed a creation that had been gone for longer than a copy may be behind.
    pub stale_reads: Vec<String>,
    /// C-GEN: a message of an earlier creation was delivered, or one that was refused.
    pub resurrected: Vec<String>,
    /// G12: a send that began after a deletion was answered was acknowledged.
    pub sent_after_delete: Vec<String>,
    /// Reads that were behind, within the bound.
    pub lagging_reads: usize,
    /// Overlapping creations of one name, where one made it and the other found it.
    pub concurrent_creates: usize,
    /// Deletions that overlapped a creation.
    pub deletes_during_create: usize,
    /// Names for which the search was given up.
    pub undecided: usize,
}

impl Findings {
    pub fn violations(&self) -> Vec<(&'static str, &Vec<String>)> {
        let lists = [
            ("C-NAME", &self.not_linearizable),
            ("stale", &self.stale_reads),
            ("C-GEN", &self.resurrected),
            ("G12", &self.sent_after_delete),
        ];
        lists.into_iter().filter(|(_, list)| !list.is_empty()).collect()
    }
}

/// Judges the operations; a read may be `max_lag_ns` behind.
pub fn check(calls: &[Call], max_lag_ns: u64) -> Findings {
    let mut findings = Findings::default();
    let mut by_name: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        by_name.entry(&call.name).or_default().push(call);
    }
    for calls in by_name.values() {
        match linearizability::check(calls) {
            Ok(true) => {}
            Ok(false) => findings.undecided += 1,
            Err(error) => findings.not_linearizable.push(error),
        }
        check_reads(&mut findings, calls, max_lag_ns);
        check_deliveries(&mut findings, calls);
        count_overlaps(&mut findings, calls);
    }
    findings.sent_after_delete = permissions::check(&to_permission_ops(calls));
    findings
}

fn etag(op: &NameOp) -> Option<&str> {
    match op {
        NameOp::Created(etag) | NameOp::Found(etag) | NameOp::Read(etag) => Some(etag),
        _ => None,
    }
}

/// Finds reads that show a deleted creation. A creation that an answer had shown is gone once a later
/// deletion, or a later creation with another etag, was answered.
fn check_reads(findings: &mut Findings, calls: &[&Call], max_lag_ns: u64) {
    let mut first_seen: BTreeMap<&str, u64> = BTreeMap::new();
    for call in calls {
        if let Some(etag) = etag(&call.op) {
            let first = first_seen.entry(etag).or_insert(NEVER);
            *first = call.returned_ns.min(*first);
        }
    }
    for call in calls {
        let NameOp::Read(seen_etag) = &call.op else { continue };
        let removals = |removal: &&&Call| {
            matches!(&removal.op, NameOp::Deleted)
                || matches!(&removal.op, NameOp::Created(other) if other != seen_etag)
        };
        let removals = calls
            .iter()
            .filter(removals)
            .filter(|removal| removal.invoked_ns > first_seen[seen_etag.as_str()]);
        let Some(removed_at) = removals.map(|removal| removal.returned_ns).min() else { continue };
        if call.invoked_ns > removed_at.saturating_add(max_lag_ns) {
            findings
                .stale_reads
                .push(format!("{call:?} returned a creation that was deleted at {removed_at}"));
        } else if call.invoked_ns > removed_at {
            findings.lagging_reads += 1;
        }
    }
}

/// Finds messages that were delivered after their creation of the name was deleted, or never sent.
fn check_deliveries(findings: &mut Findings, calls: &[&Call]) {
    let mut sends: BTreeMap<&str, &Call> = BTreeMap::new();
    for call in calls {
        if let NameOp::Sent(body) | NameOp::Sending(body) | NameOp::NotSent(body) = &call.op {
            sends.insert(body, call);
        }
    }
    for call in calls {
        let NameOp::Received(bodies) = &call.op else { continue };
        for body in bodies {
            let Some(send) = sends.get(body.as_str()) else {
                findings.resurrected.push(format!("{body} was never sent, {call:?}"));
                continue;
            };
            if matches!(send.op, NameOp::NotSent(_)) {
                findings.resurrected.push(format!("{body} was rejected, {call:?}"));
            }
            // A send without an answer has no end after which a deletion could have begun.
            let is_between = |removal: &&&Call| {
                removal.op == NameOp::Deleted
                    && removal.invoked_ns > send.returned_ns
                    && removal.returned_ns < call.invoked_ns
            };
            if let Some(removal) = calls.iter().find(is_between) {
                findings
                    .resurrected
                    .push(format!("{send:?} was delivered after {removal:?} in {call:?}"));
            }
        }
    }
}

fn count_overlaps(findings: &mut Findings, calls: &[&Call]) {
    let overlaps =
        |a: &Call, b: &Call| a.invoked_ns < b.returned_ns && b.invoked_ns < a.returned_ns;
    for creation in calls {
        let NameOp::Created(etag) = &creation.op else { continue };
        let is_found = |other: &&&Call| matches!(&other.op, NameOp::Found(it) if it == etag);
        let is_concurrent = |other: &&&Call| overlaps(creation, other);
        findings.concurrent_creates +=
            usize::from(calls.iter().filter(is_found).any(|it| is_concurrent(&it)));
        let deletes = calls.iter().filter(|other| other.op == NameOp::Deleted);
        findings.deletes_during_create += deletes.filter(is_concurrent).count();
    }
}

/// The right to send to a name, for [`rights::check`]: a creation gives it, a deletion takes it.
fn to_permission_ops(calls: &[Call]) -> Vec<PermissionOp> {
    let created_etags: BTreeSet<(&str, &str)> = calls
        .iter()
        .filter_map(|call| match &call.op {
            NameOp::Created(etag) => Some((call.name.as_str(), etag.as_str())),
            _ => None,
        })
        .collect();
    let to_permission_op = |call: &Call| {
        let action = match &call.op {
            NameOp::Created(_) | NameOp::Creating => permissions::PermissionAction::Granted,
            // If no answer named this etag as created, the request that found it may have made it.
            NameOp::Found(etag) if !created_etags.contains(&(&call.name, etag)) => {
                permissions::PermissionAction::Granted
            }
            NameOp::Deleted => permissions::PermissionAction::Revoked,
            NameOp::Sent(_) => permissions::PermissionAction::Used,
            _ => return None,
        };
        Some(PermissionOp {
            name: call.name.clone(),
            process: call.process,
            invoked_ns: call.invoked_ns,
            returned_ns: call.returned_ns,
            action,
        })
    };
    calls.iter().filter_map(to_permission_op).collect()
}
