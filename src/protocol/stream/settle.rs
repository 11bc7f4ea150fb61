//! Settling: the holder of a lease acknowledges, extends or releases a message.

use super::{Place, Stream, push_once};
use crate::crdt::dot::Dot;
use crate::lease::{Attempt, Death, Hold, Schedule, judge_settle};
use crate::message::envelope::DeathReason;
use crate::op::{
    Change, Closes, Reasons, ReleaseOutcome, ReplicaRefusal, SettleAction, SettleItem, SettleOp,
    SettleVote,
};
use crate::stream::held_ms;
use tertulia_base::ids::SubscriptionId;
use tertulia_base::rules::{Rule, rule_on};

/// A settlement under way.
pub(super) struct Settling<'a> {
    id: SubscriptionId,
    now_ms: u64,
    wall_ms: u64,
    reasons: &'a Reasons,
    /// Another replica reported it: this one was not asked for a vote.
    is_told: bool,
    changes: &'a mut Vec<Change>,
}

impl<'a> Settling<'a> {
    /// A settlement that other replicas have counted. It records no new death, so it needs no wall time.
    pub(super) fn of_repair(id: SubscriptionId, now_ms: u64, changes: &'a mut Vec<Change>) -> Self {
        static NONE: Reasons = Reasons::new();
        Self { id, now_ms, wall_ms: 0, reasons: &NONE, is_told: true, changes }
    }
}

impl Stream {
    /// Votes on a settlement, item by item, and remembers what it counted.
    ///
    /// # Errors
    /// [`ReplicaRefusal::Sealed`] when the stream is being deleted; [`ReplicaRefusal::NoReader`].
    pub fn settle(
        &mut self,
        op: &SettleOp,
        now_ms: u64,
        wall_ms: u64,
    ) -> Result<(Vec<SettleVote>, Vec<Change>), ReplicaRefusal> {
        self.open_for(Closes::All, op.header.record_version)?;
        if !self.has_reader(op.reader) {
            return Err(ReplicaRefusal::NoReader);
        }
        let mut changes = Vec::new();
        let mut votes = Vec::with_capacity(op.items.len());
        let (id, reasons) = (op.reader, &op.reasons);
        let is_told = false;
        let mut settling =
            Settling { id, now_ms, wall_ms, reasons, is_told, changes: &mut changes };
        for item in &op.items {
            let item = SettleItem { place: self.own_place(item.place), ..*item };
            let vote = self.judge_item(op.reader, &item, now_ms);
            if vote == SettleVote::Counted && !op.check_only {
                self.carry_out(&item, &mut settling);
            }
            votes.push(vote);
        }
        Ok((votes, changes))
    }

    fn judge_item(&self, id: SubscriptionId, item: &SettleItem, now_ms: u64) -> SettleVote {
        let dot = item.place.1;
        // A queue can record the ack of a message that never came here, in its context. A topic cannot, as
        // its context speaks for every reader; nor can a keyed message be recorded, as it has no identity
        // without its content [F1, F23]. A withdrawal is about a ballot, not a message.
        if !self.is_known(dot)
            && (self.is_topic()
                || (matches!(dot, Dot::Keyed(_)) && rule_on(Rule::UnseenIsNotSettled)))
            && item.action != SettleAction::Withdraw
        {
            return SettleVote::Lacking;
        }
        let open = self.is_open(id, dot);
        let settled = self.is_known(dot) && !open;
        // A lease that has lapsed cannot be extended while another message of its group goes first.
        if matches!(item.action, SettleAction::Extend { .. } | SettleAction::Renew { .. })
            && self.readers.get(&id).is_some_and(|reader| {
                let held = reader.attempts.get(&dot).is_some_and(|it| it.attempt.is_held(now_ms));
                !held && reader.is_blocked(item.place, self.marks.get(&dot), now_ms)
            })
        {
            return SettleVote::Lost;
        }
        let reader = self.readers.get(&id);
        let has_moved = || reader.is_some_and(|reader| reader.may_have_moved_after(item));
        if settled && item.action == SettleAction::Ack && has_moved() {
            return SettleVote::Lost;
        }
        let last = if settled {
            reader.and_then(|it| it.outlived.get(dot))
        } else {
            self.attempt(id, dot)
        };
        judge_settle(last, open, settled, item, now_ms)
    }

    fn carry_out(&mut self, item: &SettleItem, settling: &mut Settling<'_>) {
        match item.action {
            SettleAction::Ack => {
                // A message that was never delivered has no earlier holder.
                let is_noted =
                    |it: &&Attempt| it.death.is_some() || (it.is_move && item.receive_count > 0);
                let moved = self.attempt(settling.id, item.place.1).filter(is_noted).copied();
                self.finish(item.place, settling);
                if let (Some(moved), Some(reader)) = (moved, self.readers.get_mut(&settling.id)) {
                    reader.note_moved(moved, settling.now_ms, settling.changes);
                }
            }
            SettleAction::Reschedule { .. } => {
                let counts = (item.receive_count, item.failure_count);
                self.overwrite(item, Hold::Released { ready_ms: 0 }, counts, None, settling);
            }
            SettleAction::Remove => self.finish(item.place, settling),
            SettleAction::Extend { duration_ms } | SettleAction::Renew { duration_ms } => {
                let mut until_ms = settling.now_ms.saturating_add(held_ms(duration_ms));
                if matches!(item.action, SettleAction::Renew { .. })
                    && rule_on(Rule::RenewalsNeverShorten)
                    && let Some(last) = self.same_attempt(settling.id, item)
                    && let Hold::Leased { until_ms: before_ms } = last.hold
                {
                    until_ms = until_ms.max(before_ms);
                }
                let counts = (item.receive_count, item.failure_count);
                self.overwrite(item, Hold::Leased { until_ms }, counts, None, settling);
            }
            SettleAction::Release { outcome, delay_ms } => {
                self.release(item, outcome, delay_ms, settling);
            }
            SettleAction::Withdraw => self.withdraw(item, settling),
            SettleAction::Redrive => self.redrive(item.place, settling),
        }
    }

    /// Settles a message for a reader, for ever: its dot stays in the context as the tombstone. The message
    /// is dropped when no reader has it open.
    pub(super) fn finish(&mut self, place: Place, settling: &mut Settling<'_>) {
        let (id, dot) = (settling.id, place.1);
        if !matches!(dot, Dot::Keyed(_)) && self.context.insert(dot) {
            push_once(settling.changes, Change::PutMeta);
        }
        let mark = self.marks.get(&dot).copied();
        let Some(reader) = self.readers.get_mut(&id) else { return };
        if !reader.close(dot, u64::from(self.sizes.get(dot))) {
            return;
        }
        reader.unseat(place);
        if let Some(ends_ms) = mark.and_then(|mark| mark.ends_ms(reader.offset)) {
            reader.ends.remove(&(ends_ms, dot));
        }
        if let Some(live) = reader.attempts.remove(&dot) {
            if live.has_row {
                settling.changes.push(Change::DeleteAttempt(id, dot));
            }
            if live.has_reason {
                settling.changes.push(Change::DeleteReason(id, dot));
            }
            reader.leave_grant(live.grant, settling.changes);
            if settling.is_told {
                reader.outlived.keep(live.attempt, settling.now_ms);
                if live.attempt.may_live_on() {
                    reader.note_moved(live.attempt, settling.now_ms, settling.changes);
                }
            }
        }
        if let Some(next) = reader.leave_group(place, mark.as_ref()) {
            reader.seat(next, None, self.marks.get(&next.1), settling.now_ms);
        }
        if id != SubscriptionId::QUEUE {
            settling.changes.push(Change::DeleteOpen(id, place));
        }
        self.drop_if_settled(place, settling.changes);
    }

    /// Drops a message that no reader has open [R36].
    pub(super) fn drop_if_settled(&mut self, place: Place, changes: &mut Vec<Change>) {
        let dot = place.1;
        if self.readers.values().any(|reader| reader.open.contains(dot)) {
            return;
        }
        if self.sizes.remove(dot) > 0 {
            self.holes.remove(&place);
            changes.push(Change::DeleteMessage(place));
        }
        if self.marks.remove(&dot).is_some() {
            changes.push(Change::DeleteMark(dot));
        }
    }

    fn release(
        &mut self,
        item: &SettleItem,
        outcome: ReleaseOutcome,
        delay_ms: Option<u64>,
        settling: &mut Settling<'_>,
    ) {
        let same = self.same_attempt(settling.id, item);
        if same.is_some_and(|last| !matches!(last.hold, Hold::Leased { .. })) {
            return;
        }
        let rules = self.readers[&settling.id].rules;
        let failures = item.failure_count + u32::from(outcome != ReleaseOutcome::HandedBack);
        let was_dead = same.and_then(|last| last.death);
        let reason = match outcome {
            ReleaseOutcome::Poison => Some(DeathReason::Poison),
            ReleaseOutcome::Failed if rules.is_too_many(failures) => Some(DeathReason::MaxFailures),
            ReleaseOutcome::Failed | ReleaseOutcome::HandedBack => None,
        };
        let new = reason.map(|reason| Death { reason, died_ms: settling.wall_ms });
        let death = was_dead.or(new);
        let pause_ms = delay_ms.unwrap_or_else(|| match (outcome, same) {
            (ReleaseOutcome::Failed, Some(last)) => rules.backoff_ms(failures, &last),
            _ => 0,
        });
        let hold = if death.is_some() {
            Hold::Dead
        } else {
            Hold::Released { ready_ms: settling.now_ms.saturating_add(pause_ms) }
        };
        self.overwrite(item, hold, (item.receive_count, failures), death, settling);
        // A dead message that is leased and fails again keeps the reason of its death.
        if outcome != ReleaseOutcome::HandedBack && was_dead.is_none() {
            self.explain(item, settling);
        }
    }

    /// Stores why the message failed, if its holder gives a reason; else the last reason stays.
    fn explain(&mut self, item: &SettleItem, settling: &mut Settling<'_>) {
        let (id, dot) = (settling.id, item.place.1);
        let Some(reason) = settling.reasons.get(&(dot, item.counter)) else { return };
        let reader = self.readers.get_mut(&id);
        if let Some(live) = reader.and_then(|reader| reader.attempts.get_mut(&dot)) {
            live.has_reason = true;
            settling.changes.push(Change::PutReason(id, dot, reason.clone()));
        }
    }

    /// Undoes a grant as if it had never been made; if it has not arrived here yet, it will be refused. A
    /// lease that was extended stays: a retry of its keyed request has handed the message out [F26, G3].
    fn withdraw(&mut self, item: &SettleItem, settling: &mut Settling<'_>) {
        let same = self.same_attempt(settling.id, item);
        if same.is_some_and(|last| matches!(last.hold, Hold::Leased { .. })) {
            let reader = self.readers.get(&settling.id);
            let live = reader.and_then(|reader| reader.attempts.get(&item.place.1));
            if live.is_some_and(|live| !live.is_extended) {
                self.undo_grant(settling.id, item.place, settling.now_ms, settling.changes);
            }
        } else if let Some(reader) = self.readers.get_mut(&settling.id) {
            reader.refuse_up_to(item.counter, settling.changes);
        }
    }

    fn redrive(&mut self, place: Place, settling: &mut Settling<'_>) {
        let (id, dot, now_ms) = (settling.id, place.1, settling.now_ms);
        let mark = self.marks.get(&dot).copied();
        let Some(reader) = self.readers.get_mut(&id) else { return };
        if !reader.attempts.contains_key(&dot) {
            return;
        }
        reader.unseat(place);
        if let Some(live) = reader.attempts.get_mut(&dot) {
            // The lease has run out here, but other replicas may have extended it [R29].
            if matches!(live.attempt.hold, Hold::Leased { .. }) {
                live.attempt = live.attempt.without_holder();
            }
            live.attempt.hold = Hold::Released { ready_ms: now_ms };
            live.attempt.death = None;
            live.attempt.failure_count = 0;
            live.attempt.redrives += 1;
            live.attempt.redriven_ms = settling.wall_ms;
            live.attempt.changed_ms = now_ms.cast_signed();
            live.attempt.is_move = false;
            live.has_row = true;
            settling.changes.push(Change::PutAttempt(id, dot, live.attempt));
            if std::mem::take(&mut live.has_reason) {
                settling.changes.push(Change::DeleteReason(id, dot));
            }
            let grant = live.grant.take();
            reader.leave_grant(grant, settling.changes);
        }
        if let Some(mark) = &mark {
            reader.join_group(place, mark);
        }
        self.reseat(id, place, now_ms);
    }

    fn same_attempt(&self, id: SubscriptionId, item: &SettleItem) -> Option<Attempt> {
        let last = self.attempt(id, item.place.1).copied();
        last.filter(|last| last.counter == item.counter && last.requester == item.requester)
    }

    /// Changes an attempt, and gives it a row of its own: the grant's row is shared with messages that have
    /// not changed.
    pub(super) fn overwrite(
        &mut self,
        item: &SettleItem,
        hold: Hold,
        (receive_count, failure_count): (u32, u32),
        death: Option<Death>,
        settling: &mut Settling<'_>,
    ) {
        let SettleItem { place, requester, counter, .. } = *item;
        let (id, dot) = (settling.id, place.1);
        let last = self.attempt(id, dot).copied();
        let kept = last.filter(|_| matches!(hold, Hold::Leased { .. })).and_then(|it| it.death);
        let mut attempt = Attempt {
            receive_count,
            failure_count,
            death: death.or(kept),
            ..Attempt::new(place, requester, counter, hold).following(last.as_ref())
        };
        if let SettleAction::Reschedule { from_ms, delay_ms } = item.action {
            attempt.schedule = Some(Schedule { fence: counter, from_ms, delay_ms });
        }
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.top = reader.top.max(counter);
            attempt = reader.dated(attempt, settling.now_ms);
        }
        if last.is_none_or(|last| last.counter != counter) {
            // This replica missed the grant: the attempt begins here with what follows it.
            self.begin(id, attempt, None, settling.now_ms, settling.changes);
            return;
        }
        let Some(reader) = self.readers.get_mut(&id) else { return };
        reader.unseat(place);
        reader.goes_out(&attempt, self.marks.get(&dot), settling.now_ms);
        let Some(live) = reader.attempts.get_mut(&dot) else { return };
        live.attempt = attempt;
        (live.has_row, live.is_extended) = (true, true);
        settling.changes.push(Change::PutAttempt(id, dot, attempt));
        if !matches!(hold, Hold::Leased { .. }) {
            live.displaced = None;
            let grant = live.grant.take();
            reader.leave_grant(grant, settling.changes);
        }
        self.reseat(id, place, settling.now_ms);
    }
}
