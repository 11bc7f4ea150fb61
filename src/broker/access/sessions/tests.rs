#![allow(clippy::unwrap_used)]
use super::*;
use crate::Broker;
use crate::UserPatch;
use crate::testing::*;
use futures_util::{pin_mut, poll};
use tertulia_base::clock::Clock as _;

async fn fail(broker: &Broker, name: &str, address: IpAddr) -> Refusal {
    broker.access.log_in(name, "a wrong guess", 600, address).await.err().unwrap()
}

fn new_password(password: &str) -> UserPatch {
    UserPatch { password: Some(password.into()), ..UserPatch::default() }
}

#[tokio::test]
async fn a_session_is_its_user_until_it_ends() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let new = broker.access.log_in("ana", PASSWORD, 600, HERE).await.unwrap();
    assert!(new.token.as_str().starts_with("tts_"));
    assert_eq!((new.user_name.as_str(), new.session.address.as_str()), ("ana", "192.0.2.1"));
    assert_eq!(new.session.expires_ms, clock.wall_ms() + 600_000);
    let caller = broker.access.authenticate_bearer(new.token.as_str(), HERE).await.unwrap();
    assert_eq!((caller.user, caller.admin), (ana.user, true));
    assert!(matches!(&caller.credential, Credential::Session { id, .. } if *id == new.session.id));
    clock.advance_ms(599_999);
    assert!(broker.access.authenticate_bearer(new.token.as_str(), HERE).await.is_ok());
    assert!(broker.access.is_current(&caller));
    clock.advance_ms(1);
    assert!(!broker.access.is_current(&caller));
    let refused = async |token: &str| broker.access.authenticate_bearer(token, HERE).await.err();
    assert_eq!(refused(new.token.as_str()).await, Some(Refusal::Unauthenticated));
    let (unknown, _) = broker.access.keys.mint_token(TokenKind::Session, &*broker.access.rng);
    for token in ["", "tts_", "nonsense", unknown.as_str()] {
        assert_eq!(refused(token).await, Some(Refusal::Unauthenticated));
    }
}

#[tokio::test]
async fn a_session_lives_a_minute_to_30_days() {
    let broker = broker();
    user(&broker, "ana").await;
    for bad in [59, 0, -1, 2_592_001, i32::MAX] {
        let refused = broker.access.log_in("ana", PASSWORD, bad, HERE).await.err().unwrap();
        assert_eq!(fault(&refused), "ttl_seconds");
    }
    for good in [60, 2_592_000] {
        broker.access.log_in("ana", PASSWORD, good, HERE).await.unwrap();
    }
}

#[tokio::test]
async fn every_refused_login_costs_one_scrypt_and_says_the_same() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "off").await;
    let off = UserPatch { disabled: Some(true), ..UserPatch::default() };
    broker.access.update_user(&root, "off", off, None).await.unwrap();
    for (name, password) in
        [("root", "a wrong guess"), ("nobody", PASSWORD), ("off", PASSWORD), ("no name", PASSWORD)]
    {
        let before = broker.access.passwords.hashes();
        let refused = broker.access.log_in(name, password, 600, HERE).await.err();
        assert_eq!(refused, Some(Refusal::BadCredentials), "{name}");
        assert_eq!(broker.access.passwords.hashes(), before + 1, "{name}");
        let refused = broker.access.authenticate_basic(name, password, HERE).await.err();
        assert_eq!(refused, Some(Refusal::BadCredentials), "{name}");
        assert_eq!(broker.access.passwords.hashes(), before + 2, "{name}");
    }
}

#[tokio::test]
async fn a_name_fails_10_times_a_minute_at_an_address_known_or_not() {
    let (broker, clock) = broker_and_clock();
    user(&broker, "ana").await;
    for name in ["ana", "nobody"] {
        for n in 0..10 {
            let refused = if n % 2 == 0 {
                fail(&broker, name, HERE).await
            } else {
                broker.access.authenticate_basic(name, "a wrong guess", HERE).await.unwrap_err()
            };
            assert_eq!(refused, Refusal::BadCredentials);
        }
        let before = broker.access.passwords.hashes();
        let refused = broker.access.log_in(name, PASSWORD, 600, HERE).await.err();
        assert_eq!(refused, Some(Refusal::RateLimited { retry_after_seconds: 60 }));
        let refused = broker.access.authenticate_basic(name, PASSWORD, HERE).await.err();
        assert_eq!(refused, Some(Refusal::RateLimited { retry_after_seconds: 60 }));
        assert_eq!(broker.access.passwords.hashes(), before);
    }
    clock.advance_ms(60_000);
    log_in(&broker, "ana").await;
}

#[tokio::test]
async fn logins_that_succeed_are_no_failures() {
    let broker = broker();
    user(&broker, "ana").await;
    for _ in 0..30 {
        log_in(&broker, "ana").await;
    }
}

#[tokio::test]
async fn an_address_logs_in_300_times_a_minute() {
    let broker = broker();
    user(&broker, "ana").await;
    broker.access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
    for n in 1..300 {
        assert_eq!(fail(&broker, &format!("u{n}"), HERE).await, Refusal::BadCredentials);
    }
    assert!(matches!(fail(&broker, "ana", HERE).await, Refusal::RateLimited { .. }));
    // The limit holds for cached passwords, too: otherwise the cache would answer guesses without limit.
    let refused = broker.access.authenticate_basic("ana", PASSWORD, HERE).await;
    assert!(matches!(refused, Err(Refusal::RateLimited { .. })));
    broker.access.authenticate_basic("ana", PASSWORD, THERE).await.unwrap();
}

#[tokio::test]
async fn f21_basic_remembers_and_asks_the_user_as_it_is_now() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let before = broker.access.passwords.hashes();
    for _ in 0..500 {
        let caller = broker.access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
        assert!(matches!(caller.credential, Credential::Password { .. }));
    }
    assert_eq!(broker.access.passwords.hashes(), before + 1);
    let basic = |password| broker.access.authenticate_basic("ana", password, HERE);
    let refused = Some(Refusal::BadCredentials);
    assert_eq!(basic("a wrong guess").await.err(), refused);
    let disabled = |yes| UserPatch { disabled: Some(yes), ..UserPatch::default() };
    broker.access.update_user(&root, "ana", disabled(true), None).await.unwrap();
    assert_eq!(basic(PASSWORD).await.err(), refused);
    broker.access.update_user(&root, "ana", disabled(false), None).await.unwrap();
    let made_admin = UserPatch { admin: Some(true), ..UserPatch::default() };
    broker.access.update_user(&root, "ana", made_admin, None).await.unwrap();
    assert!(basic(PASSWORD).await.unwrap().admin);
    broker.access.update_user(&root, "ana", new_password("another one"), None).await.unwrap();
    assert_eq!(basic(PASSWORD).await.err(), refused);
    broker.objects.delete_user(&root, "ana", crate::Owned::Refuse, None).await.unwrap();
    assert_eq!(basic("another one").await.err(), refused);
    let again = broker.access.register(None, HERE, "ana", "a fourth one").await.unwrap();
    assert_eq!(again.value.password_version, 1);
    assert_eq!(basic(PASSWORD).await.err(), refused);
}

#[tokio::test]
async fn f21_what_is_remembered_at_one_address_is_not_at_another() {
    let broker = broker();
    user(&broker, "ana").await;
    broker.access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
    for _ in 0..10 {
        fail(&broker, "ana", THERE).await;
    }
    // The client's requests go on; from another address even the right password is refused.
    broker.access.authenticate_basic("ana", PASSWORD, HERE).await.unwrap();
    let refused = broker.access.authenticate_basic("ana", PASSWORD, THERE).await;
    assert!(matches!(refused, Err(Refusal::RateLimited { .. })));
}

#[tokio::test]
async fn a_login_that_crosses_a_new_password_does_not_outlive_it() {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    // Changes the password at each await of the login in turn.
    let mut round = 0;
    loop {
        let old = if round == 0 { PASSWORD.to_owned() } else { format!("password {round}") };
        let new = format!("password {}", round + 1);
        let login = broker.access.log_in("ana", &old, 600, HERE);
        pin_mut!(login);
        let mut finished = None;
        for _ in 0..round {
            if let std::task::Poll::Ready(done) = poll!(&mut login) {
                finished = Some(done);
                break;
            }
            tokio::task::yield_now().await;
        }
        let over = finished.is_some();
        broker.access.update_user(&root, "ana", new_password(&new), None).await.unwrap();
        let answer = match finished {
            Some(done) => done,
            None => login.await,
        };
        if let Ok(new) = answer {
            assert!(
                broker.access.authenticate_bearer(new.token.as_str(), HERE).await.is_err(),
                "round {round}"
            );
        }
        assert!(broker.records.catalog.sessions_of(ana.user).is_empty(), "round {round}");
        if over || round > 200 {
            break;
        }
        round += 1;
    }
    assert!(round > 2);
}

#[tokio::test]
async fn above_100_sessions_the_oldest_end() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let mut tokens = Vec::new();
    for _ in 0..SESSIONS_PER_USER_MAX + 2 {
        tokens.push(broker.access.log_in("ana", PASSWORD, 600, HERE).await.unwrap().token);
        clock.advance_ms(10);
    }
    // The login itself ended no session: the worker does that.
    assert_eq!(broker.access.end_surplus().await, Ok(2));
    let lives =
        async |token: &Token| broker.access.authenticate_bearer(token.as_str(), HERE).await.is_ok();
    let living = futures_util::future::join_all(tokens.iter().map(&lives)).await;
    assert_eq!(living.into_iter().filter(|lives| *lives).count(), SESSIONS_PER_USER_MAX);
    assert!(!lives(&tokens[0]).await && !lives(&tokens[1]).await && lives(&tokens[2]).await);
    assert_eq!(broker.records.catalog.sessions_of(ana.user).len(), SESSIONS_PER_USER_MAX);
}

#[tokio::test]
async fn sessions_are_listed_to_their_owner_alone() {
    let (broker, clock) = broker_and_clock();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let mut ids = Vec::new();
    for n in 0..5 {
        ids.push(broker.access.log_in("ana", PASSWORD, 60 + n, HERE).await.unwrap().session.id);
        clock.advance_ms(1);
    }
    let ana = log_in(&broker, "ana").await;
    let list = async |cursor: Option<String>, limit| {
        let page = broker.access.list_sessions(&ana, cursor.as_deref(), limit).await.unwrap();
        (page.items.iter().map(|it| it.id).collect::<Vec<_>>(), page.next)
    };
    let (first, next) = list(None, 4).await;
    assert_eq!(first, ids[..4]);
    let (rest, end) = list(next.clone(), 4).await;
    assert_eq!((rest[0], rest.len(), end), (ids[4], 2, None));
    assert!(broker.access.list_sessions(&root, None, 100).await.unwrap().items.is_empty());
    let foreign = broker.access.list_sessions(&root, next.as_deref(), 4).await.unwrap_err();
    assert_eq!(fault(&foreign), "query.cursor");
    clock.advance_ms(60_000);
    assert_eq!(list(None, 100).await.0.len(), 5);
}

#[tokio::test]
async fn ending_a_session_needs_permission() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    user(&broker, "eva").await;
    let (one, two) = (log_in(&broker, "ana").await, log_in(&broker, "ana").await);
    let eva = log_in(&broker, "eva").await;
    let id = |caller: &Caller| match &caller.credential {
        Credential::Session { id, .. } => id.to_string(),
        _ => unreachable!(),
    };
    let missing = Err(Refusal::SessionNotFound);
    assert_eq!(broker.access.delete_session(&eva, &id(&one)).await, missing);
    assert_eq!(broker.access.delete_session(&eva, "nonsense").await, missing);
    broker.access.delete_session(&two, &id(&one)).await.unwrap();
    assert!(!broker.access.is_current(&one));
    assert_eq!(broker.access.delete_session(&two, &id(&one)).await, missing);
    broker.access.delete_session(&root, &id(&two)).await.unwrap();
    assert!(!broker.access.is_current(&two));
    broker.access.log_out_current(&eva).await.unwrap();
    assert!(!broker.access.is_current(&eva));
    // Logging out twice succeeds, as two requests at once may.
    broker.access.log_out_current(&eva).await.unwrap();
    assert_eq!(broker.access.log_out_current(&root).await, missing);
}

#[tokio::test]
async fn what_expired_is_swept_in_batches() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    for _ in 0..3 {
        log_in(&broker, "ana").await;
    }
    let session = broker.access.log_in("ana", PASSWORD, 100_000, HERE).await.unwrap();
    clock.advance_ms(600_000);
    assert_eq!(broker.access.sweep().await, Ok(0), "this clock may be wrong");
    clock.advance_ms(limits::SWEEP_LATE_MS);
    assert_eq!(broker.access.sweep().await, Ok(3));
    assert_eq!(broker.access.sweep().await, Ok(0));
    assert!(broker.access.authenticate_bearer(session.token.as_str(), HERE).await.is_ok());
    assert_eq!(broker.records.catalog.sessions_of(ana.user).len(), 1);
    for n in 0..501u32 {
        let value = Value::Session(Session {
            expires_ms: 5,
            expires_boottime_ms: 5,
            ..session.session.clone()
        });
        let key = RecordKey::new(Kind::Session, n.to_be_bytes());
        broker.access.create(&key, value).await.unwrap();
    }
    assert_eq!(broker.access.sweep().await, Ok(500));
    assert_eq!(broker.access.sweep().await, Ok(1));
}

#[tokio::test]
async fn a_bound_session_is_good_from_its_address_alone() {
    let broker = broker();
    user(&broker, "ana").await;
    let bound = SessionTerms { ttl_seconds: 600, bound: true };
    let token = broker.access.log_in("ana", PASSWORD, bound, HERE).await.unwrap().token;
    let from =
        async |address| broker.access.authenticate_bearer(token.as_str(), address).await.err();
    assert_eq!(from(HERE).await, None);
    assert_eq!(from(THERE).await, Some(Refusal::Unauthenticated));
    let mapped: std::net::Ipv4Addr = HERE.to_string().parse().unwrap();
    assert_eq!(from(mapped.to_ipv6_mapped().into()).await, None);
    let free = broker.access.log_in("ana", PASSWORD, 600, HERE).await.unwrap().token;
    assert!(broker.access.authenticate_bearer(free.as_str(), THERE).await.is_ok());
}

/// Drives an update until its user's record has changed, and then drops it, as a crash would: no
/// record of a session is cleared away.
async fn crash_after_the_change(broker: &Broker, by: &Caller, name: &str, patch: UserPatch) {
    let user = UserName::parse(name).unwrap();
    let epoch = || broker.records.catalog.user(&user).unwrap().user().unwrap().sessions_epoch;
    let before = epoch();
    let update = broker.access.update_user(by, name, patch, None);
    pin_mut!(update);
    while epoch() == before {
        assert!(poll!(&mut update).is_pending(), "it ended before it was seen half done");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_crash_right_after_the_change_leaves_no_ended_session() {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    let disabled = |yes| UserPatch { disabled: Some(yes), ..UserPatch::default() };
    let by_self = UserPatch {
        password: Some("password two".into()),
        current_password: Some(PASSWORD.into()),
        ..UserPatch::default()
    };
    let (own, other) = (log_in(&broker, "ana").await, log_in(&broker, "ana").await);
    crash_after_the_change(&broker, &own, "ana", by_self).await;
    assert_eq!(broker.records.catalog.sessions_of(ana.user).len(), 2, "nothing was cleared");
    assert!(broker.access.is_current(&own));
    assert!(!broker.access.is_current(&other));
    let listed = broker.access.list_sessions(&ana, None, 100).await.unwrap().items;
    assert_eq!(listed.len(), 1);
    let again = broker.access.log_in("ana", "password two", 600, HERE).await.unwrap();
    assert!(broker.access.authenticate_bearer(again.token.as_str(), HERE).await.is_ok());
    crash_after_the_change(&broker, &root, "ana", new_password("password three")).await;
    assert!(!broker.access.is_current(&own));
    assert!(broker.access.authenticate_bearer(again.token.as_str(), HERE).await.is_err());
    let third = broker.access.log_in("ana", "password three", 600, HERE).await.unwrap();
    crash_after_the_change(&broker, &root, "ana", disabled(true)).await;
    broker.access.update_user(&root, "ana", disabled(false), None).await.unwrap();
    assert!(broker.access.authenticate_bearer(third.token.as_str(), HERE).await.is_err());
}

#[tokio::test]
async fn a_session_that_was_ended_does_not_spare_itself() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let own = log_in(&broker, "ana").await;
    let disabled = |yes| UserPatch { disabled: Some(yes), ..UserPatch::default() };
    crash_after_the_change(&broker, &root, "ana", disabled(true)).await;
    broker.access.update_user(&root, "ana", disabled(false), None).await.unwrap();
    let by_self = UserPatch {
        password: Some("password two".into()),
        current_password: Some(PASSWORD.into()),
        ..UserPatch::default()
    };
    broker.access.update_user(&own, "ana", by_self, None).await.unwrap();
    assert!(!broker.access.is_current(&own));
}

#[test]
fn a_session_of_a_later_epoch_is_good_where_the_user_is_late() {
    let user = User {
        id: tertulia_base::ids::UserId([1; 16]),
        password: String::new(),
        password_version: 1,
        admin: false,
        disabled: false,
        created_ms: 0,
        updated_ms: 0,
        sessions_epoch: 2,
        spared: None,
        keys_epoch: 0,
        is_trusted: true,
        quotas: Default::default(),
    };
    let of = |epoch| Session {
        id: SessionId([2; 16]),
        user: user.id,
        user_name: "ana".into(),
        created_ms: 0,
        expires_ms: 1,
        address: String::new(),
        epoch,
        bound: false,
        kernel_boot_id: 0,
        expires_boottime_ms: 0,
    };
    assert_eq!([1, 2, 3].map(|epoch| user.keeps(&of(epoch))), [false, true, true]);
    let other = Session { user: tertulia_base::ids::UserId([3; 16]), ..of(2) };
    assert!(!user.keeps(&other));
}

#[tokio::test]
async fn concurrent_password_guesses_reveal_no_more_than_sequential_ones() {
    let broker = broker();
    user(&broker, "ana").await;
    let guesses = (0..30).map(|_| fail(&broker, "ana", HERE));
    let refused = futures_util::future::join_all(guesses).await;
    let judged = refused.iter().filter(|refusal| **refusal == Refusal::BadCredentials).count();
    assert_eq!(judged, 10, "{refused:?}");
}

#[tokio::test]
async fn a_lone_node_ends_a_session_after_its_time_whatever_the_wall_clock_does() {
    const DAY_MS: u64 = 86_400_000;
    let (broker, clock) = broker_and_clock();
    user(&broker, "ana").await;
    let access = &broker.access;
    let log_in = async || access.log_in("ana", PASSWORD, 600, HERE).await.unwrap();
    let works = async |new: &NewSession| access.authenticate_bearer(new.token.as_str(), HERE).await;
    let before = log_in().await;
    clock.set_ahead_ms(3 * DAY_MS);
    assert_eq!(access.sweep().await, Ok(0));
    let (ana, meanwhile) = (works(&before).await.unwrap(), log_in().await);
    assert!(access.is_current(&ana));
    assert_eq!(access.list_sessions(&ana, None, 10).await.unwrap().items.len(), 2);
    let of_another_boot = Session { kernel_boot_id: 2, ..before.session.clone() };
    assert!(access.has_expired(&of_another_boot, access.clock.wall_ms()));
    clock.set_ahead_ms(0);
    clock.advance_ms(599_999);
    assert!(works(&before).await.is_ok() && works(&meanwhile).await.is_ok());
    clock.advance_ms(1);
    assert!(works(&before).await.is_err() && works(&meanwhile).await.is_err());
}
