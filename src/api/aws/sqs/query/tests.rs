#![allow(clippy::unwrap_used)]

use super::*;
use crate::json::VALUES_MAX;
use serde_json::json;

fn parse_body(body: &str) -> Result<(Action, Value), AwsError> {
    parse(&Uri::from_static("/"), body.as_bytes())
}

#[test]
fn numbered_parameters_become_lists_and_maps() {
    let body = "Action=SendMessageBatch&Version=2012-11-05&QueueUrl=q\
        &SendMessageBatchRequestEntry.10.Id=b&SendMessageBatchRequestEntry.10.DelaySeconds=5\
        &SendMessageBatchRequestEntry.2.Id=a&SendMessageBatchRequestEntry.2.MessageBody=1+%2B+1\
        &SendMessageBatchRequestEntry.2.MessageAttribute.1.Name=DelaySeconds\
        &SendMessageBatchRequestEntry.2.MessageAttribute.1.Value.StringValue=7";
    let attributes = json!({"DelaySeconds": {"StringValue": "7"}});
    let entries = json!([
        {"Id": "a", "MessageBody": "1 + 1", "MessageAttributes": attributes},
        {"Id": "b", "DelaySeconds": 5},
    ]);
    let expected = json!({"QueueUrl": "q", "Entries": entries});
    assert_eq!(parse_body(body).unwrap(), (Action::SendMessageBatch, expected));
}

#[test]
fn single_item_needs_no_number() {
    let (_, request) = parse_body("Action=CreateQueue&Tag.Key=a&Tag.Value=&TagKeys=").unwrap();
    assert_eq!(request, json!({"tags": {"a": ""}, "TagKeys": []}));
}

#[test]
fn path_supplies_a_missing_queue_url() {
    let queue_url = |uri| parse(&Uri::from_static(uri), b"").unwrap().1["QueueUrl"].clone();
    assert_eq!(queue_url("/0/a?Action=PurgeQueue&X-Amz-Expires=1"), "0/a");
    assert_eq!(queue_url("/0/a?Action=PurgeQueue&QueueUrl=b"), "b");
    assert_eq!(queue_url("/0/a?Action=GetQueueUrl"), Value::Null);
}

#[test]
fn ambiguous_or_oversized_forms_are_rejected() {
    let many: String = (0..VALUES_MAX).map(|index| format!("&TagKey.{index}=a")).collect();
    for (parameters, code) in [
        ("&QueueUrl=%FF", "MalformedQueryString"),
        ("&QueueUrl=%F", "MalformedQueryString"),
        ("&Action=PurgeQueue", "InvalidParameterValue"),
        ("&a=1&a.b=2", "InvalidParameterValue"),
        ("&a.b=1&a=2", "InvalidParameterValue"),
        ("&a.b.c.d.e.f.g.h=1", "InvalidParameterValue"),
        ("&TagKey.1=a&TagKeys.1=b", "InvalidParameterValue"),
        ("&Tag.1.Key=a&Tag.1.Value=1&Tag.2.Key=a&Tag.2.Value=2", "InvalidParameterValue"),
        ("&Tag.1.Key=a", "MissingParameter"),
        (many.as_str(), "InvalidParameterValue"),
    ] {
        let error = parse_body(&format!("Action=TagQueue{parameters}")).unwrap_err();
        assert_eq!(error.code, code, "{parameters}");
    }
}

#[test]
fn response_repeats_elements_and_escapes_text() {
    let result = json!({"Messages": [{"Body": "<&>\r\n\0é"}, {"Attributes": {"Tags": "1"}}]});
    let xml = String::from_utf8(encode(Action::ReceiveMessage, &result, 0, "id")).unwrap();
    let expected = "<ReceiveMessageResult>\
        <Message><Body>&lt;&amp;&gt;&#xD;\n\u{fffd}é</Body></Message>\
        <Message><Attribute><Name>Tags</Name><Value>1</Value></Attribute></Message>\
        </ReceiveMessageResult><ResponseMetadata><RequestId>id</RequestId></ResponseMetadata>";
    assert!(xml.contains(expected), "{xml}");
}

#[test]
fn json_response_has_the_structure_of_the_xml() {
    let result = json!({"Messages": [{"Attributes": {"Messages": "1"}}]});
    let body = encode_as_json(Action::ReceiveMessage, &result, 0, "id");
    let messages = json!([{"Attributes": [{"Name": "Messages", "Value": "1"}]}]);
    let expected = json!({"ReceiveMessageResponse": {
        "ReceiveMessageResult": {"messages": messages},
        "ResponseMetadata": {"RequestId": "id"},
    }});
    assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
}

#[test]
fn error_quotes_only_the_start_of_a_long_name() {
    let name = "n".repeat(100_000);
    let error = parse_body(&format!("Action=TagQueue&{name}=1&{name}=2")).unwrap_err();

    // A long message is truncated, which would drop the remedy.
    assert!(error.message.ends_with("; remove it"), "{}", error.message);
}
