//! `/metrics`: which clients get them, and the series that name users and queues.

use super::auth::identify;
use super::context::Here;
use super::{problem, site};
use crate::MetricsAccess;
use futures_util::future::join_all;
use poem::Request;
use std::fmt::Write as _;
use tertulia_broker::messages::depths::STATES;
use tertulia_broker::{Broker, Caller, Quota};

/// Whether a request gets the metrics without credentials.
pub(super) fn are_open_to(request: &Request, access: MetricsAccess) -> bool {
    match access {
        MetricsAccess::All => true,
        MetricsAccess::Local => site::is_local(request),
        MetricsAccess::Login => false,
    }
}

/// The metrics that a request may see, in Prometheus' text format.
///
/// # Errors
/// 401 when the request needs credentials and has no valid ones.
pub(super) async fn render(request: &Request) -> Result<String, problem::Problem> {
    let here = Here::of(request);
    let caller = match identify(request, &here).await {
        caller if are_open_to(request, here.app.metrics_access) => caller.unwrap_or(None),
        caller => Some(caller?.ok_or_else(problem::no_credentials)?),
    };
    here.app.broker.messages.show_totals();
    let mut text = (here.app.metrics)();
    if let Some(by) = caller {
        text += &of_queues(&here.app.broker, &by);
        text += &of_quotas(&here.app.broker, &by).await;
    }
    Ok(text)
}

/// The lines in front of a gauge's series.
fn head(name: &str, help: &str) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} gauge\n")
}

/// The series of the queues and subscriptions that the caller may see. Each of their replicas tells them.
fn of_queues(broker: &Broker, by: &Caller) -> String {
    let (depths, left_out) = broker.messages.depths_for(by);
    let mut messages = head("tertulia_queue_messages", "Messages of a queue or subscription.");
    let mut bytes = head("tertulia_queue_bytes", "Bytes of its messages, as kept.");
    let mut ages = head(
        "tertulia_queue_oldest_age_seconds",
        "Time since its oldest ready or leased message was sent.",
    );
    let mut behind =
        head("tertulia_queue_replicas_behind", "Its replicas that are away or behind.");
    for depth in depths {
        // A name has no character that a label would have to escape.
        let queue = format!("queue=\"{}\"", depth.name);
        for (state, count) in STATES.into_iter().zip(depth.messages) {
            let _ =
                writeln!(messages, "tertulia_queue_messages{{{queue},state=\"{state}\"}} {count}");
        }
        let _ = writeln!(bytes, "tertulia_queue_bytes{{{queue}}} {}", depth.bytes);
        let _ = writeln!(
            ages,
            "tertulia_queue_oldest_age_seconds{{{queue}}} {}",
            depth.oldest_age_seconds
        );
        let _ =
            writeln!(behind, "tertulia_queue_replicas_behind{{{queue}}} {}", depth.replicas_behind);
    }
    let rest = head(
        "tertulia_queues_left_out",
        "Queues and subscriptions with fewer messages, which have no series.",
    );
    format!("{messages}{bytes}{ages}{behind}{rest}tertulia_queues_left_out {left_out}\n")
}

/// A series for each quota that is set, and one for its use. Only administrators see any.
async fn of_quotas(broker: &Broker, by: &Caller) -> String {
    let users = broker.access.all_limited(by);
    if users.is_empty() {
        return String::new();
    }
    let usages = join_all(users.iter().map(|user| broker.messages.usage_of(user.id))).await;
    let mut limits = head("tertulia_user_quota", "The value of a user's quota.");
    let mut used = head("tertulia_user_usage", "How much of a user's quota is used.");
    for (user, usage) in users.iter().zip(usages) {
        for quota in Quota::ALL {
            let Some(limit) = quota.of(&user.quotas) else { continue };
            // A name has no character that a label would have to escape.
            let labels = format!("{{user=\"{}\",quota=\"{}\"}}", user.name, quota.name());
            let _ = writeln!(limits, "tertulia_user_quota{labels} {limit}");
            if let Some(amount) = usage.of(quota) {
                let _ = writeln!(used, "tertulia_user_usage{labels} {amount}");
            }
        }
    }
    limits + &used
}
