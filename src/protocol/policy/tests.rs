#![allow(clippy::unwrap_used)]
use super::arn::ArnPattern;
use super::*;
use crate::settings::Syntax as _;
use serde_json::json;

const TOPIC: &str = "arn:aws:sns:us-east-1:000000000000:orders";

/// Parses a policy whose second statement has the fields of `changes`.
fn parse_with(changes: &Value) -> Result<QueuePolicy, String> {
    let statement = |topic: &str| {
        json!({
            "Effect": "Allow", "Principal": {"Service": "sns.amazonaws.com"},
            "Action": "sqs:SendMessage", "Resource": "arn:aws:sqs:us-east-1:000000000000:q",
            "Condition": {"ArnEquals": {"aws:SourceArn": topic}},
        })
    };
    let mut second = statement(TOPIC);
    second.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let document = json!({"Statement": [statement("arn:aws:sns:*:*:first"), second]});
    let policy = QueuePolicy::parse(&document.to_string())?;
    policy.check_resources("q").map(|()| policy)
}

#[test]
fn statements_that_list_topics_are_accepted() {
    let account = json!({"aws:SourceAccount": ACCOUNT_ID});
    for changes in [
        json!({"Sid": "", "Principal": "*", "Action": "SQS:SendMessage"}),
        json!({"Principal": {"AWS": ["*"]}, "Action": ["sqs:SendMessage"], "Resource": ["*"]}),
        json!({"Condition": {"ArnLike": {"AWS:SourceArn": ["arn:aws:sns:*:*:ord*", TOPIC]}}}),
        json!({"Condition": {"ForAllValues:ArnEquals": {"aws:SourceArn": [TOPIC]}}}),
        json!({"Condition": {"ArnEquals": {"aws:SourceArn": TOPIC}, "StringEquals": account}}),
    ] {
        let policy = parse_with(&changes).unwrap();
        let allowed = ["first", "orders", "Orders", "firsts"].map(|it| policy.allows(it));
        assert_eq!(allowed, [true, true, false, false], "{changes}");
    }
}

#[test]
fn other_statements_are_rejected_by_position() {
    let source = json!({"aws:SourceArn": TOPIC});
    for changes in [
        json!({"Effect": "Deny"}),
        json!({"NotAction": "sqs:PurgeQueue"}),
        json!({"Action": ["sqs:SendMessage", "sqs:ReceiveMessage"]}),
        json!({"Principal": {"AWS": "111122223333"}}),
        json!({"Principal": {"Service": "s3.amazonaws.com"}}),
        json!({"Resource": "arn:aws:sqs:*:*:other"}),
        json!({"Resource": []}),
        json!({"Condition": {}}),
        json!({"Condition": {"ArnNotEquals": source}}),
        json!({"Condition": {"ArnLike": source, "ArnEquals": source}}),
        json!({"Condition": {"ArnLike": source, "IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}}),
        json!({"Condition": {"ArnLike": source, "StringEquals": {"aws:SourceAccount": "1"}}}),
        json!({"Condition": {"ArnLike": {"aws:SourceArn": "arn:aws:s3:::bucket"}}}),
        json!({"Condition": {"StringEquals": {"aws:SourceArn": "*"}}}),
        json!({"Condition": {"ArnLike": {"aws:SourceArn": vec!["arn:aws:sns:::*a"; 17]}}}),
    ] {
        assert!(parse_with(&changes).unwrap_err().starts_with("statement 2: "), "{changes}");
    }
}

#[test]
fn wildcards_match_like_a_recursive_definition() {
    fn is_match(pattern: &[u8], name: &[u8]) -> bool {
        match (pattern, name) {
            ([b'*', rest @ ..], _) => (0..=name.len()).any(|at| is_match(rest, &name[at..])),
            ([first, rest @ ..], [next, name @ ..]) => {
                (first == next || *first == b'?') && is_match(rest, name)
            }
            _ => pattern.is_empty() && name.is_empty(),
        }
    }
    for number in 0..1_024_usize {
        let text: String =
            (0..5).map(|at| ['a', 'b', '*', '?'][(number >> (2 * at)) & 3]).collect();
        let pattern = ArnPattern::parse(&format!("arn:aws:sns:::{text}"), "sns").unwrap();
        for name in ["a", "ab", "aab", "abab", "aabab", "abaabba"] {
            let expected = is_match(text.as_bytes(), name.as_bytes());
            assert_eq!(pattern.matches(name), expected, "{text} {name}");
        }
    }
}

#[test]
fn a_redrive_allow_policy_lists_queues_by_their_exact_name() {
    let jobs = "arn:aws:sqs:us-east-1:000000000000:jobs";
    for (permission, arns, expected) in [
        ("allowAll", vec![], Some([true, true, true])),
        ("denyAll", vec![], Some([false, false, false])),
        ("byQueue", vec![jobs], Some([true, false, false])),
        ("byQueue", vec![], None),
        ("byQueue", vec![jobs; 11], None),
        ("byQueue", vec!["*"], None),
        ("byQueue", vec![TOPIC], None),
        ("allowAll", vec![jobs], None),
        ("all", vec![], None),
    ] {
        let text = json!({"redrivePermission": permission, "sourceQueueArns": arns}).to_string();
        let policy = RedriveAllowPolicy::parse(&text).ok();
        let allowed = policy.map(|it| ["jobs", "jobs2", "jobs/jobs"].map(|name| it.allows(name)));
        assert_eq!(allowed, expected, "{text}");
    }
}
