//! The laws, judged over the lines of a history: what clients did, when it began and ended on one clock, and
//! what they were answered. Two operations are ordered only when one ended before the other began;
//! overlapping ones break no law.

use super::{Line, Op, Outcome};
use std::collections::{BTreeMap, BTreeSet};

/// The bounds that a history must keep.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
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
    pub doubled: BTreeSet<String>,
    /// C-FAIL: delivered although every send of it was refused for certain.
    pub refused_but_came: BTreeSet<String>,
    /// C-ACK: delivered by a receive that began after an acknowledgement was answered.
    pub back_after_ack: BTreeSet<String>,
    /// C-ATTEMPT: a later delivery whose fence is not above an earlier one's.
    pub fence_fell: BTreeSet<String>,
    /// C-LEASE: two clients held it at one time.
    pub held_twice: BTreeSet<String>,
    /// Delivered by a receive that began after the answer to a purge that removed it.
    pub back_after_purge: BTreeSet<String>,
    /// `auto_ack` gives a message at most once.
    pub taken_twice: BTreeSet<String>,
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
    pub holds: usize,
}

impl Findings {
    /// The names and members of the sets that are not empty.
    pub fn wrong(&self) -> Vec<(&'static str, &BTreeSet<String>)> {
        let all = [
            ("lost", &self.lost),
            ("unexpected", &self.unexpected),
            ("doubled", &self.doubled),
            ("refused_but_came", &self.refused_but_came),
            ("back_after_ack", &self.back_after_ack),
            ("fence_fell", &self.fence_fell),
            ("held_twice", &self.held_twice),
            ("back_after_purge", &self.back_after_purge),
            ("taken_twice", &self.taken_twice),
            ("unaccounted", &self.unaccounted),
            ("not_drained", &self.not_drained),
        ];
        all.into_iter().filter(|(_, set)| !set.is_empty()).collect()
    }
}

/// All operations on one message, which is identified by its queue and its body.
#[derive(Default)]
struct Story<'a> {
    sends: Vec<&'a Line>,
    receives: Vec<&'a Line>,
    acks: Vec<&'a Line>,
    takes: Vec<&'a Line>,
    /// Operations that end or change a lease: acks, releases, extensions.
    settles: Vec<&'a Line>,
}

fn ended(line: &Line) -> u64 {
    line.returned_ns.unwrap_or(u64::MAX)
}

/// Judges a history that ends with its queues drained.
pub fn judge(lines: &[Line], terms: Terms) -> Findings {
    let mut stories: BTreeMap<(&str, &str), Story<'_>> = BTreeMap::new();
    let mut purges: BTreeMap<&str, Vec<&Line>> = BTreeMap::new();
    let mut findings = Findings::default();
    // Receives with `auto_ack` whose answer was lost: each may have taken one message.
    let mut unseen: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut used, mut drained) = (BTreeSet::new(), BTreeSet::new());
    for line in lines {
        let queue = line.queue.as_deref().unwrap_or_default();
        match line.op {
            Op::Purge => purges.entry(queue).or_default().push(line),
            Op::Take if line.outcome == Outcome::Unknown => {
                *unseen.entry(queue).or_default() += 1;
            }
            Op::Drain => {
                let took = ended(line).saturating_sub(line.invoked_ns);
                if line.outcome == Outcome::Done && took <= terms.drain_ns {
                    drained.insert(queue);
                }
            }
            _ => {
                let story = stories.entry((queue, &line.message)).or_default();
                match line.op {
                    Op::Send => story.sends.push(line),
                    Op::Receive => story.receives.push(line),
                    Op::Take => {
                        story.receives.push(line);
                        story.takes.push(line);
                    }
                    Op::Ack => {
                        story.acks.push(line);
                        story.settles.push(line);
                    }
                    _ => story.settles.push(line),
                }
            }
        }
    }
    for ((queue, body), story) in &stories {
        if story.sends.iter().any(|send| send.outcome == Outcome::Stored) {
            used.insert(*queue);
        }
        let none = Vec::new();
        let unseen = unseen.entry(queue).or_default();
        tell(&mut findings, body, story, purges.get(queue).unwrap_or(&none), unseen, terms);
    }
    findings.not_drained = used.difference(&drained).map(|queue| (*queue).to_owned()).collect();
    findings
}

fn tell(
    findings: &mut Findings,
    body: &str,
    story: &Story<'_>,
    purges: &[&Line],
    unseen: &mut usize,
    terms: Terms,
) {
    let note = |set: &mut BTreeSet<String>, wrong: bool| {
        if wrong {
            set.insert(body.to_owned());
        }
    };
    let stored = story.sends.iter().any(|send| send.outcome == Outcome::Stored);
    let came = !story.receives.is_empty();
    let refused = story.sends.iter().all(|send| send.outcome == Outcome::NotStored);
    let purged = purges.iter().any(|purge| may_be_purged(story, purge));
    let mortal = story.sends.iter().any(|send| send.ttl_ms.is_some());
    let settled = !story.takes.is_empty();
    let settled = settled || story.acks.iter().any(|ack| ack.outcome != Outcome::Lost);
    let mut missing = stored && !settled && !purged && !mortal;
    if missing && *unseen > 0 {
        *unseen -= 1;
        missing = false;
    }
    note(&mut findings.lost, missing && !came);
    note(&mut findings.unexpected, came && story.sends.is_empty());
    note(&mut findings.refused_but_came, came && !story.sends.is_empty() && refused);
    note(&mut findings.unaccounted, missing && came);
    // A purge removes what was acknowledged before it began, and none of that may be delivered again.
    // It also frees their keys: each send under a key that may have come after it makes a new message [R34].
    let freed = purges.iter().filter(|purge| separates(story, purge)).count();
    let taken_in = story.sends.iter().filter(|send| send.outcome != Outcome::NotStored);
    let sent_at = taken_in.map(|send| ended(send)).max().filter(|_| stored).unwrap_or(u64::MAX);
    let gone_at = purges.iter().filter(|p| p.outcome == Outcome::Done && sent_at < p.invoked_ns);
    let gone_at = gone_at.map(|purge| ended(purge)).min().unwrap_or(u64::MAX);
    let after = |at: u64| story.receives.iter().any(|receive| receive.invoked_ns > at);
    note(&mut findings.back_after_purge, after(gone_at));
    let ids: BTreeSet<_> = story.receives.iter().map(|receive| receive.id.as_deref()).collect();
    let keyed = story.sends.iter().any(|send| send.key.is_some());
    let once = keyed || story.sends.len() == 1;
    // Settlements name no id, so they cannot be told apart among several messages with one body.
    let is_one = (freed == 0 && once) || ids.len() <= 1;
    let acked_at = story.acks.iter().filter(|ack| ack.outcome == Outcome::Done).map(|a| ended(a));
    let acked_at = acked_at.chain(story.takes.iter().map(|take| ended(take))).min();
    note(&mut findings.back_after_ack, is_one && acked_at.is_some_and(after));

    note(&mut findings.doubled, ids.len() > 1 + freed && once);
    note(&mut findings.taken_twice, story.takes.len() > ids.len());
    note(&mut findings.fence_fell, fence_fell(&story.receives));
    let holds = holds(story, terms);
    note(&mut findings.held_twice, is_one && overlap(&holds));
    let counts = &mut findings.counts;
    counts.sent += usize::from(stored);
    counts.delivered += story.receives.len();
    counts.acked += usize::from(acked_at.is_some());
    counts.recovered += usize::from(came && !stored);
    counts.duplicated += usize::from(ids.len() > 1 && !once);
    counts.holds += holds.len();
}

/// Whether one send of a message may have come before a purge, and another one after the purge began.
fn separates(story: &Story<'_>, purge: &Line) -> bool {
    let is_after = |(at, first): (usize, &&Line)| {
        let mut others = story.sends.iter().enumerate().filter(|(other, _)| *other != at);
        first.invoked_ns < ended(purge) && others.any(|(_, send)| ended(send) > purge.invoked_ns)
    };
    story.sends.iter().enumerate().any(is_after)
}

/// Whether a purge may have removed a message for good. It has not if the message was sent again after it, and
/// no send ran beside it.
fn may_be_purged(story: &Story<'_>, purge: &Line) -> bool {
    let (before, after): (Vec<&Line>, Vec<&Line>) =
        story.sends.iter().partition(|send| send.invoked_ns < ended(purge));
    let is_sent_again = after.iter().any(|send| send.outcome == Outcome::Stored);
    before.iter().any(|send| !is_sent_again || ended(send) > purge.invoked_ns)
}

fn fence_fell(receives: &[&Line]) -> bool {
    let pairs = receives.iter().enumerate().flat_map(|(at, a)| {
        receives.iter().enumerate().filter(move |(other, _)| *other != at).map(move |(_, b)| (a, b))
    });
    pairs
        .filter(|(a, b)| a.id == b.id)
        .any(|(a, b)| a.fence == b.fence || (ended(a) < b.invoked_ns && a.fence > b.fence))
}

/// The time in which a lease was certainly held, and which lease: from the answer that gave or extended it to
/// the first settlement that could have ended it, or to its end, counted from before the request.
type Hold<'a> = (u64, u64, (Option<&'a str>, Option<i64>));

fn holds<'a>(story: &Story<'a>, terms: Terms) -> Vec<Hold<'a>> {
    let mut holds = Vec::new();
    for receive in &story.receives {
        let Some(lease_ms) = receive.lease_ms else { continue };
        let which = (receive.id.as_deref(), receive.fence);
        let length = |ms: u64| ms * 1_000 * (1_000 - terms.early_per_mille);
        let of_it = story.settles.iter().filter(|s| s.fence == receive.fence);
        let (extends, ends): (Vec<&Line>, Vec<&Line>) =
            of_it.copied().partition(|settle| settle.op == Op::Extend);
        let over = ends.iter().map(|end| end.invoked_ns).min().unwrap_or(u64::MAX);
        // An extension may also shorten the lease.
        let shorter = |from: u64| {
            let later = extends.iter().filter(|extend| ended(extend) > from);
            later.map(|e| e.invoked_ns + length(e.lease_ms.unwrap_or(0))).min()
        };
        let mut hold = |line: &Line, ms: u64| {
            let (from, asked) = (ended(line), line.invoked_ns + length(ms));
            let to = asked.min(over).min(shorter(from).unwrap_or(u64::MAX));
            if from < to {
                holds.push((from, to, which));
            }
        };
        hold(receive, lease_ms);
        for extend in extends.iter().filter(|extend| extend.outcome == Outcome::Done) {
            hold(extend, extend.lease_ms.unwrap_or(0));
        }
    }
    holds
}

fn overlap(holds: &[Hold<'_>]) -> bool {
    holds.iter().enumerate().any(|(at, (from, to, which))| {
        let later = &holds[at + 1..];
        later.iter().any(|(f, t, other)| other != which && from < t && f < to)
    })
}
