#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::*;
use crate::{Broker, UserPatch};
use futures_util::{pin_mut, poll};
use std::net::IpAddr;
use tertulia_base::clock::Clock as _;
use tertulia_base::limits;
use tertulia_base::names::UserName;
use tertulia_protocol::record::{SessionInit, UserInit};

async fn fail_login(broker: &Broker, name: &str, address: IpAddr) -> BrokerError {
    broker.credentials.log_in(name, "a wrong guess", 600, address).await.err().unwrap()
}

fn new_password(password: &str) -> UserPatch {
    UserPatch { password: Some(password.into()), ..UserPatch::default() }
}

#[tokio::test]
async fn session_authenticates_until_it_expires() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let login = broker.credentials.log_in("ana", PASSWORD, 600, CLIENT_IP).await.unwrap();
    assert!(login.token.as_str().starts_with("tts_"));
    assert_eq!((login.user_name.as_str(), login.session.address.as_str()), ("ana", "192.0.2.1"));
    assert_eq!(login.session.expires_ms, clock.wall_ms() + 600_000);
    let caller =
        broker.authenticator.authenticate_bearer(login.token.as_str(), CLIENT_IP).await.unwrap();
    assert_eq!((caller.user, caller.is_admin), (ana.user, true));
    assert!(
        matches!(&caller.credential, Credential::Session { id, .. } if *id == login.session.id)
    );
    clock.advance_ms(599_999);
    assert!(
        broker.authenticator.authenticate_bearer(login.token.as_str(), CLIENT_IP).await.is_ok()
    );
    assert!(broker.access.is_credential_valid(&caller));
    clock.advance_ms(1);
    assert!(!broker.access.is_credential_valid(&caller));
    let auth_error =
        async |token: &str| broker.authenticator.authenticate_bearer(token, CLIENT_IP).await.err();
    assert_eq!(auth_error(login.token.as_str()).await, Some(BrokerError::Unauthenticated));
    let (unknown, _) = tertulia_security::generate_token(TokenKind::Session, &*broker.deps.rng);
    for token in ["", "tts_", "nonsense", unknown.as_str()] {
        assert_eq!(auth_error(token).await, Some(BrokerError::Unauthenticated));
    }
}

#[tokio::test]
async fn session_ttl_is_1_minute_to_30_days() {
    let broker = broker();
    user(&broker, "ana").await;
    for ttl_seconds in [59, 0, -1, 2_592_001, i32::MAX] {
        let error =
            broker.credentials.log_in("ana", PASSWORD, ttl_seconds, CLIENT_IP).await.err().unwrap();
        assert_eq!(invalid_field(&error), "ttl_seconds");
    }
    for ttl_seconds in [60, 2_592_000] {
        broker.credentials.log_in("ana", PASSWORD, ttl_seconds, CLIENT_IP).await.unwrap();
    }
}

#[tokio::test]
async fn failed_logins_cost_one_hash_and_return_same_error() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "off").await;
    let disable = UserPatch { disabled: Some(true), ..UserPatch::default() };
    broker.users.update_user(&root, "off", disable, None).await.unwrap();
    for (name, password) in
        [("root", "a wrong guess"), ("unknown", PASSWORD), ("off", PASSWORD), ("no name", PASSWORD)]
    {
        let before = broker.deps.passwords.hash_count();
        let error = broker.credentials.log_in(name, password, 600, CLIENT_IP).await.err();
        assert_eq!(error, Some(BrokerError::BadCredentials), "{name}");
        assert_eq!(broker.deps.passwords.hash_count(), before + 1, "{name}");
        let error = broker.authenticator.authenticate_basic(name, password, CLIENT_IP).await.err();
        assert_eq!(error, Some(BrokerError::BadCredentials), "{name}");
        assert_eq!(broker.deps.passwords.hash_count(), before + 2, "{name}");
    }
}

#[tokio::test]
async fn failed_logins_are_limited_for_known_and_unknown_names() {
    let (broker, clock) = broker_and_clock();
    user(&broker, "ana").await;
    for name in ["ana", "unknown"] {
        for n in 0..10 {
            let error = if n % 2 == 0 {
                fail_login(&broker, name, CLIENT_IP).await
            } else {
                broker
                    .authenticator
                    .authenticate_basic(name, "a wrong guess", CLIENT_IP)
                    .await
                    .unwrap_err()
            };
            assert_eq!(error, BrokerError::BadCredentials);
        }
        let before = broker.deps.passwords.hash_count();
        let error = broker.credentials.log_in(name, PASSWORD, 600, CLIENT_IP).await.err();
        assert_eq!(error, Some(BrokerError::RateLimited { retry_after_seconds: 60 }));
        let error = broker.authenticator.authenticate_basic(name, PASSWORD, CLIENT_IP).await.err();
        assert_eq!(error, Some(BrokerError::RateLimited { retry_after_seconds: 60 }));
        assert_eq!(broker.deps.passwords.hash_count(), before);
    }
    clock.advance_ms(60_000);
    log_in(&broker, "ana").await;
}

#[tokio::test]
async fn successful_logins_do_not_count_as_failures() {
    let broker = broker();
    user(&broker, "ana").await;
    for _ in 0..30 {
        log_in(&broker, "ana").await;
    }
}

#[tokio::test]
async fn address_is_limited_to_300_logins_per_minute() {
    let broker = broker();
    user(&broker, "ana").await;
    broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await.unwrap();
    for n in 1..300 {
        assert_eq!(
            fail_login(&broker, &format!("u{n}"), CLIENT_IP).await,
            BrokerError::BadCredentials
        );
    }
    assert!(matches!(fail_login(&broker, "ana", CLIENT_IP).await, BrokerError::RateLimited { .. }));
    // The limit also applies to cached passwords. Otherwise the cache would allow unlimited
    // guesses.
    let result = broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await;
    assert!(matches!(result, Err(BrokerError::RateLimited { .. })));
    broker.authenticator.authenticate_basic("ana", PASSWORD, OTHER_IP).await.unwrap();
}

#[tokio::test]
async fn password_cache_checks_current_user_record() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let before = broker.deps.passwords.hash_count();
    for _ in 0..500 {
        let caller =
            broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await.unwrap();
        assert!(matches!(caller.credential, Credential::Password { .. }));
    }
    assert_eq!(broker.deps.passwords.hash_count(), before + 1);
    let basic = |password| broker.authenticator.authenticate_basic("ana", password, CLIENT_IP);
    let bad_credentials = Some(BrokerError::BadCredentials);
    assert_eq!(basic("a wrong guess").await.err(), bad_credentials);
    let disabled = |is_disabled| UserPatch { disabled: Some(is_disabled), ..UserPatch::default() };
    broker.users.update_user(&root, "ana", disabled(true), None).await.unwrap();
    assert_eq!(basic(PASSWORD).await.err(), bad_credentials);
    broker.users.update_user(&root, "ana", disabled(false), None).await.unwrap();
    let promote = UserPatch { admin: Some(true), ..UserPatch::default() };
    broker.users.update_user(&root, "ana", promote, None).await.unwrap();
    assert!(basic(PASSWORD).await.unwrap().is_admin);
    broker.users.update_user(&root, "ana", new_password("another one"), None).await.unwrap();
    assert_eq!(basic(PASSWORD).await.err(), bad_credentials);
    broker.ownership.delete_user(&root, "ana", crate::OwnershipPolicy::Fail, None).await.unwrap();
    assert_eq!(basic("another one").await.err(), bad_credentials);
    let recreated = broker.users.register(None, CLIENT_IP, "ana", "a fourth one").await.unwrap();
    assert_eq!(recreated.value.password_version, 1);
    assert_eq!(basic(PASSWORD).await.err(), bad_credentials);
}

#[tokio::test]
async fn password_cache_is_per_address() {
    let broker = broker();
    user(&broker, "ana").await;
    broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await.unwrap();
    for _ in 0..10 {
        fail_login(&broker, "ana", OTHER_IP).await;
    }
    // The cached client keeps working, while the other address is rejected even with the correct
    // password.
    broker.authenticator.authenticate_basic("ana", PASSWORD, CLIENT_IP).await.unwrap();
    let result = broker.authenticator.authenticate_basic("ana", PASSWORD, OTHER_IP).await;
    assert!(matches!(result, Err(BrokerError::RateLimited { .. })));
}

#[tokio::test]
async fn password_change_revokes_concurrent_login() {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    // Each round changes the password at a later await point of the login.
    let mut polls = 0;
    for round in 0..=200 {
        let old = if round == 0 { PASSWORD.to_owned() } else { format!("password {round}") };
        let new = format!("password {}", round + 1);
        let login = broker.credentials.log_in("ana", &old, 600, CLIENT_IP);
        pin_mut!(login);
        let mut finished = None;
        for _ in 0..polls {
            if let std::task::Poll::Ready(result) = poll!(&mut login) {
                finished = Some(result);
                break;
            }
            tokio::task::yield_now().await;
        }
        let is_finished = finished.is_some();
        broker.users.update_user(&root, "ana", new_password(&new), None).await.unwrap();
        let result = match finished {
            Some(result) => result,
            None => login.await,
        };
        if let Ok(new_session) = result {
            assert!(
                broker
                    .authenticator
                    .authenticate_bearer(new_session.token.as_str(), CLIENT_IP)
                    .await
                    .is_err(),
                "round {round}"
            );
        }
        assert!(broker.records.catalog.sessions_of(ana.user).is_empty(), "round {round}");
        // If this thread is preempted, the hash or the commit can finish before it is awaited. Such a
        // round has skipped an await point, so it does not count.
        if !is_finished {
            polls += 1;
        } else if polls > 2 {
            break;
        }
    }
    assert!(polls > 2);
}

#[tokio::test]
async fn oldest_sessions_beyond_100_are_revoked() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    let mut tokens = Vec::new();
    for _ in 0..SESSIONS_PER_USER_MAX + 2 {
        tokens
            .push(broker.credentials.log_in("ana", PASSWORD, 600, CLIENT_IP).await.unwrap().token);
        clock.advance_ms(10);
    }
    // Logging in revokes no sessions. The background task does that.
    assert_eq!(broker.credentials.revoke_excess_sessions().await, Ok(2));
    let is_valid = async |token: &Token| {
        broker.authenticator.authenticate_bearer(token.as_str(), CLIENT_IP).await.is_ok()
    };
    let validity = futures_util::future::join_all(tokens.iter().map(&is_valid)).await;
    assert_eq!(validity.into_iter().filter(|is_valid| *is_valid).count(), SESSIONS_PER_USER_MAX);
    assert!(
        !is_valid(&tokens[0]).await && !is_valid(&tokens[1]).await && is_valid(&tokens[2]).await
    );
    assert_eq!(broker.records.catalog.sessions_of(ana.user).len(), SESSIONS_PER_USER_MAX);
}

#[tokio::test]
async fn users_list_only_their_own_sessions() {
    let (broker, clock) = broker_and_clock();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let mut ids = Vec::new();
    for n in 0..5 {
        ids.push(
            broker.credentials.log_in("ana", PASSWORD, 60 + n, CLIENT_IP).await.unwrap().session.id,
        );
        clock.advance_ms(1);
    }
    let ana = log_in(&broker, "ana").await;
    let list = async |cursor: Option<String>, limit| {
        let page =
            broker.credentials.list_sessions(&ana, "me", cursor.as_deref(), limit).await.unwrap();
        (page.items.iter().map(|it| it.id).collect::<Vec<_>>(), page.next)
    };
    let (first, next) = list(None, 4).await;
    assert_eq!(first, ids[..4]);
    let (second, cursor_after) = list(next.clone(), 4).await;
    assert_eq!((second[0], second.len(), cursor_after), (ids[4], 2, None));
    assert!(
        broker.credentials.list_sessions(&root, "me", None, 100).await.unwrap().items.is_empty()
    );
    let error =
        broker.credentials.list_sessions(&root, "me", next.as_deref(), 4).await.unwrap_err();
    assert_eq!(invalid_field(&error), "query.cursor");
    clock.advance_ms(60_000);
    assert_eq!(list(None, 100).await.0.len(), 5);
}

#[tokio::test]
async fn revoking_session_requires_owner_or_admin() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    user(&broker, "eva").await;
    let first = log_in(&broker, "ana").await;
    let second = log_in(&broker, "ana").await;
    let eva = log_in(&broker, "eva").await;
    let id = |caller: &Caller| match &caller.credential {
        Credential::Session { id, .. } => id.to_string(),
        _ => unreachable!(),
    };
    let not_found = Err(BrokerError::SessionNotFound);
    assert_eq!(broker.credentials.delete_session(&eva, "me", &id(&first)).await, not_found);
    assert_eq!(broker.credentials.delete_session(&eva, "me", "nonsense").await, not_found);
    broker.credentials.delete_session(&second, "me", &id(&first)).await.unwrap();
    assert!(!broker.access.is_credential_valid(&first));
    assert_eq!(broker.credentials.delete_session(&second, "me", &id(&first)).await, not_found);
    assert_eq!(broker.credentials.delete_session(&root, "me", &id(&second)).await, not_found);
    broker.credentials.delete_session(&root, "ana", &id(&second)).await.unwrap();
    assert!(!broker.access.is_credential_valid(&second));
    broker.credentials.log_out_current(&eva).await.unwrap();
    assert!(!broker.access.is_credential_valid(&eva));
    // A second logout succeeds, because two logout requests may race.
    broker.credentials.log_out_current(&eva).await.unwrap();
    assert_eq!(broker.credentials.log_out_current(&root).await, not_found);
}

#[tokio::test]
async fn expired_sessions_are_swept_in_batches() {
    let (broker, clock) = broker_and_clock();
    let ana = user(&broker, "ana").await;
    for _ in 0..3 {
        log_in(&broker, "ana").await;
    }
    let session = broker.credentials.log_in("ana", PASSWORD, 100_000, CLIENT_IP).await.unwrap();
    clock.advance_ms(600_000);
    assert_eq!(
        broker.credentials.sweep().await,
        Ok(0),
        "deletion is delayed in case this node's clock is wrong"
    );
    clock.advance_ms(limits::CREDENTIAL_GC_DELAY_MS);
    assert_eq!(broker.credentials.sweep().await, Ok(3));
    assert_eq!(broker.credentials.sweep().await, Ok(0));
    assert!(
        broker.authenticator.authenticate_bearer(session.token.as_str(), CLIENT_IP).await.is_ok()
    );
    assert_eq!(broker.records.catalog.sessions_of(ana.user).len(), 1);
    for n in 0..501u32 {
        let value = Value::Session(Session {
            expires_ms: 5,
            expires_boottime_ms: 5,
            ..session.session.clone()
        });
        let key = RecordKey::new(Kind::Session, n.to_be_bytes());
        broker.credentials.add_credential(&key, value).await.unwrap();
    }
    assert_eq!(broker.credentials.sweep().await, Ok(500));
    assert_eq!(broker.credentials.sweep().await, Ok(1));
}

#[tokio::test]
async fn bound_session_is_valid_only_from_its_address() {
    let broker = broker();
    user(&broker, "ana").await;
    let bound = SessionOptions { ttl_seconds: 600, is_address_bound: true };
    let token = broker.credentials.log_in("ana", PASSWORD, bound, CLIENT_IP).await.unwrap().token;
    let auth_error = async |address| {
        broker.authenticator.authenticate_bearer(token.as_str(), address).await.err()
    };
    assert_eq!(auth_error(CLIENT_IP).await, None);
    assert_eq!(auth_error(OTHER_IP).await, Some(BrokerError::Unauthenticated));
    let mapped: std::net::Ipv4Addr = CLIENT_IP.to_string().parse().unwrap();
    assert_eq!(auth_error(mapped.to_ipv6_mapped().into()).await, None);
    let unbound = broker.credentials.log_in("ana", PASSWORD, 600, CLIENT_IP).await.unwrap().token;
    assert!(broker.authenticator.authenticate_bearer(unbound.as_str(), OTHER_IP).await.is_ok());
}

/// Polls an update until the user's record has changed, then drops it to simulate a crash before
/// any session record is freed.
async fn update_and_crash(broker: &Broker, caller: &Caller, name: &str, patch: UserPatch) {
    let user = UserName::parse(name).unwrap();
    let epoch = || broker.records.catalog.user(&user).unwrap().user().unwrap().sessions_epoch;
    let before = epoch();
    let update = broker.users.update_user(caller, name, patch, None);
    pin_mut!(update);
    while epoch() == before {
        assert!(
            poll!(&mut update).is_pending(),
            "the update finished before it could be interrupted"
        );
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn sessions_are_revoked_despite_crash_before_cleanup() {
    let broker = broker();
    let root = user(&broker, "root").await;
    let ana = user(&broker, "ana").await;
    let disabled = |is_disabled| UserPatch { disabled: Some(is_disabled), ..UserPatch::default() };
    let own_change = UserPatch {
        password: Some("password two".into()),
        current_password: Some(PASSWORD.into()),
        ..UserPatch::default()
    };
    let current = log_in(&broker, "ana").await;
    let other = log_in(&broker, "ana").await;
    update_and_crash(&broker, &current, "ana", own_change).await;
    assert_eq!(
        broker.records.catalog.sessions_of(ana.user).len(),
        2,
        "no session record should have been freed"
    );
    assert!(broker.access.is_credential_valid(&current));
    assert!(!broker.access.is_credential_valid(&other));
    let listed = broker.credentials.list_sessions(&ana, "me", None, 100).await.unwrap().items;
    assert_eq!(listed.len(), 1);
    let second = broker.credentials.log_in("ana", "password two", 600, CLIENT_IP).await.unwrap();
    assert!(
        broker.authenticator.authenticate_bearer(second.token.as_str(), CLIENT_IP).await.is_ok()
    );
    update_and_crash(&broker, &root, "ana", new_password("password three")).await;
    assert!(!broker.access.is_credential_valid(&current));
    assert!(
        broker.authenticator.authenticate_bearer(second.token.as_str(), CLIENT_IP).await.is_err()
    );
    let third = broker.credentials.log_in("ana", "password three", 600, CLIENT_IP).await.unwrap();
    update_and_crash(&broker, &root, "ana", disabled(true)).await;
    broker.users.update_user(&root, "ana", disabled(false), None).await.unwrap();
    assert!(
        broker.authenticator.authenticate_bearer(third.token.as_str(), CLIENT_IP).await.is_err()
    );
}

#[tokio::test]
async fn password_change_does_not_revive_revoked_session() {
    let broker = broker();
    let root = user(&broker, "root").await;
    user(&broker, "ana").await;
    let current = log_in(&broker, "ana").await;
    let disabled = |is_disabled| UserPatch { disabled: Some(is_disabled), ..UserPatch::default() };
    update_and_crash(&broker, &root, "ana", disabled(true)).await;
    broker.users.update_user(&root, "ana", disabled(false), None).await.unwrap();
    let own_change = UserPatch {
        password: Some("password two".into()),
        current_password: Some(PASSWORD.into()),
        ..UserPatch::default()
    };
    broker.users.update_user(&current, "ana", own_change, None).await.unwrap();
    assert!(!broker.access.is_credential_valid(&current));
}

#[test]
fn session_with_newer_epoch_is_valid_against_stale_user() {
    let user = UserInit {
        id: tertulia_base::ids::UserId([1; 16]),
        password: String::new(),
        password_version: 1,
        admin: false,
        disabled: false,
        created_ms: 0,
        updated_ms: 0,
        sessions_epoch: 2,
        exempt_session: None,
        keys_epoch: 0,
        is_trusted: true,
        quotas: Default::default(),
        pattern_grants: Default::default(),
    }
    .build();
    let session_at = |epoch| {
        SessionInit {
            id: SessionId([2; 16]),
            user: user.id,
            user_name: "ana".into(),
            created_ms: 0,
            expires_ms: 1,
            address: String::new(),
            epoch,
            is_address_bound: false,
            kernel_boot_id: 0,
            expires_boottime_ms: 0,
        }
        .build()
    };
    assert_eq!(
        [1, 2, 3].map(|epoch| user.is_session_valid(&session_at(epoch))),
        [false, true, true]
    );
    let other = Session { user: tertulia_base::ids::UserId([3; 16]), ..session_at(2) };
    assert!(!user.is_session_valid(&other));
}

#[tokio::test]
async fn concurrent_password_guesses_reveal_no_more_than_sequential_ones() {
    let broker = broker();
    user(&broker, "ana").await;
    let guesses = (0..30).map(|_| fail_login(&broker, "ana", CLIENT_IP));
    let errors = futures_util::future::join_all(guesses).await;
    let wrong_count = errors.iter().filter(|error| **error == BrokerError::BadCredentials).count();
    assert_eq!(wrong_count, 10, "{errors:?}");
}

#[tokio::test]
async fn single_node_session_expiry_ignores_wall_clock_steps() {
    const DAY_MS: u64 = 86_400_000;
    let (broker, clock) = broker_and_clock();
    user(&broker, "ana").await;
    let log_in = async || broker.credentials.log_in("ana", PASSWORD, 600, CLIENT_IP).await.unwrap();
    let authenticate = async |login: &NewSession| {
        broker.authenticator.authenticate_bearer(login.token.as_str(), CLIENT_IP).await
    };
    let before_step = log_in().await;
    clock.set_offset_ms(3 * DAY_MS);
    assert_eq!(broker.credentials.sweep().await, Ok(0));
    let ana = authenticate(&before_step).await.unwrap();
    let during_step = log_in().await;
    assert!(broker.access.is_credential_valid(&ana));
    assert_eq!(
        broker.credentials.list_sessions(&ana, "me", None, 10).await.unwrap().items.len(),
        2
    );
    let from_previous_boot = Session { kernel_boot_id: 2, ..before_step.session.clone() };
    assert!(broker.access.has_expired(&from_previous_boot, broker.deps.clock.wall_ms()));
    clock.set_offset_ms(0);
    clock.advance_ms(599_999);
    assert!(authenticate(&before_step).await.is_ok() && authenticate(&during_step).await.is_ok());
    clock.advance_ms(1);
    assert!(authenticate(&before_step).await.is_err() && authenticate(&during_step).await.is_err());
}
