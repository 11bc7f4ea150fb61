//! Derives the steps of a history from its seed.
//!
//! Each history enables a random subset of the features (Groce et al., "Swarm Testing", 2012). With
//! all of them at once, purges and consumers would rarely let a backlog reach a limit or expire.

mod concurrency;
mod holds;
mod messages;
mod objects;
mod sns;
mod sqs;

use super::step::{Call, Protocol, Step, USERS};
use super::topology::{Place, queue};
use crate::directed::UNTIL_HEALED_MS;
use crate::faults::{Fault, page_fault};
use common::fault_disk::Xorshift;
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Feature {
    Topics,
    Replay,
    Sqs,
    Sns,
    Policies,
    Legacy,
    Streams,
    Webhooks,
    Schedules,
    DeadLetterQueues,
    ShortRetention,
    Ttls,
    Delays,
    Groups,
    Keys,
    SizeLimits,
    DeliveryLimits,
    Quotas,
    Pauses,
    Idle,
    Grants,
    Reservations,
    Updates,
    Moves,
    Edits,
    Deletions,
    UserDeletions,
    Restores,
    Bursts,
    FullDisks,
    Restarts,
    Crashes,
    PageFaults,
    EndedHolds,
    Rushes,
}

/// Appends a few related steps.
type Action = fn(&mut Generator);

/// Each feature, the percentage of histories that have it, and the actions that it adds.
const FEATURES: &[(Feature, u64, &[Action])] = &[
    (Feature::Topics, 60, &[Generator::send]),
    (Feature::Replay, 20, &[Generator::replay]),
    (Feature::Sqs, 30, &[Generator::sqs_work, Generator::sqs_work, Generator::sqs_resend]),
    (Feature::Sns, 25, &[Generator::sns_configure]),
    (Feature::Policies, 25, &[Generator::change_policy, Generator::change_policy]),
    (Feature::Legacy, 10, &[Generator::legacy, Generator::legacy]),
    (Feature::Streams, 15, &[Generator::stream, Generator::websocket]),
    (Feature::Webhooks, 10, &[Generator::webhook]),
    (Feature::Schedules, 10, &[Generator::schedule]),
    (Feature::DeadLetterQueues, 60, &[Generator::fail_batch]),
    (Feature::ShortRetention, 50, &[Generator::long_wait]),
    (Feature::Ttls, 25, &[]),
    (Feature::Delays, 40, &[]),
    (Feature::Groups, 40, &[]),
    (Feature::Keys, 30, &[Generator::outlive_key]),
    (Feature::SizeLimits, 55, &[]),
    (Feature::DeliveryLimits, 20, &[]),
    (Feature::Quotas, 25, &[Generator::set_quotas]),
    (Feature::Pauses, 25, &[Generator::pause]),
    (Feature::Idle, 10, &[]),
    (Feature::Grants, 20, &[Generator::change_access]),
    (Feature::Reservations, 8, &[Generator::change_names]),
    (Feature::Updates, 35, &[Generator::update]),
    (
        Feature::Moves,
        45,
        &[Generator::move_or_redrive, Generator::move_or_redrive, Generator::move_task],
    ),
    (Feature::Edits, 30, &[Generator::edit, Generator::edit]),
    (Feature::Deletions, 35, &[Generator::delete, Generator::delete_safely]),
    (Feature::UserDeletions, 15, &[Generator::delete_user]),
    (Feature::Restores, 15, &[Generator::restore]),
    (Feature::Bursts, 4, &[]),
    (Feature::FullDisks, 25, &[Generator::fill_disk]),
    (Feature::Restarts, 20, &[Generator::restart, Generator::move_task]),
    (Feature::Crashes, 15, &[Generator::crash, Generator::interrupt_change]),
    (Feature::PageFaults, 20, &[Generator::damage_pages]),
    (Feature::EndedHolds, 10, &[Generator::end_hold]),
    (Feature::Rushes, 35, &[]),
];

struct Generator {
    rng: Xorshift,
    nodes: usize,
    features: Vec<Feature>,
    /// Dead letters go only to later queues.
    queues: Vec<Place>,
    topic: Place,
    /// The first is a link and the second is not. The third may be either.
    subscriptions: Vec<Place>,
    owner: &'static str,
    /// The user who owns at most subscriptions.
    guest: &'static str,
    next_number: u64,
    steps: Vec<Step>,
}

pub fn generate(seed: u64, nodes: usize) -> Vec<Step> {
    let mut generator = Generator {
        rng: Xorshift::new(seed),
        nodes,
        features: Vec::new(),
        queues: Vec::new(),
        topic: Place::new(),
        subscriptions: Vec::new(),
        owner: USERS[0],
        guest: USERS[1],
        next_number: 0,
        steps: Vec::new(),
    };
    let mut actions: Vec<Action> =
        vec![Generator::send, Generator::send, Generator::work, Generator::fail_batch];
    for (feature, percent, added) in FEATURES {
        if generator.chance(*percent) {
            generator.features.push(*feature);
            actions.extend(*added);
        }
    }
    if generator.has(Feature::Rushes) || (nodes > 1 && generator.chance(40)) {
        generator.prepare_for_rushes();
    }

    generator.choose_names();
    generator.create_all();
    if generator.has(Feature::Rushes) {
        // A rush costs as much as several other actions.
        for _ in 0..generator.pick(&[1, 1, 2]) {
            generator.act(&actions, &[0, 0, 4]);
            generator.rush();
        }
        generator.act(&actions, &[0, 3, 6]);
    } else {
        generator.send();
        generator.send();
        generator.act(&actions, &[8, 12, 20]);
    }

    if generator.has(Feature::ShortRetention) {
        generator.wait(&[0, 40, 70]);
    }
    generator.steps
}

impl Generator {
    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Appends one of `counts` random actions.
    fn act(&mut self, actions: &[Action], counts: &[usize]) {
        for _ in 0..self.pick(counts) {
            self.pick(actions)(self);
        }
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.rng.below(100) < percent
    }

    /// Returns `true` half of the time if the history has the feature.
    fn uses(&mut self, feature: Feature) -> bool {
        self.has(feature) && self.chance(50)
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.rng.below(values.len() as u64) as usize].clone()
    }

    /// Sets a field half of the time.
    fn maybe<T: Clone + Into<Value>>(&mut self, object: &mut Value, name: &str, values: &[T]) {
        if self.chance(50) {
            object[name] = self.pick(values).into();
        }
    }

    fn unique(&mut self, prefix: &str) -> String {
        self.next_number += 1;
        format!("{prefix}{}", self.next_number)
    }

    fn choose_names(&mut self) {
        let suffix = if self.has(Feature::Sqs) && self.has(Feature::Groups) { ".fifo" } else { "" };
        let count = self.pick(&[2, 2, 3]);
        self.queues = (0..count).map(|index| queue(&format!("q{index}{suffix}"))).collect();
        let name = match self.has(Feature::Legacy) {
            true => self.pick(&["exchange.t", "t"]),
            false if self.has(Feature::Sns) && self.has(Feature::Groups) => "t.fifo",
            false => "t",
        };
        self.topic = format!("topics/{name}");
        if self.has(Feature::Topics) {
            let count = self.pick(&[1, 2, 2, 3]);
            let path = |index| format!("{}/subscriptions/s{index}", self.topic);
            self.subscriptions = (0..count).map(path).collect();
        }
    }

    /// Picks a queue, usually the first, so that most steps meet the same messages.
    fn queue(&mut self) -> Place {
        if self.chance(50) { self.queues[0].clone() } else { self.pick(&self.queues.clone()) }
    }

    fn queue_or_topic(&mut self) -> Place {
        if self.has(Feature::Topics) && self.chance(65) { self.topic.clone() } else { self.queue() }
    }

    fn queue_or_subscription(&mut self) -> Place {
        if self.uses(Feature::Topics) {
            self.pick(&self.subscriptions.clone())
        } else {
            self.queue()
        }
    }

    /// Picks a place that consumers can receive from.
    fn source(&mut self) -> Place {
        let place = self.queue_or_subscription();
        if self.subscriptions.first() == Some(&place) { self.queue() } else { place }
    }

    fn any_place(&mut self) -> Place {
        if self.chance(35) { self.queue_or_topic() } else { self.queue_or_subscription() }
    }

    fn push(&mut self, call: Call) {
        self.steps.push(Step::Call(call));
    }

    fn call(&mut self, method: &'static str, place: &str, suffix: &str, body: Value) {
        self.push(Call::v1(method, place, suffix, body));
    }

    /// Appends a request of the owner whose path does not start with its place.
    fn call_path(&mut self, method: &'static str, path: &str, place: &str) {
        self.push(Call::new(Protocol::Http(method), path, place, Value::Null).by(self.owner));
    }

    fn wait(&mut self, choices: &[u64]) {
        let seconds = self.pick(choices);
        if seconds > 0 {
            self.steps.push(Step::Wait { seconds });
        }
    }

    fn long_wait(&mut self) {
        self.wait(&[15, 30, 50, 65]);
    }

    fn node(&mut self) -> usize {
        self.rng.below(self.nodes as u64) as usize
    }

    /// Leaves only a part of the reserve on some or all disks.
    fn fill_disk(&mut self) {
        let ms = self.pick(&[5_000, UNTIL_HEALED_MS, UNTIL_HEALED_MS]);
        let fill = |node| Fault::DiskFull { node, free_bytes: 240 << 20, ms };
        let faults = (self.node()..self.nodes).map(fill).collect();
        self.steps.push(Step::Inject(faults));
    }

    fn damage_pages(&mut self) {
        self.steps.push(Step::Inject(vec![page_fault(&mut self.rng, self.nodes)]));
    }

    fn restart(&mut self) {
        let node = self.node();
        self.steps.push(Step::Inject(vec![Fault::Restart { node }]));
    }

    fn crash(&mut self) {
        let node = self.node();
        let down_ms = self.pick(&[500, 4_000, 15_000]);
        let fault = if self.chance(30) {
            Fault::Kill { node, down_ms }
        } else {
            self.power_loss(node, down_ms)
        };
        self.steps.push(Step::Inject(vec![fault]));
    }

    /// The power fails in the middle of one of the next steps.
    fn power_loss(&mut self, node: usize, down_ms: u64) -> Fault {
        let operations = 1 + self.rng.below(20);
        Fault::PowerLoss { node, operations, tear_seed: self.rng.next(), down_ms }
    }

    /// Cuts the power between the steps of an operation that has several.
    fn interrupt_change(&mut self) {
        let node = self.node();
        let operations = 1 + self.rng.below(8);
        let fault = Fault::PowerLoss { node, operations, tear_seed: self.rng.next(), down_ms: 500 };
        self.steps.push(Step::Inject(vec![fault]));

        let changes: [Action; 7] = [
            Self::replay,
            Self::replay,
            Self::update,
            Self::delete,
            Self::delete_safely,
            Self::delete_user,
            Self::move_or_redrive,
        ];
        self.pick(&changes)(self);
    }
}
