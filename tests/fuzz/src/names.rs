//! Names of users, queues, topics and subscriptions.

use regex::Regex;
use std::sync::LazyLock;
use tertulia_base::names::{
    NAME_PATTERN, NameError, QueueName, SubscriptionName, TopicName, UserName,
};
use url::Url;

/// The name pattern published in the OpenAPI document.
static PATTERN: LazyLock<Regex> = LazyLock::new(|| Regex::new(NAME_PATTERN).unwrap());

pub fn check(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    let name = QueueName::parse(text);
    assert_eq!(
        name.is_ok(),
        PATTERN.is_match(text),
        "the parser disagrees with the OpenAPI pattern"
    );
    let error = name.as_ref().err().copied();
    assert_eq!(TopicName::parse(text).err(), error);
    assert_eq!(SubscriptionName::parse(text).err(), error);
    let error = if text == "me" { Some(NameError::Reserved) } else { error };
    assert_eq!(UserName::parse(text).err(), error);
    let Ok(name) = name else { return };
    assert_eq!((name.as_str(), name.to_string().as_str()), (text, text));
    // A valid name is unchanged by the URL normalization that browsers and proxies apply.
    let path = format!("/v1/queues/{name}/messages");
    assert_eq!(Url::parse(&format!("https://localhost{path}")).unwrap().path(), path);
}
