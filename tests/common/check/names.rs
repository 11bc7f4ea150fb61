//! Checks the operations that clients observed on named resources.
//!
//! The invariants are C-NAME (creates and deletes of one name are linearizable), C-GEN (a recreated
//! resource starts empty) and G12 (no send is acknowledged after a deletion). Versions never repeat
//! within a name, so the etag identifies the generation.

pub mod linearizability;

use super::permissions::{self, PermissionOp};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The return time of an operation whose outcome is unknown.
pub const NEVER: u64 = u64::MAX;

/// An operation on a name, with the result that its client observed. Definitely rejected operations
/// reveal nothing about the name and are omitted, except for sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum NameOp {
    /// A create request returned 201 with this etag.
    Created(String),
    /// A create request returned 200 because the resource already exists with this etag.
    Found(String),
    /// A create request with an unknown outcome.
    Creating,
    /// A delete request returned 204.
    Deleted,
    /// A delete request with an unknown outcome.
    Deleting,
    /// Any operation returned 404.
    Absent,
    /// A read returned 200 with this etag, which may be slightly stale.
    Read(String),
    /// A send of this body was acknowledged.
    Sent(String),
    /// A send of this body has an unknown outcome.
    Sending(String),
    /// A send of this body was definitely rejected.
    NotSent(String),
    /// A receive delivered these bodies.
    Received(Vec<String>),
}

/// One client's call on a name, with its timing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Call {
    pub name: String,
    pub process: u64,
    pub invoked_ns: u64,
    /// [`NEVER`] when the outcome is unknown.
    pub returned_ns: u64,
    pub op: NameOp,
}

/// The violations found, and how often the interesting cases occurred.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// C-NAME: no order of these operations is consistent with their responses.
    pub not_linearizable: Vec<String>,
    /// A read returned a generation that had been deleted for longer than a cached record may lag.
    pub stale_reads: Vec<String>,
    /// C-GEN: a message from an earlier generation, or a rejected message, was delivered.
    pub resurrected: Vec<String>,
    /// G12: a send was acknowledged although it started after a deletion had returned.
    pub sent_after_delete: Vec<String>,
    /// Number of reads that were stale, but within the bound.
    pub lagging_reads: usize,
    /// Number of successful creates that overlapped another create, which found the same
    /// generation.
    pub concurrent_creates: usize,
    /// Number of deletes that overlapped a successful create.
    pub deletes_during_create: usize,
    /// Number of names for which the linearizability search was abandoned.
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

/// Checks the operations, allowing reads to lag by up to `max_lag_ns`.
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

/// Finds reads that return a deleted generation. A generation that appeared in a response counts as
/// deleted once a later delete, or a later create with another etag, has returned.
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
        let is_removal = |removal: &&&Call| {
            matches!(&removal.op, NameOp::Deleted)
                || matches!(&removal.op, NameOp::Created(other) if other != seen_etag)
        };
        let removals = calls
            .iter()
            .filter(is_removal)
            .filter(|removal| removal.invoked_ns > first_seen[seen_etag.as_str()]);
        let Some(removed_at) = removals.map(|removal| removal.returned_ns).min() else { continue };
        if call.invoked_ns > removed_at.saturating_add(max_lag_ns) {
            findings
                .stale_reads
                .push(format!("{call:?} returned a generation that was deleted at {removed_at}"));
        } else if call.invoked_ns > removed_at {
            findings.lagging_reads += 1;
        }
    }
}

/// Finds delivered messages that were never sent, were rejected, or belong to a deleted generation.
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
                findings
                    .resurrected
                    .push(format!("{body} was never sent, but was delivered in {call:?}"));
                continue;
            };
            if matches!(send.op, NameOp::NotSent(_)) {
                findings
                    .resurrected
                    .push(format!("{body} was rejected, but was delivered in {call:?}"));
            }
            // A send with an unknown outcome never ends, so no deletion counts as starting after
            // it.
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
    for create in calls {
        let NameOp::Created(etag) = &create.op else { continue };
        let is_found = |other: &&&Call| matches!(&other.op, NameOp::Found(it) if it == etag);
        let is_concurrent = |other: &&&Call| overlaps(create, other);
        findings.concurrent_creates +=
            usize::from(calls.iter().filter(is_found).any(|it| is_concurrent(&it)));
        let deletes = calls.iter().filter(|other| other.op == NameOp::Deleted);
        findings.deletes_during_create += deletes.filter(is_concurrent).count();
    }
}

/// Converts the calls for [`permissions::check`], by modeling a resource as the permission to send
/// to it. A create grants the permission and a delete revokes it.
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
            // If no response reported this etag as created, the request that found it may have
            // created it.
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
