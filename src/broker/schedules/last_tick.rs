//! Works out what is known about the last tick of a schedule.

use super::timetable::Timetable;
use super::{ScheduleInfo, Schedules};
use crate::LastOutcome;
use tertulia_protocol::record::Schedule;

/// Returns whether a schedule is known to have had no tick until `now_ms`.
pub(super) fn has_never_ticked(schedule: &Schedule, now_ms: u64) -> bool {
    if schedule.active_since_ms != schedule.created_ms {
        // The earlier timing is not stored, but every tick is on a whole minute.
        return schedule.created_ms / 60_000 >= now_ms / 60_000;
    }
    latest_tick(schedule, now_ms).is_none()
}

/// Returns the latest tick until `at_ms` under the current timing.
fn latest_tick(schedule: &Schedule, at_ms: u64) -> Option<u64> {
    let tick_ms = Timetable::parse(&schedule.timing).ok()?.latest(at_ms)?;
    (!schedule.timing.paused && tick_ms > schedule.active_since_ms).then_some(tick_ms)
}

fn last_outcome(schedule: &Schedule, reported: Option<LastOutcome>, now_ms: u64) -> LastOutcome {
    let catch_up_ms = u64::from(schedule.timing.catch_up_seconds) * 1_000;
    match (reported, latest_tick(schedule, now_ms.saturating_sub(catch_up_ms))) {
        // The dispatcher was frozen for the whole catch-up period of a later tick.
        (Some(outcome), Some(tick_ms)) if outcome.at_ms < Some(tick_ms) => {
            LastOutcome::after_failover(tick_ms)
        }
        (Some(outcome), _) => outcome,
        (None, _) => LastOutcome::unreported(),
    }
}

impl Schedules {
    /// Sets the last outcome of schedules that belong to one queue or topic.
    pub(super) async fn add_last_outcomes(&self, infos: &mut [ScheduleInfo]) {
        let now_ms = self.ctx.clock.wall_ms();
        let mut ticked: Vec<&mut ScheduleInfo> = infos.iter_mut().collect();
        ticked.retain(|it| !has_never_ticked(&it.entry.value, now_ms));
        let Some(stream) = ticked.first().map(|it| it.entry.value.stream) else { return };
        let ids: Vec<_> = ticked.iter().map(|it| it.entry.record.generation).collect();

        let mut outcomes = self.outcomes.collect(stream, &ids).await.unwrap_or_default();
        for info in ticked {
            let reported = outcomes.remove(&info.entry.record.generation);
            info.last_outcome = last_outcome(&info.entry.value, reported, now_ms);
        }
    }

    pub(super) async fn with_last_outcome(&self, mut info: ScheduleInfo) -> ScheduleInfo {
        self.add_last_outcomes(std::slice::from_mut(&mut info)).await;
        info
    }
}
