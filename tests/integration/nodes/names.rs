//! Names, rights and credentials of three whole nodes: what is made through one node is there through any
//! other, one of many clients makes a name, and a right that was revoked can be used nowhere.
#![allow(clippy::unwrap_used)]

mod gate;
mod rules;

use super::common::eventually::eventually;
use super::common::one::{HERE, PASSWORD};
use super::common::whole::Cluster;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;
use tertulia_base::ids::SessionId;
use tertulia_base::limits::OPERATION_TIME;
use tertulia_base::names::UserName;
use tertulia_broker::access::rights::right_name;
use tertulia_broker::cluster::{NodeLiveness, NodeRole};
use tertulia_broker::messages::stats::{CopyState, QueueStats};
use tertulia_broker::{
    Action, Broker, Caller, Deleted, Durability, Messages, Outcome, OutgoingMessage, Owned,
    QueueChange, ReceiveRequest, Refusal, SendStatus, SessionTerms, Settlement, Source,
    SubscriptionChange, TopicChange, UserPatch, Verdict, etag,
};
use tertulia_metadata::{Draft, Forgetting};
use tertulia_protocol::message::envelope::Body;
use tertulia_protocol::record::{Ending, Kind, Queue, RecordKey, RecordState, Right, Start, Value};
use tertulia_store::Table;

impl Cluster {
    fn broker(&self, at: usize) -> &Broker {
        self.node(at).broker()
    }

    async fn register(&self, at: usize, name: &str) {
        self.broker(at).access.register(None, HERE, name, PASSWORD).await.unwrap();
    }

    /// Logs in through one node.
    async fn token(&self, at: usize, name: &str) -> String {
        let terms = SessionTerms { ttl_seconds: 600, bound: false };
        let new = self.broker(at).access.log_in(name, PASSWORD, terms, HERE).await.unwrap();
        new.token.as_str().to_owned()
    }

    /// Authenticates a token at a node, as a request does.
    async fn with(&self, at: usize, token: &str) -> Result<Caller, Refusal> {
        self.broker(at).access.authenticate_bearer(token, HERE).await
    }

    /// Makes so many queues that a node which was away hears of the last ones late.
    async fn put_many(&self, by: &Caller) {
        for n in 0..60 {
            let queue = format!("q{n}");
            self.broker(0).objects.put_queue(by, &queue, QueueChange::default()).await.unwrap();
        }
    }

    /// Sends one message through a node, as a request does.
    async fn send(&self, at: usize, token: &str, queue: &str) -> Result<(), Refusal> {
        let by = self.with(at, token).await?;
        self.send_by(at, &by, queue).await
    }

    /// Sends one message for a caller that is authenticated already.
    async fn send_by(&self, at: usize, by: &Caller, queue: &str) -> Result<(), Refusal> {
        let broker = self.broker(at);
        let message = vec![OutgoingMessage::of(Body::Text("hello".into()))];
        let sent =
            broker.messages.send(by, queue, message, Durability::Quorum, None).await?.remove(0);
        match sent.status {
            SendStatus::Stored { .. } => Ok(()),
            SendStatus::Failed(refusal) => Err(refusal),
            SendStatus::Unknown(_) => Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown }),
        }
    }
}

impl Cluster {
    /// Waits until something can be seen at a node.
    async fn eventually(&self, at: usize, mut seen: impl AsyncFnMut(&Broker) -> bool) {
        let seen = async || seen(self.broker(at)).await;
        eventually("it is known here", Duration::from_secs(30), seen).await;
    }

    /// The first statistics in which just `absent` replicas are unreachable: a slow one counts as such, too.
    async fn stats(&self, at: usize, by: &Caller, absent: usize) -> QueueStats {
        let mut last = None;
        let others_answer = async |broker: &Broker| {
            let queue = broker.objects.get_queue(by, "jobs").await.unwrap();
            let stats = broker.messages.queue_stats(&queue).await.unwrap();
            let silent = stats.replicas.iter().filter(|it| it.1 == CopyState::Unreachable).count();
            last = Some(stats);
            silent == absent
        };
        self.eventually(at, others_answer).await;
        last.unwrap()
    }
}

fn cut_off<T>(answer: Result<T, Refusal>) {
    assert!(matches!(answer, Err(Refusal::NotEnoughReplicas { .. })), "{:?}", answer.err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g10_what_is_made_through_one_node_is_there_through_any_other() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(1, "ana").await;
    for at in 0..3 {
        let by = cluster.with(at, &token).await.unwrap();
        let queue = format!("q{at}");
        cluster.broker(at).objects.put_queue(&by, &queue, QueueChange::default()).await.unwrap();
        for other in 0..3 {
            cluster.send(other, &token, &queue).await.unwrap();
        }
        let other = (at + 1) % 3;
        let mut got = 0;
        while got < 3 {
            // One receive may bring fewer: the dispatcher may still lack what a majority has. But it is
            // never empty while a message is there.
            let request = ReceiveRequest { max_messages: 10, ..ReceiveRequest::default() };
            let source = Source::Queue(&queue);
            let came =
                cluster.broker(other).messages.receive(&by, source, request, || {}).await.unwrap();
            assert!(!came.is_empty(), "{got} of 3 came");
            got += came.len();
        }
        assert_eq!(got, 3);
    }
}

/// Found by the simulation: a session that was made at a node whose clock was 17 hours behind had ended for
/// all others, and users logged in again until they were refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f24_a_wall_clock_that_is_days_off_ends_no_session_and_stops_no_send() {
    const DAY_MS: i64 = 86_400_000;
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let before = cluster.token(0, "ana").await;
    let by = cluster.with(0, &before).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    for (off_ms, said) in [(-2 * DAY_MS, "s behind the time"), (2 * DAY_MS, "s ahead of the time")]
    {
        cluster.clocks[1].set_wall_off(off_ms);
        let is_told = async |broker: &Broker| {
            broker.cluster.own_problems().iter().any(|problem| problem.contains(said))
        };
        cluster.eventually(1, is_told).await;
        let there = cluster.token(1, "ana").await;
        for (at, token) in (0..3).flat_map(|at| [(at, &before), (at, &there)]) {
            cluster.send(at, token, "q").await.unwrap();
        }
        cluster.broker(1).access.sweep().await.unwrap();
    }
    cluster.with(0, &before).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g9_one_of_many_concurrent_creations_of_a_name_succeeds() {
    let cluster = Cluster::start().await;
    // The first user administers the cluster, and may do what owners may.
    cluster.register(0, "root").await;
    let mut tokens = Vec::new();
    for at in 0..3 {
        let name = format!("user{at}");
        cluster.register(at, &name).await;
        tokens.push(cluster.token(at, &name).await);
    }
    for round in 0..8 {
        let name = format!("q{round}");
        let made = (0..9).map(|n| {
            let (cluster, name, token) = (&cluster, &name, &tokens[n % 3]);
            async move {
                let by = cluster.with(n % 3, token).await.unwrap();
                (
                    n % 3,
                    cluster
                        .broker(n % 3)
                        .objects
                        .put_queue(&by, name, QueueChange::default())
                        .await,
                )
            }
        });
        let (mut owners, mut created) = (BTreeSet::new(), 0);
        for (who, made) in join_all(made).await {
            match made {
                Ok((is_new, _)) => {
                    owners.insert(who);
                    created += u32::from(is_new);
                }
                Err(Refusal::NameTaken { .. }) => {}
                Err(other) => panic!("{other}"),
            }
        }
        assert_eq!((owners.len(), created), (1, 1), "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g9_many_users_of_one_name_are_one_and_one_becomes_administrator() {
    let cluster = Cluster::start().await;
    let registered = (0..6).map(|n| {
        let broker = cluster.broker(n % 3);
        broker.access.register(None, HERE, "ana", PASSWORD)
    });
    let made = join_all(registered).await.into_iter().filter(Result::is_ok).count();
    assert_eq!(made, 1);
    let others = (0..3).map(|n| async move { format!("user{n}") });
    for (at, name) in join_all(others).await.into_iter().enumerate() {
        cluster.register(at, &name).await;
    }
    for at in 0..3 {
        assert_eq!(cluster.node(at).registers().catalog().count_admins(), 1, "node {at}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g11_an_ended_session_or_revoked_grant_is_refused_on_every_node() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    cluster.register(1, "eva").await;
    let (ana, eva) = (cluster.token(0, "ana").await, cluster.token(1, "eva").await);
    let by = cluster.with(2, &ana).await.unwrap();
    cluster.broker(2).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    for at in 0..3 {
        assert!(matches!(cluster.send(at, &eva, "q").await, Err(Refusal::Forbidden { .. })));
        let grant = BTreeSet::from([Right::Send]);
        cluster.broker(at).objects.put_grant(&by, "q", "eva", grant).await.unwrap();
        for other in 0..3 {
            cluster.send(other, &eva, "q").await.unwrap();
        }
        cluster.broker((at + 1) % 3).objects.delete_grant(&by, "q", "eva").await.unwrap();
    }
    let of_eva = cluster.with(0, &eva).await.unwrap();
    cluster.broker(0).access.log_out_current(&of_eva).await.unwrap();
    for at in 0..3 {
        assert_eq!(cluster.with(at, &eva).await.err(), Some(Refusal::Unauthenticated));
    }
    // Disabling a user ends the user's sessions, through every node at once.
    let second = cluster.token(1, "eva").await;
    let admin = cluster.with(0, &ana).await.unwrap();
    let patch = UserPatch { disabled: Some(true), ..UserPatch::default() };
    cluster.broker(0).access.update_user(&admin, "eva", patch, None).await.unwrap();
    for at in 0..3 {
        assert_eq!(cluster.with(at, &second).await.err(), Some(Refusal::Unauthenticated));
    }
    assert_eq!(right_name(Right::Send), "send");
}

/// [F3] A revocation waits for a member that is away, as long as that one might still believe its copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f3_a_revocation_waits_for_a_member_that_is_away() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    cluster.stop_node(2).await;
    let began = std::time::Instant::now();
    cluster.broker(0).access.log_out_current(&by).await.unwrap();
    let least = tertulia_base::limits::FRESH_TIME;
    assert!(began.elapsed() >= least, "{:?}", began.elapsed());
    assert_eq!(cluster.with(1, &token).await.err(), Some(Refusal::Unauthenticated));
    cluster.start_node(2).await;
    // Node 2 knows the session, and has not heard of its end: it asks before it believes its copy.
    assert_eq!(cluster.with(2, &token).await.err(), Some(Refusal::Unauthenticated));
}

/// [F3] A request that finds the right revoked already waits as long: the first one may still be waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f3_a_repeated_revocation_waits_as_long_as_the_first() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    cluster.register(0, "eva").await;
    let (token, other) = (cluster.token(0, "ana").await, cluster.token(0, "ana").await);
    let owner = cluster.with(0, &other).await.unwrap();
    cluster.broker(0).objects.put_queue(&owner, "q", QueueChange::default()).await.unwrap();
    cluster.broker(0).objects.put_grant(&owner, "q", "eva", [Right::Send]).await.unwrap();
    let both = [cluster.with(0, &token).await.unwrap(), cluster.with(1, &token).await.unwrap()];
    cluster.stop_node(2).await;
    let timed = async |work: &mut (dyn Future<Output = Result<(), Refusal>> + Unpin)| {
        let began = std::time::Instant::now();
        work.await.unwrap();
        began.elapsed()
    };
    let mut first = Box::pin(cluster.broker(0).access.log_out_current(&both[0]));
    let mut second = Box::pin(cluster.broker(1).access.log_out_current(&both[1]));
    let mut revoke = Box::pin(cluster.broker(0).objects.delete_grant(&owner, "q", "eva"));
    let took = tokio::join!(timed(&mut first), timed(&mut second), timed(&mut revoke));
    let again =
        timed(&mut Box::pin(cluster.broker(1).objects.delete_grant(&owner, "q", "eva"))).await;
    let least = tertulia_base::limits::FRESH_TIME;
    assert!(
        [took.0, took.1, took.2, again].iter().all(|took| *took >= least),
        "{took:?} {again:?}"
    );
}

/// [G11] A new password waits for a member that is away once, and not again for each session that it ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g11_a_new_password_is_answered_in_time_and_holds_though_a_member_is_away() {
    const CHANGED: &str = "another horse battery";
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let (token, other) = (cluster.token(0, "ana").await, cluster.token(1, "ana").await);
    let by = cluster.with(0, &token).await.unwrap();
    cluster.stop_node(2).await;
    let (password, current_password) = (Some(CHANGED.to_owned()), Some(PASSWORD.to_owned()));
    let patch = UserPatch { password, current_password, ..UserPatch::default() };
    let began = std::time::Instant::now();
    cluster.broker(0).access.update_user(&by, "ana", patch, None).await.unwrap();
    assert!(began.elapsed() < OPERATION_TIME, "{:?}", began.elapsed());
    cluster.start_node(2).await;
    // Node 2 knows the old password, and asks before it believes its copy.
    for at in [2, 1, 0] {
        assert_eq!(cluster.with(at, &other).await.err(), Some(Refusal::Unauthenticated));
        let log_in = async |password| {
            let terms = SessionTerms { ttl_seconds: 600, bound: false };
            cluster.broker(at).access.log_in("ana", password, terms, HERE).await.map(|_| ())
        };
        assert_eq!(log_in(PASSWORD).await, Err(Refusal::BadCredentials));
        assert_eq!(log_in(CHANGED).await, Ok(()));
    }
}

/// [R42] A node that hears from no other one stops believing what it knows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r42_a_node_that_is_cut_off_fails_closed() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(2, &token).await.unwrap();
    cluster.broker(2).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    // The node has heard nothing of late, but the others are there: it is catching up, not cut off.
    // It may hear from them between the step of its clock and the look.
    let catches_up = async || {
        cluster.clocks[2].advance_ms(6_000);
        cluster.node(2).registers().is_catching_up()
    };
    eventually("it is catching up", Duration::from_secs(5), catches_up).await;
    cluster.stop_node(0).await;
    cluster.stop_node(1).await;
    cluster.clocks[2].advance_ms(6_000);
    let knows = async || !cluster.node(2).registers().is_catching_up();
    eventually("it sees that they are gone", Duration::from_secs(10), knows).await;
    cut_off(cluster.with(2, &token).await);
    cut_off(cluster.broker(2).objects.get_queue(&by, "q").await);
    // A name that it does not know is not said to be absent either.
    cut_off(cluster.broker(2).objects.get_queue(&by, "other").await);
    let put = cluster.broker(2).objects.put_queue(&by, "r", QueueChange::default()).await;
    assert_eq!(put.err(), Some(Refusal::NotEnoughReplicas { outcome: Outcome::NotStored }));
    cluster.start_node(0).await;
    // Its connection to the other node is back within the pause between two attempts.
    let serves = async || cluster.with(2, &token).await.is_ok();
    eventually("it serves again", Duration::from_secs(10), serves).await;
    cluster.broker(2).objects.put_queue(&by, "r", QueueChange::default()).await.unwrap();
}

/// [R41] A node that was away is told what it missed, and asks the homes until then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_a_node_that_was_away_says_no_only_after_it_asked() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(1, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    // The node is asked at once. It may have been told everything before that once, but not three times.
    for away in 0..3 {
        cluster.stop_node(2).await;
        for n in 0..20 {
            let name = format!("q{away}-{n}");
            cluster
                .broker(n % 2)
                .objects
                .put_queue(&by, &name, QueueChange::default())
                .await
                .unwrap();
        }
        cluster.start_node(2).await;
        cluster.send_by(2, &by, &format!("q{away}-7")).await.unwrap();
    }
    let catalog = cluster.node(2).registers().catalog().clone();
    let mut changed = catalog.changed();
    let all = async {
        while catalog.streams().len() < 60 {
            changed.changed().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(20), all).await.expect("it is told the rest");
}

/// [R41] A node that was away does not call an API key or a session absent either: a user who revokes one
/// through it would believe that it cannot be used any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_what_is_revoked_by_its_id_is_looked_for_elsewhere() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let by = cluster.with(0, &cluster.token(1, "ana").await).await.unwrap();
    let terms = SessionTerms { ttl_seconds: 600, bound: false };
    // The node is asked at once. It may have been told everything before that once, but not three times.
    for _ in 0..3 {
        cluster.stop_node(2).await;
        let mut keys = Vec::new();
        for _ in 0..20 {
            keys.push(
                cluster.broker(0).access.create_api_key(&by, "ci", None, None).await.unwrap(),
            );
        }
        let session = cluster.broker(1).access.log_in("ana", PASSWORD, terms, HERE).await.unwrap();
        cluster.start_node(2).await;
        let (key, made) = keys.swap_remove(7);
        let ids = (made.id.to_string(), session.session.id.to_string());
        let ended = tokio::join!(
            cluster.broker(2).access.delete_api_key(&by, &ids.0),
            cluster.broker(2).access.delete_session(&by, &ids.1),
        );
        assert_eq!(ended, (Ok(()), Ok(())));
        for token in [&key, &session.token] {
            let used = cluster.with(0, token.as_str()).await;
            assert_eq!(used.err(), Some(Refusal::Unauthenticated));
        }
    }
    let none = cluster.broker(2).access.delete_session(&by, &SessionId([7; 16]).to_string()).await;
    assert_eq!(none, Err(Refusal::SessionNotFound));
}

/// [R41] A node that was away does not take a receipt or an id for one of an earlier queue of that name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_a_node_that_was_away_knows_what_was_received_elsewhere() {
    // A node hears of names in the order of their hashes: of this one last.
    let jobs = "jobs228";
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, jobs, QueueChange::default()).await.unwrap();
    cluster.stop_node(2).await;
    cluster.put_many(&by).await;
    cluster.broker(0).objects.delete_queue(&by, jobs, Messages::Discard, None).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, jobs, QueueChange::default()).await.unwrap();
    for _ in 0..2 {
        cluster.send(0, &token, jobs).await.unwrap();
    }
    let request = ReceiveRequest { max_messages: 2, ..ReceiveRequest::default() };
    let source = Source::Queue(jobs);
    let got = cluster.broker(0).messages.receive(&by, source, request, || {}).await.unwrap();
    cluster.start_node(2).await;
    let here = cluster.broker(2);
    let ack = Settlement::new(got[0].receipt.clone().unwrap(), Action::Ack);
    let (settled, seen) = tokio::join!(
        here.messages.settle(&by, source, vec![ack]),
        here.messages.get_message(&by, source, &got[1].id),
    );
    assert!(matches!(settled.unwrap()[..], [Verdict::Done { .. }]));
    assert_eq!(seen.unwrap().id, got[1].id);
}

/// [R41] A node that was away refuses nothing because of what was there before: a name that came free, a
/// version that was replaced, a queue that a user owned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_a_node_that_was_away_refuses_by_nothing_that_is_past() {
    // A node hears of names in the order of their hashes: of these last.
    let (eva, leo, jobs, old) = ("eva211", "leo52", "jobs228", "old21");
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    cluster.register(0, eva).await;
    cluster.register(0, leo).await;
    let by = cluster.with(0, &cluster.token(0, "ana").await).await.unwrap();
    let leos = cluster.with(0, &cluster.token(0, leo).await).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, jobs, QueueChange::default()).await.unwrap();
    cluster.broker(0).objects.put_queue(&leos, old, QueueChange::default()).await.unwrap();
    cluster.stop_node(2).await;
    cluster.put_many(&by).await;
    cluster.broker(0).objects.delete_user(&by, eva, Owned::Refuse, None).await.unwrap();
    cluster.broker(0).objects.delete_queue(&by, old, Messages::Discard, None).await.unwrap();
    let lease =
        |lease_seconds| QueueChange { lease_seconds: Some(lease_seconds), ..Default::default() };
    let changed = cluster.broker(0).objects.update_queue(&by, jobs, lease(7), None).await.unwrap();
    let read = etag(&changed.record);
    cluster.start_node(2).await;
    let here = cluster.broker(2);
    let update = here.objects.update_queue(&by, jobs, lease(8), Some(&read));
    let answers = tokio::join!(
        update,
        here.objects.delete_user(&by, leo, Owned::Refuse, None),
        here.access.register(None, HERE, eva, PASSWORD),
    );
    assert!(answers.0.is_ok(), "{:?}", answers.0.err());
    assert_eq!(answers.1, Ok(()));
    assert!(answers.2.is_ok(), "{:?}", answers.2.err());
}

/// [R40] A user that a node has not heard of yet is not gone: what this user made stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r40_a_returning_node_keeps_the_objects_of_users_it_does_not_know_yet() {
    // A node hears of names in the order of their hashes: of the topic and what reads it first, then of
    // the queue that is gone, which wakes its worker, and last of the user.
    let (topic, gone, eva) = ("news8", "old", "eva211");
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let by = cluster.with(0, &cluster.token(0, "ana").await).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, gone, QueueChange::default()).await.unwrap();
    cluster.stop_node(2).await;
    cluster.register(0, eva).await;
    let broker = cluster.broker(0);
    let her = cluster.with(0, &cluster.token(0, eva).await).await.unwrap();
    broker.objects.put_topic(&her, topic, TopicChange::default()).await.unwrap();
    broker
        .objects
        .put_subscription(&her, topic, "s", &SubscriptionChange::default())
        .await
        .unwrap();
    let mut keys = Vec::new();
    for n in 0..60 {
        broker.objects.put_queue(&by, &format!("q{n}"), QueueChange::default()).await.unwrap();
        if n < 12 {
            keys.push(broker.access.create_api_key(&her, "ci", None, None).await.unwrap().0);
        }
    }
    broker.objects.delete_queue(&by, gone, Messages::Discard, None).await.unwrap();
    cluster.start_node(2).await;
    let catalog = cluster.node(2).registers().catalog().clone();
    let name = UserName::parse(eva).unwrap();
    let mut changed = catalog.changed();
    while catalog.user(&name).is_none() {
        let _ = cluster.broker(2).access.sweep().await;
        let _ = tokio::time::timeout(Duration::from_millis(1), changed.changed()).await;
    }
    cluster.broker(2).access.sweep().await.unwrap();
    for key in &keys {
        cluster.with(0, key.as_str()).await.unwrap();
    }
    cluster.broker(0).objects.get_subscription(&her, topic, "s").await.unwrap();
}

/// [F5] A queue was to be deleted if it was empty, and the deletion was taken back as it was not. It is
/// over also for a node that was away in between, and finds the queue empty now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f5_a_node_that_was_away_completes_no_deletion_that_was_taken_back() {
    // A node hears of names in the order of their hashes: of this one last.
    let jobs = "jobs228";
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let by = cluster.with(0, &cluster.token(0, "ana").await).await.unwrap();
    let made =
        cluster.broker(0).objects.put_queue(&by, jobs, QueueChange::default()).await.unwrap().1;
    cluster.broker(0).objects.put_topic(&by, "news", TopicChange::default()).await.unwrap();
    let link = SubscriptionChange { deliver_to: Some(jobs.into()), ..Default::default() };
    cluster.broker(0).objects.put_subscription(&by, "news", "s", &link).await.unwrap();
    let registers = cluster.node(0).registers().clone();
    let turn = async |version, state, ending| {
        let value = Value::Queue(Queue { ending, ..made.value.clone() });
        let draft = Draft { generation: made.record.generation, state, value };
        registers.change(key_of(jobs), version, draft).await.unwrap().version
    };
    let sealed = turn(made.record.version, RecordState::Sealed, Ending::IfEmpty).await;
    cluster.stop_node(2).await;
    turn(sealed, RecordState::Live, Ending::No).await;
    cluster.put_many(&by).await;
    cluster.start_node(2).await;
    let lives = async |broker: &Broker| broker.objects.get_queue(&by, jobs).await.is_ok();
    cluster.eventually(2, lives).await;
    cluster.broker(0).objects.get_subscription(&by, "news", "s").await.unwrap();
}

/// [R41] A node that was away knows of no administrator at first. A user who registers there must not be
/// taken for the first user of the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r41_registering_at_a_returning_node_makes_no_first_administrator() {
    // A node hears of names in the order of their hashes: of this one last.
    let root = "root786";
    let mut cluster = Cluster::start().await;
    cluster.stop_node(2).await;
    cluster.register(0, root).await;
    let by = cluster.with(0, &cluster.token(0, root).await).await.unwrap();
    // Node 2 will have much to catch up on.
    cluster.put_many(&by).await;
    cluster.start_node(2).await;
    for n in 0..4 {
        cluster.register(2, &format!("mallory{n}")).await;
    }
    for at in 0..3 {
        let knows = async |broker: &Broker| broker.access.get_user(&by, "mallory3").await.is_ok();
        cluster.eventually(at, knows).await;
        assert_eq!(cluster.node(at).registers().catalog().count_admins(), 1, "node {at}");
    }
    assert!(cluster.broker(2).access.get_user(&by, root).await.unwrap().value.admin);
}

/// [G12] [H48] A name that is made anew starts empty at once, through every node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g12_a_name_made_anew_starts_empty_through_every_node() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    for round in 0..6 {
        let (one, two, three) = (round % 3, (round + 1) % 3, (round + 2) % 3);
        cluster.broker(one).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
        cluster.send(two, &token, "q").await.unwrap();
        let deleted =
            cluster.broker(three).objects.delete_queue(&by, "q", Messages::Discard, None).await;
        assert_eq!(deleted, Ok(Deleted::Gone));
        assert_eq!(cluster.send(one, &token, "q").await, Err(Refusal::QueueNotFound));
        cluster.broker(two).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
        let request = ReceiveRequest { max_messages: 10, ..ReceiveRequest::default() };
        let got = cluster
            .broker(three)
            .messages
            .receive(&by, Source::Queue("q"), request, || {})
            .await
            .unwrap();
        assert!(got.is_empty(), "round {round}");
        let deleted =
            cluster.broker(one).objects.delete_queue(&by, "q", Messages::Refuse, None).await;
        assert_eq!(deleted, Ok(Deleted::Gone));
    }
}

/// [R36] [H42] There is one set of readers per version, through whatever node a client subscribes: a
/// publish that begins after the answer to a subscribe sees the subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r36_a_subscription_made_through_any_node_is_among_the_readers() {
    let cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    for at in 1..3 {
        cluster.with(at, &token).await.unwrap();
    }
    cluster.broker(0).objects.put_topic(&by, "news", TopicChange::default()).await.unwrap();
    let subscribe_to = async |topic: &str, n: usize, change: SubscriptionChange| {
        let (broker, name) = (cluster.broker(n % 3), format!("s{n}"));
        broker.objects.put_subscription(&by, topic, &name, &change).await.unwrap();
    };
    let subscribe = async |n: usize, change| subscribe_to("news", n, change).await;
    // Nine subscribe at once, through all nodes.
    join_all((0..9).map(|n| subscribe(n, SubscriptionChange::default()))).await;
    let publish_to = async |topic: &str, at: usize, text: &str| {
        let message = vec![OutgoingMessage::of(Body::Text(text.into()))];
        let broker = cluster.node(at).broker();
        let all = Durability::Quorum;
        let sent =
            broker.messages.publish(&by, topic, message, all, true, None).await.unwrap().remove(0);
        assert!(matches!(sent.result.status, SendStatus::Stored { .. }), "{sent:?}");
        sent.matched
    };
    let publish = async |at: usize, text: &str| publish_to("news", at, text).await;
    for at in 0..3 {
        assert_eq!(publish(at, &format!("m{at}")).await, 9);
    }
    // A later subscription gets what is still kept, also through another node than it was made at.
    let earliest = SubscriptionChange { start: Some(Start::Earliest), ..Default::default() };
    subscribe(9, earliest.clone()).await;
    subscribe(10, earliest.clone()).await;
    // Also through nodes that are no replicas of the topic.
    let single = TopicChange { replicas: Some(1), ..TopicChange::default() };
    cluster.broker(0).objects.put_topic(&by, "single", single).await.unwrap();
    subscribe_to("single", 0, SubscriptionChange::default()).await;
    publish_to("single", 0, "kept").await;
    for n in 3..6 {
        subscribe_to("single", n, earliest.clone()).await;
    }
    let queue =
        cluster.broker(1).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    assert!(queue.0);
    let link = SubscriptionChange { deliver_to: Some("q".into()), ..Default::default() };
    subscribe(11, link).await;
    cluster.broker(2).objects.delete_subscription(&by, "news", "s0", None).await.unwrap();
    assert_eq!(publish(1, "last").await, 11);
    for n in 1..11 {
        let (name, broker) = (format!("s{n}"), cluster.broker((n + 1) % 3));
        let source = Source::Subscription { topic: "news", name: &name };
        let (mut texts, mut got) = (Vec::new(), 1);
        // One receive may bring fewer: the dispatcher may still lack what a majority has.
        while texts.len() < 4 && got > 0 {
            let request = ReceiveRequest {
                max_messages: 10,
                wait_seconds: 10,
                auto_ack: true,
                ..Default::default()
            };
            let came = broker.messages.receive(&by, source, request, || {}).await.unwrap();
            texts.extend(came.iter().map(|it| text(&it.content.body)));
            got = came.len();
        }
        texts.sort();
        assert_eq!(texts, ["last", "m0", "m1", "m2"], "{name}");
    }
    let request = ReceiveRequest { max_messages: 10, wait_seconds: 5, ..Default::default() };
    let got =
        cluster.broker(0).messages.receive(&by, Source::Queue("q"), request, || {}).await.unwrap();
    assert_eq!(got.iter().map(|it| text(&it.content.body)).collect::<Vec<_>>(), ["last"]);
}

fn text(body: &Body) -> String {
    match body {
        Body::Text(text) => text.clone(),
        other => panic!("{other:?}"),
    }
}

/// What was decided survives any restart: promises and acceptances are durable [R6].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g9_names_survive_the_loss_of_power_of_all() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    cluster.broker(0).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    for at in 0..3 {
        cluster.nodes[at].take().unwrap().abandon();
        cluster.disks[at] = cluster.disks[at].power_loss(at as u64);
    }
    cluster.start_all().await;
    cluster.send(1, &token, "q").await.unwrap();
    let by = cluster.with(2, &token).await.unwrap();
    let again =
        cluster.broker(2).objects.put_queue(&by, "q", QueueChange::default()).await.unwrap();
    assert!(!again.0, "it was there");
}

/// A node's statistics include the messages that it missed, and say which member is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_every_node_reports_the_counts_of_the_majority_and_absent_members() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "alice").await;
    let token = cluster.token(0, "alice").await;
    let alice = cluster.with(0, &token).await.unwrap();
    let made =
        cluster.broker(0).objects.put_queue(&alice, "jobs", QueueChange::default()).await.unwrap();
    assert!(made.0);
    cluster.stop_node(2).await;
    cluster.send(0, &token, "jobs").await.unwrap();
    let request = ReceiveRequest {
        max_messages: 1,
        wait_seconds: 5,
        lease_seconds: Some(600),
        auto_ack: false,
        from_dead: false,
        key: None,
    };
    let source = Source::Queue("jobs");
    let taken = cluster.broker(1).messages.receive(&alice, source, request, || {}).await.unwrap();
    assert_eq!(taken.len(), 1);

    // The worker that repairs with the lost member is reported as failing.
    let fails = async |broker: &Broker| {
        let workers = broker.cluster.list_workers(&alice).await.unwrap().items;
        workers.iter().any(|(name, it)| name.starts_with("repair with") && it.is_failing)
    };
    cluster.eventually(0, async |broker| fails(broker).await).await;
    // The state that shows the member as dead is kept: gossip may pass on its last heartbeat later, and it is then
    // suspect again for some seconds.
    let mut seen = None;
    let is_gone = async |broker: &Broker| {
        let members = &seen.insert(broker.cluster.state().await).members;
        members.iter().any(|it| it.liveness == NodeLiveness::Dead && it.lacking.streams > 0)
    };
    cluster.eventually(0, is_gone).await;
    let state = seen.unwrap();
    assert_eq!((state.members.len(), state.layout_version), (3, 1));
    let third = state.members.iter().find(|it| it.liveness == NodeLiveness::Dead).unwrap();
    assert_eq!((third.node, third.role, third.streams), (cluster.ids[2], NodeRole::Member, 1));
    assert_eq!(third.lacking.streams, 1);
    let is_it = |problem: &String| problem.contains("does not answer and may lack");
    assert!(state.problems.iter().any(is_it), "{:?}", state.problems);
    let stats = cluster.stats(0, &alice, 1).await;
    assert_eq!((stats.ready, stats.leased, stats.approximate), (0, 1, true));

    // When node 2 is back, it reports what the others know, leases included.
    cluster.start_node(2).await;
    let whole = async |broker: &Broker| broker.cluster.state().await.problems.is_empty();
    for at in 0..3 {
        cluster.eventually(at, whole).await;
    }
    cluster.eventually(0, async |broker| !fails(broker).await).await;
    let stats = cluster.stats(2, &alice, 0).await;
    assert_eq!((stats.ready, stats.leased), (0, 1));
    assert!(stats.replicas.iter().all(|(_, state)| *state == CopyState::InSync));
}

fn key_of(queue: &str) -> RecordKey {
    RecordKey::new(Kind::Queue, queue)
}

/// [F28] Queues that were made for an hour leave nothing behind; and a node that was away, or was started
/// again, takes no old record for a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn f28_names_that_are_free_everywhere_are_forgotten_and_go_on_above() {
    let mut cluster = Cluster::start().await;
    cluster.register(0, "ana").await;
    let token = cluster.token(0, "ana").await;
    let by = cluster.with(0, &token).await.unwrap();
    let names = ["a", "b", "c"];
    for name in names {
        cluster.broker(0).objects.put_queue(&by, name, QueueChange::default()).await.unwrap();
        cluster.send(1, &token, name).await.unwrap();
    }
    cluster.stop_node(2).await;
    for name in names {
        cluster.broker(1).objects.delete_queue(&by, name, Messages::Discard, None).await.unwrap();
    }
    let version = |at: usize, name: &str| {
        let catalog = cluster.node(at).registers().catalog();
        catalog.get(&key_of(name)).map(|record| record.version)
    };
    let last = version(1, "a").unwrap();
    for at in 0..2 {
        let forgotten = cluster.node(at).registers().forget_free(&mut Forgetting::default()).await;
        assert_eq!(forgotten, 0, "node 2 may believe that they live");
    }
    cluster.start_node(2).await;
    for at in 0..3 {
        let is_gone = async |_: &Broker| {
            let streams = cluster.node(at).replication().coordinator.replica().store();
            let rows =
                streams.keys(Table::Messages, Bound::Unbounded, Bound::Unbounded, 1).unwrap();
            let catalog = cluster.node(at).registers().catalog();
            rows.is_empty() && names.iter().all(|name| catalog.get(&key_of(name)).is_none())
        };
        cluster.eventually(at, is_gone).await;
    }
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    for (at, name) in names.into_iter().enumerate() {
        let by = cluster.with(at, &token).await.unwrap();
        let (is_new, _) =
            cluster.broker(at).objects.put_queue(&by, name, QueueChange::default()).await.unwrap();
        assert!(is_new);
        for other in 0..3 {
            cluster.send(other, &token, name).await.unwrap();
            let now = cluster.node(other).registers().catalog().get(&key_of(name)).unwrap().version;
            assert!(now > last, "{now}, and was {last}");
        }
    }
}

/// Each name asks its own homes, and each queue its own replicas: no request needs all nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g19_any_two_of_five_may_go() {
    const NAMES: usize = 24;
    let mut cluster = Cluster::of(5).await;
    for n in 0..NAMES {
        cluster.register(n % 5, &format!("user{n}")).await;
    }
    let token = cluster.token(0, "user0").await;
    let by = cluster.with(0, &token).await.unwrap();
    for n in 0..NAMES {
        let change = QueueChange::default();
        cluster.broker(0).objects.put_queue(&by, &format!("q{n}"), change).await.unwrap();
    }
    let left = [0, 2, 4];
    for at in [1, 3] {
        cluster.stop_node(at).await;
    }
    // What was only heard from the nodes that are gone is not believed any more.
    for at in left {
        cluster.clocks[at].advance_ms(6_000);
    }
    for at in left {
        let is_ready = async || cluster.node(at).registers().knows_layout();
        eventually("it is ready", Duration::from_secs(10), is_ready).await;
        for n in 0..NAMES {
            let token = cluster.token(at, &format!("user{n}")).await;
            cluster.with(at, &token).await.unwrap();
        }
        let by = cluster.with(at, &token).await.unwrap();
        let made = format!("made{at}");
        cluster.broker(at).objects.put_queue(&by, &made, QueueChange::default()).await.unwrap();
    }
    // A queue can be used as long as two of its three replicas are there.
    let gone = [1, 3].map(|at| cluster.ids[at]);
    for n in 0..NAMES {
        let queue = format!("q{n}");
        let key = key_of(&queue);
        let record = cluster.node(0).registers().catalog().get(&key).unwrap();
        let layout = cluster.node(0).replication().coordinator.layouts().now();
        let replicas = layout.placement.view_of(record.generation, 3).replicas();
        let has_majority = replicas.iter().filter(|node| gone.contains(node)).count() < 2;
        assert_eq!(cluster.send(left[n % 3], &token, &queue).await.is_ok(), has_majority);
    }
}
