#![allow(clippy::unwrap_used)]
use super::*;
use crate::Broker;
use crate::testing::*;
use futures_util::future::join_all;
use futures_util::poll;
use tertulia_base::limits::{
    FAILED_LOGINS_PER_MINUTE, LOGINS_PER_MINUTE, PASSWORD_HASHES_PER_ADDRESS,
};
use tertulia_metadata::testing::{MEMBERS, TestCluster};

async fn basic(broker: &Broker, password: &str) -> BrokerResult<()> {
    broker.authenticator.authenticate_basic("ana", password, CLIENT_IP).await.map(drop)
}

fn is_limited(result: &BrokerResult<()>) -> bool {
    matches!(result, Err(BrokerError::RateLimited { .. }))
}

/// Takes all hashing permits of `CLIENT_IP`, so that its password checks have to wait.
async fn block_hashing(broker: &Broker) -> Vec<OwnedSemaphorePermit> {
    let acquire = |_| broker.authenticator.hash_limiter.acquire(CLIENT_IP);
    let permits = join_all((0..PASSWORD_HASHES_PER_ADDRESS).map(acquire)).await;
    permits.into_iter().map(Result::unwrap).collect()
}

#[tokio::test]
async fn limit_on_failures_also_applies_to_cached_password() {
    let (broker, clock) = broker_and_clock();
    user(&broker, "ana").await;
    basic(&broker, PASSWORD).await.unwrap();
    for n in 0..FAILED_LOGINS_PER_MINUTE {
        assert_eq!(basic(&broker, &format!("guess {n}")).await, Err(BrokerError::BadCredentials));
    }
    assert!(is_limited(&basic(&broker, PASSWORD).await));
    clock.advance_ms(60_000);
    basic(&broker, PASSWORD).await.unwrap();
}

#[tokio::test]
async fn abandoned_guesses_are_counted() {
    for (is_cached, is_basic) in [(true, true), (false, true), (false, false)] {
        let broker = broker();
        user(&broker, "ana").await;
        if is_cached {
            basic(&broker, PASSWORD).await.unwrap();
        }
        let permits = block_hashing(&broker).await;
        for n in 0..FAILED_LOGINS_PER_MINUTE {
            let password = format!("guess {n}");
            let mut guess = Box::pin(async {
                match is_basic {
                    true => basic(&broker, &password).await,
                    false => {
                        broker.credentials.log_in("ana", &password, 60, CLIENT_IP).await.map(drop)
                    }
                }
            });
            assert!(poll!(&mut guess).is_pending());
        }
        drop(permits);
        assert!(is_limited(&basic(&broker, PASSWORD).await), "{is_cached} {is_basic}");
    }
}

#[tokio::test]
async fn abandoned_guesses_count_against_the_address() {
    let broker = broker();
    let _permits = block_hashing(&broker).await;
    for n in 0..LOGINS_PER_MINUTE {
        let name = format!("user{n}");
        let mut guess =
            Box::pin(broker.authenticator.authenticate_basic(&name, "a guess", CLIENT_IP));
        assert!(poll!(&mut guess).is_pending());
        // Without a yield, Tokio's task budget would make every poll return early.
        tokio::task::yield_now().await;
    }
    assert!(is_limited(&basic(&broker, "a guess").await));
}

#[tokio::test]
async fn waiting_guesses_use_up_the_limit_for_every_password() {
    let broker = broker();
    user(&broker, "ana").await;
    let permits = block_hashing(&broker).await;
    let mut passwords: Vec<_> = (1..FAILED_LOGINS_PER_MINUTE).map(|n| format!("no {n}")).collect();
    passwords.push(PASSWORD.to_owned());
    let mut waiting: Vec<_> = passwords.iter().map(|it| Box::pin(basic(&broker, it))).collect();
    for guess in &mut waiting {
        assert!(poll!(guess).is_pending());
    }
    // The response must not reveal that another client is waiting with the same password.
    assert!(is_limited(&basic(&broker, "one more").await));
    assert!(is_limited(&basic(&broker, PASSWORD).await));
    drop(permits);
    assert_eq!(join_all(waiting).await.pop(), Some(Ok(())));
}

#[tokio::test]
async fn client_can_start_with_many_concurrent_requests() {
    let broker = broker();
    user(&broker, "ana").await;
    // A first burst that is abandoned counts as one failure.
    let permits = block_hashing(&broker).await;
    let mut abandoned: Vec<_> = (0..20).map(|_| Box::pin(basic(&broker, PASSWORD))).collect();
    for request in &mut abandoned {
        assert!(poll!(request).is_pending());
    }
    drop((abandoned, permits));
    let before = broker.deps.passwords.hash_count();
    let results = join_all((0..2 * LOGINS_PER_MINUTE).map(|_| basic(&broker, PASSWORD))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert!(broker.deps.passwords.hash_count() - before <= PASSWORD_HASHES_PER_ADDRESS as u64);
}

#[tokio::test]
async fn cache_misses_reach_other_nodes_before_they_are_hashed() {
    let nodes = TestCluster::default();
    let [first, second] = MEMBERS.map(|node| broker_at(&nodes, node));
    user(&first, "ana").await;
    basic(&first, PASSWORD).await.unwrap();
    basic(&second, PASSWORD).await.unwrap();
    let _permits = block_hashing(&first).await;
    let passwords: Vec<_> = (0..FAILED_LOGINS_PER_MINUTE).map(|n| format!("no {n}")).collect();
    let mut waiting: Vec<_> = passwords.iter().map(|it| Box::pin(basic(&first, it))).collect();
    for guess in &mut waiting {
        assert!(poll!(guess).is_pending());
    }
    // The runtime is single-threaded, so the broadcasts arrive before this query returns.
    first.records.confirm(&user_key(&UserName::parse("ana").unwrap())).await.unwrap();
    assert!(is_limited(&basic(&second, PASSWORD).await));
}

#[tokio::test]
async fn withdrawn_guess_counts_only_if_another_password_is_pending() {
    let broker = broker();
    user(&broker, "ana").await;
    let begin =
        async |password: &str| broker.authenticator.begin_guess("ana", password, CLIENT_IP).await;
    for _ in 0..FAILED_LOGINS_PER_MINUTE {
        begin("a guess").await.unwrap().withdraw();
    }
    let _neighbor = begin(PASSWORD).await.unwrap();
    for _ in 1..FAILED_LOGINS_PER_MINUTE {
        begin("a guess").await.unwrap().withdraw();
    }
    assert!(is_limited(&basic(&broker, "a guess").await));
}
