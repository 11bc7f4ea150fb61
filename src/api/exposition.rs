//! `/metrics`: which clients get them, and the series that name users.

use super::auth::identify;
use super::context::Here;
use super::{problem, site};
use crate::broker::{Broker, Caller, Quota};
use crate::config::MetricsAccess;
use futures_util::future::join_all;
use poem::Request;
use std::fmt::Write as _;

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
    let mut text = (here.app.metrics)();
    if let Some(by) = caller {
        text += &of_quotas(&here.app.broker, &by).await;
    }
    Ok(text)
}

/// A series for each quota that is set, and one for its use. Only administrators see any.
async fn of_quotas(broker: &Broker, by: &Caller) -> String {
    let users = broker.access.all_limited(by);
    if users.is_empty() {
        return String::new();
    }
    let usages = join_all(users.iter().map(|user| broker.messages.usage_of(user.id))).await;
    let head = |name, help| format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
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
