//! Example for the Rust client from openapi-generator (library `reqwest`).
//!
//!     cargo run -- DIR URL URL URL
//!
//! DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.

use reqwest::{Certificate, Client};
use std::error::Error;
use std::path::Path;
use tertulia_client::apis::configuration::Configuration;
use tertulia_client::apis::messages_api::{
    ack_message, extend_lease, receive_messages, send_messages, send_raw_message,
};
use tertulia_client::apis::queues_api::put_queue;
use tertulia_client::apis::sessions_api::{create_session, delete_current_session};
use tertulia_client::apis::subscriptions_api::{
    ack_subscription_message, put_subscription, receive_subscription_messages,
};
use tertulia_client::apis::topics_api::{publish_messages, put_topic};
use tertulia_client::apis::users_api::{get_current_user, register_user};
use tertulia_client::models::{
    LeaseExtension, OutgoingMessage, Problem, QueueConfig, ReceiveRequest, ReceivedMessage,
    Registration, SendRequest, SessionRequest, SubscriptionConfig, SubscriptionFilter,
};

/// Reads the first message of an event stream. The generated function would block until EOF.
async fn first_message(
    node: &Configuration,
    queue: &str,
) -> Result<ReceivedMessage, Box<dyn Error>> {
    let url = format!("{}/v1/queues/{queue}/stream?max_in_flight=1", node.base_path);
    let token = node.bearer_access_token.as_deref().unwrap_or_default();
    let mut response = node.client.get(url).bearer_auth(token).send().await?.error_for_status()?;
    let mut text = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        text.extend_from_slice(&chunk);
        let last_newline = text.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
        let lines = std::str::from_utf8(&text[..last_newline])?.lines();
        for data in lines.filter_map(|line| line.strip_prefix("data: ")) {
            if data.starts_with("{\"id\"") {
                return Ok(serde_json::from_str(data)?);
            }
        }
    }
    Err("the stream ended".into())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [dir, urls @ ..] = &arguments[..] else { return Err("DIR URL URL URL".into()) };
    let dir = Path::new(dir);
    let ca = Certificate::from_pem(&std::fs::read(dir.join("ca.pem"))?)?;
    let client = Client::builder().tls_certs_only([ca]).build()?;
    let node = |url: &String, token: Option<&String>| Configuration {
        base_path: url.clone(),
        client: client.clone(),
        bearer_access_token: token.cloned(),
        ..Configuration::new()
    };

    // Register and log in. The session token is valid on every node.
    let anonymous = node(&urls[0], None);
    let name = "alice".to_owned();
    let password = "correct horse".to_owned();
    register_user(&anonymous, Registration::new(name.clone(), password.clone())).await?;
    let session = create_session(&anonymous, SessionRequest::new(name, password)).await?;
    let [one, two, three] = [0, 1, 2].map(|index| node(&urls[index], Some(&session.token)));

    // Send through the first node, then receive and extend the lease through the second.
    let config = QueueConfig { lease_seconds: Some(60), ..QueueConfig::new() };
    put_queue(&one, "orders", None, Some(config)).await?;
    let coffees =
        OutgoingMessage { body: Some("two coffees".to_owned()), ..OutgoingMessage::new() };
    let send = SendRequest::new(vec![coffees]);
    let sent = send_messages(&one, "orders", send.clone(), None, Some("order-17")).await?;
    assert_eq!(sent.results[0].status, "stored");
    let options = ReceiveRequest { wait_seconds: Some(5), ..ReceiveRequest::new() };
    let received = receive_messages(&two, "orders", None, Some(options.clone())).await?;
    let message = &received.messages[0];
    assert_eq!((message.body.as_deref(), &*message.sender), (Some("two coffees"), "alice"));
    let receipt = message.receipt.as_deref().ok_or("no receipt")?;
    let lease = extend_lease(&two, "orders", receipt, LeaseExtension::new(600)).await?;
    assert_eq!(lease.receipt, receipt);

    // Kill the second node. The lease is replicated, so the third node can accept the ack.
    let pid = std::fs::read_to_string(dir.join("node-2/pid"))?;
    let killed = std::process::Command::new("kill").args(["-KILL", pid.trim()]).status()?;
    assert!(killed.success());
    ack_message(&three, "orders", receipt).await?;

    // Publish through the first node and receive through the third.
    put_topic(&three, "news", None, None).await?;
    let filter =
        SubscriptionFilter { routing_key: Some("sports.#".to_owned()), ..Default::default() };
    let sports = SubscriptionConfig { filter: Some(Box::new(filter)), ..Default::default() };
    put_subscription(&one, "news", "sports", None, Some(sports)).await?;
    let goal = OutgoingMessage {
        body: Some("goal".to_owned()),
        routing_key: Some("sports.football".to_owned()),
        ..OutgoingMessage::new()
    };
    let news = SendRequest::new(vec![goal]);
    let published = publish_messages(&one, "news", news, None, None, None).await?;
    assert_eq!(published.results[0].matched_subscriptions, 1);
    let received = receive_subscription_messages(&three, "news", "sports", None, Some(options));
    let received = received.await?;
    assert_eq!(received.messages[0].body.as_deref(), Some("goal"));
    let receipt = received.messages[0].receipt.as_deref().ok_or("no receipt")?;
    ack_subscription_message(&one, "news", "sports", receipt).await?;

    // Receive a pushed message from an event stream.
    send_messages(&one, "orders", send, None, None).await?;
    assert_eq!(first_message(&three, "orders").await?.body.as_deref(), Some("two coffees"));

    // Send a JSON object as the whole body.
    let tea = [("drink".to_owned(), "tea".into())].into();
    let due = Some("2020-01-01T00:00:00+02:00");
    send_raw_message(
        &one, "orders", tea, None, None, None, None, None, None, None, None, None, due, None,
        None, None,
    )
    .await?;

    // Log out. This revokes the token on every node.
    delete_current_session(&one).await?;
    let error = get_current_user(&three).await.expect_err("the token is still valid");
    let tertulia_client::apis::Error::ResponseError(response) = error else {
        return Err(error.into());
    };
    let problem: Problem = serde_json::from_str(&response.content)?;
    assert_eq!(problem.code, "unauthenticated");
    Ok(())
}
