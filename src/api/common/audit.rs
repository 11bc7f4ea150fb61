//! Describes HTTP requests for the audit log: which are always recorded, what their object is, and
//! how they ended. [`tertulia_broker::audit`] writes the record.

use super::context::RequestContext;
use super::legacy::{MomCall, MomOperation};
use crate::dto::problem::{self, Problem};
use crate::routes::MatchedPath;
use crate::routes::WEBSOCKET_PATH;
use poem::Response;
use poem::http::StatusCode;
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use tertulia_api_httpd::uri::percent_decode;
use tertulia_api_types::codes;
use tertulia_broker::audit::{AuditGuard, AuditOutcome, AuditTrail};

/// Creates the trail of a request.
pub fn new_trail(
    route: Option<MatchedPath>,
    mom: Option<MomCall>,
    address: IpAddr,
    request_id: &str,
) -> Arc<AuditTrail> {
    let (operation, is_always_recorded) =
        match (route.and_then(|it| it.operation), mom.and_then(|it| it.op)) {
            (Some(op), _) => (op.id, op.is_always_audited()),
            (None, Some(op)) => (op.name, !op.is_safe() && !op.is_message_operation()),
            _ if route.is_some_and(|it| it.template == WEBSOCKET_PATH) => ("connect", false),
            _ => ("-", false),
        };
    AuditTrail::new(operation, is_always_recorded, address, request_id.into())
}

/// Writes a request's record when it is dropped, unless the handler is still running.
pub struct RequestAudit<'a> {
    ctx: &'a RequestContext,
    route: Option<MatchedPath>,
    path: &'a str,
    _guard: AuditGuard,
}

impl<'a> RequestAudit<'a> {
    pub fn start(ctx: &'a RequestContext, route: Option<MatchedPath>, path: &'a str) -> Self {
        Self { ctx, route, path, _guard: ctx.audit.guard() }
    }
}

impl Drop for RequestAudit<'_> {
    /// Describes the request only now, because most requests are not recorded.
    fn drop(&mut self) {
        let trail = &self.ctx.audit;
        if !trail.may_be_recorded() {
            return;
        }
        if let Some((caller, _)) = self.ctx.admitted.get() {
            caller.audit_trail();
        }
        if let Some(call) = self.ctx.mom {
            describe_legacy_parameters(trail, call.op, &self.ctx.query);
        } else if let Some(route) = self.route {
            let user = self.ctx.user.get().map(|name| name.as_str());
            describe_path(trail, route.template, self.path, user);
        }
    }
}

/// Returns the name under which a path parameter is logged, or `None` if it must not be logged.
fn parameter_key(placeholder: &str) -> Option<&'static str> {
    Some(match placeholder {
        "{queue}" => "queue",
        "{topic}" => "topic",
        "{subscription}" => "subscription",
        "{schedule}" => "schedule",
        "{username}" => "user",
        "{grantee}" => "grantee",
        "{pattern}" => "pattern",
        "{session_id}" => "session",
        "{api_key_id}" => "api_key",
        "{message_id}" => "message",
        "{task_id}" => "task",
        "{consumer_id}" => "consumer",
        "{node}" => "node",
        _ => return None,
    })
}

/// Takes the object from the first path parameter, and adds the others as details. `user` is the
/// caller's name, which replaces `me`.
fn describe_path(trail: &AuditTrail, template: &str, path: &str, user: Option<&str>) {
    let pairs = template.split('/').zip(path.split('/'));
    let mut names = pairs
        .filter_map(|(segment, value)| Some((parameter_key(segment)?, percent_decode(value)?)))
        .map(|(key, name)| match (key, user) {
            ("user" | "grantee", Some(user)) if name == "me" => (key, Cow::Borrowed(user)),
            _ => (key, name),
        })
        .peekable();

    let Some((kind, name)) = names.next() else { return };
    match names.next_if(|(key, _)| *key == "subscription") {
        Some((kind, subscription)) => trail.set_object(kind, &format!("{name}/{subscription}")),
        None => trail.set_object(kind, &name),
    }

    for (key, name) in names {
        trail.add_parameter(key, &name);
    }
}

/// Takes the object from the parameters that a legacy route defines. It ignores all others.
pub fn describe_legacy_parameters(
    trail: &AuditTrail,
    op: Option<&MomOperation>,
    pairs: &[(String, String)],
) {
    let kinds = [("nameTopic", "topic"), ("nameExchange", "exchange"), ("nameQueue", "queue")];
    let is_defined =
        |name: &str| op.is_some_and(|op| op.parameters.iter().any(|it| it.name == name));
    let mut names = kinds.into_iter().filter(|(parameter, _)| is_defined(parameter)).filter_map(
        |(parameter, kind)| {
            pairs.iter().find(|(key, _)| key == parameter).map(|(_, name)| (kind, name.as_str()))
        },
    );
    if let Some((kind, name)) = names.next() {
        trail.set_object(kind, name);
    }
    for (key, name) in names {
        trail.add_parameter(key, name);
    }
}

/// Sets the outcome of a request that failed with `problem`.
pub fn set_problem(trail: &AuditTrail, problem: &Problem) {
    let outcome = match problem.body.status {
        401 | 403 => AuditOutcome::Denied,
        _ if problem.body.code == codes::INVALID_RECEIPT.id => AuditOutcome::Denied,
        500 => AuditOutcome::Unknown,
        _ if problem.is_outcome_unknown() => AuditOutcome::Unknown,
        429 | 501.. => AuditOutcome::Failed,
        _ => AuditOutcome::Invalid,
    };
    trail.set_outcome(outcome, &problem.body.code);
}

/// Sets the outcome from the response's status, unless a problem has already set it. Only legacy
/// routes fail without a problem.
pub fn set_status(trail: &AuditTrail, status: StatusCode) {
    let (outcome, reason) = match status.as_u16() {
        0..=399 => (AuditOutcome::Ok, ""),
        401 => (AuditOutcome::Denied, codes::UNAUTHENTICATED.id),
        403 => (AuditOutcome::Denied, codes::FORBIDDEN.id),
        429 => (AuditOutcome::Failed, ""),
        500.. => (AuditOutcome::Unknown, ""),
        _ => (AuditOutcome::Invalid, ""),
    };
    trail.set_outcome(outcome, reason);
}

/// Sets the outcome of a handler that finished after its client had left or timed out.
pub(super) fn set_result(trail: &AuditTrail, result: &poem::Result<Response>) {
    match result {
        Ok(response) => set_status(trail, response.status()),
        Err(error) => set_problem(trail, &problem::from_error(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::OPERATIONS;

    #[test]
    fn every_path_parameter_except_the_receipt_is_logged() {
        for op in OPERATIONS.iter() {
            for placeholder in op.path.split('/').filter(|it| it.starts_with('{')) {
                let is_logged = parameter_key(placeholder).is_some();
                assert_eq!(is_logged, placeholder != "{receipt}", "{}", op.path);
            }
        }
    }

    #[test]
    fn only_reads_and_the_message_path_are_not_always_recorded() {
        let exempt = OPERATIONS.iter().filter(|op| !op.is_read && !op.is_always_audited());
        for op in exempt {
            let is_lease =
                ["/leases", "/settlements", "/heartbeats"].iter().any(|it| op.path.contains(it));
            let is_send =
                op.takes_raw_message() || (op.method == "POST" && op.path.ends_with("/messages"));
            assert!(is_lease || is_send || op.id == "test_filters", "{}", op.id);
        }
    }
}
