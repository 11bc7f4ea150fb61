//! Replaces the placeholders of a call with values from earlier responses.

use super::Driver;
use crate::clock::wall_ms;
use crate::connection::Reply;
use crate::endpoint;
use crate::ledger::client::timestamp;
use crate::ledger::finality::Delivery;
use crate::ledger::step::{Call, Protocol, items, label_of, text};
use crate::ledger::topology::Place;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Bindings {
    /// The message that each receipt or id refers to.
    pub deliveries: BTreeMap<String, Delivery>,
    /// The unused receipts, oldest first, by place and by whether they came from SQS.
    pub receipts: BTreeMap<(Place, bool), Vec<String>>,
    /// The latest value of each of the other placeholders.
    pub values: BTreeMap<&'static str, Value>,
    /// A second send with one of these would rightly be a duplicate.
    resent_keys: BTreeSet<String>,
}

impl Bindings {
    fn value(&mut self, placeholder: &str, call: &Call) -> Option<Value> {
        let (name, argument) = placeholder.split_once(':').unwrap_or((placeholder, ""));
        match name {
            "$receipt" => {
                let key = (call.place.clone(), call.protocol == Protocol::Sqs);
                let receipts = self.receipts.get_mut(&key).filter(|it| !it.is_empty())?;
                let index = if argument == "oldest" { 0 } else { receipts.len() - 1 };
                Some(json!(receipts.remove(index)))
            }
            "$time" => {
                let offset_ms = argument.parse::<i64>().unwrap() * 1_000;
                Some(json!(timestamp(wall_ms().saturating_add_signed(offset_ms))))
            }
            "$url_202" => Some(
                endpoint::config(&format!("/{}?{}", call.place, endpoint::ACK_ON_202))["url"]
                    .take(),
            ),
            "$url" | "$secret" => {
                Some(endpoint::config(&format!("/{}", call.place))[&name[1..]].take())
            }
            "$dead_letter_key" => {
                self.values.remove(name).filter(|key| self.resent_keys.insert(key.to_string()))
            }
            // New labels tell the restored messages from their originals.
            "$backup" => {
                let mut messages = self.values.remove(name)?;
                for message in messages.as_array_mut()? {
                    let body = &mut message["content"]["body"];
                    *body = json!(format!("{}{}", text(&call.body["restore_id"]), text(body)));
                }
                Some(messages)
            }
            _ => self.values.get(name).cloned(),
        }
    }

    /// Returns `None` if a placeholder has no value. Arrays and objects omit what they can.
    fn substitute(&mut self, value: &Value, call: &Call) -> Option<Value> {
        match value {
            Value::String(text) if text.starts_with('$') => self.value(text, call),
            Value::Array(items) if !items.is_empty() => {
                let items: Vec<_> =
                    items.iter().filter_map(|it| self.substitute(it, call)).collect();
                (!items.is_empty()).then_some(Value::Array(items))
            }
            Value::Object(fields) if !fields.is_empty() => {
                let mut object = Value::Null;
                for (name, field) in fields {
                    match self.substitute(field, call) {
                        Some(field) => object[name] = field,
                        None if ["extend", "release"].contains(&name.as_str()) => {}
                        None => return None,
                    }
                }
                object.is_object().then_some(object)
            }
            _ => Some(value.clone()),
        }
    }
}

impl Driver {
    /// Returns `None` if the call cannot be made, for example because no message was received.
    pub(super) async fn resolve(&mut self, call: Call) -> Option<Call> {
        let id = call.target.split('/').find(|it| it.starts_with("$id"));
        if let Some(id) = id.or(call.body["message_ids"][0].as_str()) {
            self.bind_id(&call.place, id.strip_prefix("$id:").unwrap_or("id")).await?;
        }
        let mut segments = Vec::new();
        for segment in call.target.split('/') {
            segments.push(text(&self.bindings.substitute(&json!(segment), &call)?).to_owned());
        }
        let body = self.bindings.substitute(&call.body, &call)?;
        Some(Call { target: segments.join("/"), body, ..call })
    }

    /// Binds `$id` to a listed message that has the given field.
    async fn bind_id(&mut self, place: &str, field: &str) -> Option<()> {
        let received_ms = wall_ms();
        let browse = Call::v1("GET", place, "/messages?include=body&limit=10", Value::Null);
        let Reply::Response(200, page) = self.client.call(&browse).await else { return None };
        let messages: Vec<_> =
            items(&page["items"]).iter().filter(|it| !it[field].is_null()).collect();
        let message = messages.get(self.succeeded.len() % messages.len().max(1))?;
        let id = text(&message["id"]).to_owned();
        let label = label_of(&message["body"]).to_owned();
        self.log(&format!("{label} has the id {id}"));
        self.bindings.values.insert("$id", json!(id));
        let delivery =
            Delivery { label, place: place.to_owned(), id: Some(id.clone()), received_ms };
        self.bindings.deliveries.insert(id, delivery);
        Some(())
    }
}
