//! The laws, judged over the lines of a history: what clients did, when it began and ended on one clock, and
//! what they were answered. Two operations are ordered only when one ended before the other began;
//! overlapping ones break no law.

use super::{Line, Op, Outcome};
use std::collections::{BTreeMap, BTreeSet};

/// The bounds that a history must keep.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// By how much a lease may end early, in thousandths: more than zero when clocks run outside their bound.
    pub early_per_mille: u64,
    /// How long a queue may take to run empty, in ns.
    pub drain_ns: u64,
}

/// The messages and queues that break a law. All sets must be empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// total-queue: acknowledged, never delivered, and not purged, expired or settled.
    pub lost: BTreeSet<String>,
    /// total-queue: delivered and never sent.
    pub unexpected: BTreeSet<String>,
    /// total-queue: a keyed send that became two messages.
    pub dedup_failed: BTreeSet<String>,
    /// C-FAIL: delivered although every send of it was refused for certain.
    pub delivered_after_rejection: BTreeSet<String>,
    /// C-ACK: delivered by a receive that began after an acknowledgement was answered.
    pub delivered_after_ack: BTreeSet<String>,
    /// C-ATTEMPT: a later delivery whose fence is not above an earlier one's.
    pub fence_regressed: BTreeSet<String>,
    /// C-LEASE: two clients held it at one time.
    pub overlapping_leases: BTreeSet<String>,
    /// Delivered by a receive that began after the answer to a purge that removed it.
    pub delivered_after_purge: BTreeSet<String>,
    /// `auto_ack` gives a message at most once.
    pub auto_acked_twice: BTreeSet<String>,
    /// C-CONS: acknowledged to its sender and delivered, but never settled, purged or expired.
    pub unaccounted: BTreeSet<String>,
    /// C-DRAIN: a queue with messages that did not run empty in time.
    pub not_drained: BTreeSet<String>,
    /// What was counted.
    pub counts: Counts,
}

/// The numbers of a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub sent: usize,
    pub delivered: usize,
    pub acked: usize,
    /// Messages of unknown outcome that were delivered: legal.
    pub recovered: usize,
    /// Messages without a key that were delivered under two ids: legal only when they were sent twice.
    pub duplicated: usize,
    pub lease_intervals: usize,
}

impl Findings {
    /// The names and members of the sets that are not empty.
    pub fn violations(&self) -> Vec<(&'static str, &BTreeSet<String>)> {
        let sets = [
            ("lost", &self.lost),
            ("unexpected", &self.unexpected),
            ("doubled", &self.dedup_failed),
            ("refused_but_came", &self.delivered_after_rejection),
            ("back_after_ack", &self.delivered_after_ack),
            ("fence_fell", &self.fence_regressed),
            ("held_twice", &self.overlapping_leases),
            ("back_after_purge", &self.delivered_after_purge),
            ("taken_twice", &self.auto_acked_twice),
            ("unaccounted", &self.unaccounted),
            ("not_drained", &self.not_drained),
        ];
        sets.into_iter().filter(|(_, set)| !set.is_empty()).collect()
    }
}

/// All operations on one message, which is identified by its queue and its body.
#[derive(Default)]
struct MessageOps<'a> {
    sends: Vec<&'a Line>,
    receives: Vec<&'a Line>,
    acks: Vec<&'a Line>,
    takes: Vec<&'a Line>,
    /// Operations that end or change a lease: acks, releases, extensions.
    settles: Vec<&'a Line>,
}

fn end_ns(line: &Line) -> u64 {
    line.returned_ns.unwrap_or(u64::MAX)
}

/// Judges a history that ends with its queues drained.
pub fn check(lines: &[Line], bounds: Bounds) -> Findings {
    let mut by_message: BTreeMap<(&str, &str), MessageOps<'_>> = BTreeMap::new();
    let mut purges: BTreeMap<&str, Vec<&Line>> = BTreeMap::new();
    let mut findings = Findings::default();
    // Receives with `auto_ack` whose answer was lost: each may have taken one message.
    let mut lost_takes: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut used_queues, mut drained) = (BTreeSet::new(), BTreeSet::new());
    for line in lines {
        let queue = line.queue.as_deref().unwrap_or_default();
        match line.op {
            Op::Purge => purges.entry(queue).or_default().push(line),
            Op::Take if line.outcome == Outcome::Unknown => {
                *lost_takes.entry(queue).or_default() += 1;
            }
            Op::Drain => {
                let duration_ns = end_ns(line).saturating_sub(line.invoked_ns);
                if line.outcome == Outcome::Done && duration_ns <= bounds.drain_ns {
                    drained.insert(queue);
                }
            }
            _ => {
                let ops = by_message.entry((queue, &line.message)).or_default();
                match line.op {
                    Op::Send => ops.sends.push(line),
                    Op::Receive => ops.receives.push(line),
                    Op::Take => {
                        ops.receives.push(line);
                        ops.takes.push(line);
                    }
                    Op::Ack => {
                        ops.acks.push(line);
                        ops.settles.push(line);
                    }
                    _ => ops.settles.push(line),
                }
            }
        }
    }
    for ((queue, body), ops) in &by_message {
        if ops.sends.iter().any(|send| send.outcome == Outcome::Stored) {
            used_queues.insert(*queue);
        }
        let no_purges = Vec::new();
        let lost_takes = lost_takes.entry(queue).or_default();
        check_message(
            &mut findings,
            body,
            ops,
            purges.get(queue).unwrap_or(&no_purges),
            lost_takes,
            bounds,
        );
    }
    findings.not_drained =
        used_queues.difference(&drained).map(|queue| (*queue).to_owned()).collect();
    findings
}

fn check_message(
    findings: &mut Findings,
    body: &str,
    ops: &MessageOps<'_>,
    purges: &[&Line],
    lost_takes: &mut usize,
    bounds: Bounds,
) {
    let flag = |set: &mut BTreeSet<String>, is_violated: bool| {
        if is_violated {
            set.insert(body.to_owned());
        }
    };
    let is_stored = ops.sends.iter().any(|send| send.outcome == Outcome::Stored);
    let is_delivered = !ops.receives.is_empty();
    let is_rejected = ops.sends.iter().all(|send| send.outcome == Outcome::NotStored);
    let is_purged = purges.iter().any(|purge| may_be_purged(ops, purge));
    let has_ttl = ops.sends.iter().any(|send| send.ttl_ms.is_some());
    let is_settled = !ops.takes.is_empty();
    let is_settled = is_settled || ops.acks.iter().any(|ack| ack.outcome != Outcome::Lost);
    let mut is_missing = is_stored && !is_settled && !is_purged && !has_ttl;
    if is_missing && *lost_takes > 0 {
        *lost_takes -= 1;
        is_missing = false;
    }
    flag(&mut findings.lost, is_missing && !is_delivered);
    flag(&mut findings.unexpected, is_delivered && ops.sends.is_empty());
    flag(
        &mut findings.delivered_after_rejection,
        is_delivered && !ops.sends.is_empty() && is_rejected,
    );
    flag(&mut findings.unaccounted, is_missing && is_delivered);
    // A purge removes what was acknowledged before it began, and none of that may be delivered again.
    // It also frees their keys: each send under a key that may have come after it makes a new message [R34].
    let key_resets = purges.iter().filter(|purge| is_between_sends(ops, purge)).count();
    let accepted = ops.sends.iter().filter(|send| send.outcome != Outcome::NotStored);
    let sent_at = accepted.map(|send| end_ns(send)).max().filter(|_| is_stored).unwrap_or(u64::MAX);
    let purged_at = purges.iter().filter(|p| p.outcome == Outcome::Done && sent_at < p.invoked_ns);
    let purged_at = purged_at.map(|purge| end_ns(purge)).min().unwrap_or(u64::MAX);
    let has_receive_after =
        |time_ns: u64| ops.receives.iter().any(|receive| receive.invoked_ns > time_ns);
    flag(&mut findings.delivered_after_purge, has_receive_after(purged_at));
    let ids: BTreeSet<_> = ops.receives.iter().map(|receive| receive.id.as_deref()).collect();
    let is_keyed = ops.sends.iter().any(|send| send.key.is_some());
    let expects_one = is_keyed || ops.sends.len() == 1;
    // Settlements name no id, so they cannot be told apart among several messages with one body.
    let is_single = (key_resets == 0 && expects_one) || ids.len() <= 1;
    let acked_at = ops.acks.iter().filter(|ack| ack.outcome == Outcome::Done).map(|a| end_ns(a));
    let acked_at = acked_at.chain(ops.takes.iter().map(|take| end_ns(take))).min();
    flag(&mut findings.delivered_after_ack, is_single && acked_at.is_some_and(has_receive_after));

    flag(&mut findings.dedup_failed, ids.len() > 1 + key_resets && expects_one);
    flag(&mut findings.auto_acked_twice, ops.takes.len() > ids.len());
    flag(&mut findings.fence_regressed, has_fence_regression(&ops.receives));
    let intervals = lease_intervals(ops, bounds);
    flag(&mut findings.overlapping_leases, is_single && has_overlap(&intervals));
    let counts = &mut findings.counts;
    counts.sent += usize::from(is_stored);
    counts.delivered += ops.receives.len();
    counts.acked += usize::from(acked_at.is_some());
    counts.recovered += usize::from(is_delivered && !is_stored);
    counts.duplicated += usize::from(ids.len() > 1 && !expects_one);
    counts.lease_intervals += intervals.len();
}

/// Whether one send of a message may have come before a purge, and another one after the purge began.
fn is_between_sends(ops: &MessageOps<'_>, purge: &Line) -> bool {
    let is_after = |(index, first): (usize, &&Line)| {
        let mut others = ops.sends.iter().enumerate().filter(|(other, _)| *other != index);
        first.invoked_ns < end_ns(purge) && others.any(|(_, send)| end_ns(send) > purge.invoked_ns)
    };
    ops.sends.iter().enumerate().any(is_after)
}

/// Whether a purge may have removed a message for good. It has not if the message was sent again after it, and
/// no send ran beside it.
fn may_be_purged(ops: &MessageOps<'_>, purge: &Line) -> bool {
    let (earlier, later): (Vec<&Line>, Vec<&Line>) =
        ops.sends.iter().partition(|send| send.invoked_ns < end_ns(purge));
    let is_sent_again = later.iter().any(|send| send.outcome == Outcome::Stored);
    earlier.iter().any(|send| !is_sent_again || end_ns(send) > purge.invoked_ns)
}

fn has_fence_regression(receives: &[&Line]) -> bool {
    let pairs = receives.iter().enumerate().flat_map(|(index, a)| {
        receives
            .iter()
            .enumerate()
            .filter(move |(other, _)| *other != index)
            .map(move |(_, b)| (a, b))
    });
    pairs
        .filter(|(a, b)| a.id == b.id)
        .any(|(a, b)| a.fence == b.fence || (end_ns(a) < b.invoked_ns && a.fence > b.fence))
}

/// The time in which a lease was certainly held, and which lease: from the answer that gave or extended it to
/// the first settlement that could have ended it, or to its end, counted from before the request.
type LeaseInterval<'a> = (u64, u64, (Option<&'a str>, Option<i64>));

fn lease_intervals<'a>(ops: &MessageOps<'a>, bounds: Bounds) -> Vec<LeaseInterval<'a>> {
    let mut intervals = Vec::new();
    for receive in &ops.receives {
        let Some(lease_ms) = receive.lease_ms else { continue };
        let lease = (receive.id.as_deref(), receive.fence);
        let duration_ns = |ms: u64| ms * 1_000 * (1_000 - bounds.early_per_mille);
        let settlements = ops.settles.iter().filter(|s| s.fence == receive.fence);
        let (extends, releases): (Vec<&Line>, Vec<&Line>) =
            settlements.copied().partition(|settle| settle.op == Op::Extend);
        let released_at = releases.iter().map(|end| end.invoked_ns).min().unwrap_or(u64::MAX);
        // An extension may also shorten the lease.
        let shortened_to = |from: u64| {
            let later = extends.iter().filter(|extend| end_ns(extend) > from);
            later.map(|e| e.invoked_ns + duration_ns(e.lease_ms.unwrap_or(0))).min()
        };
        let mut add_interval = |line: &Line, ms: u64| {
            let (from, expires_at) = (end_ns(line), line.invoked_ns + duration_ns(ms));
            let to = expires_at.min(released_at).min(shortened_to(from).unwrap_or(u64::MAX));
            if from < to {
                intervals.push((from, to, lease));
            }
        };
        add_interval(receive, lease_ms);
        for extend in extends.iter().filter(|extend| extend.outcome == Outcome::Done) {
            add_interval(extend, extend.lease_ms.unwrap_or(0));
        }
    }
    intervals
}

fn has_overlap(intervals: &[LeaseInterval<'_>]) -> bool {
    intervals.iter().enumerate().any(|(index, (from, to, lease))| {
        let later = &intervals[index + 1..];
        later.iter().any(|(other_from, other_to, other)| {
            other != lease && from < other_to && other_from < to
        })
    })
}
