//! Derives the outcome of an operation from its response, or from the lack of one.

use super::check::Outcome;
use serde_json::Value;

/// The result of a request.
#[derive(Debug)]
pub enum Reply {
    Response(u16, Value),
    /// The request was never sent.
    NotSent,
    /// No response arrived, so the outcome is unknown.
    Lost,
}

impl Reply {
    /// Returns the outcome of sending one message when the response has no per-message result.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::NotSent => Outcome::NotStored,
            Self::Response(503, problem) if problem["outcome"] == "not_stored" => {
                Outcome::NotStored
            }
            Self::Response(400..500, _) => Outcome::NotStored,
            _ => Outcome::Unknown,
        }
    }

    /// Returns the outcome of a settlement.
    pub fn settle_outcome(&self) -> Outcome {
        match self {
            Self::Response(200 | 204, _) => Outcome::Done,
            Self::Response(400..500, _) | Self::NotSent => Outcome::Lost,
            _ => Outcome::Unknown,
        }
    }
}

/// Returns the outcome of each message in a send.
pub fn send_outcomes(reply: &Reply, count: usize) -> Vec<Outcome> {
    if let Reply::Response(201, body) = reply {
        let results = body["results"].as_array().unwrap();
        assert_eq!(results.len(), count);
        let to_outcome = |result: &Value| match result["status"].as_str().unwrap() {
            "stored" | "duplicate" => Outcome::Stored,
            "failed" => Outcome::NotStored,
            _ => Outcome::Unknown,
        };
        return results.iter().map(to_outcome).collect();
    }
    // A problem response reports only the outcome of the first failed item.
    let is_503 = matches!(reply, Reply::Response(503, _));
    vec![if count > 1 && is_503 { Outcome::Unknown } else { reply.outcome() }; count]
}

/// Returns whether a queue's stats show no messages in any state.
pub fn is_empty(stats: &Value) -> bool {
    let states = ["ready", "leased", "delayed", "retrying", "dead"];
    states.iter().all(|state| stats[state].as_i64().unwrap() == 0)
}
