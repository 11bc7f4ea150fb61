//! Maps a request's method and path to its entry in the operations table.

use super::operations::{EXTRA_PATHS, OPERATIONS, Operation};
use crate::legacy;
use std::borrow::Cow;
use std::sync::LazyLock;
use tertulia_api_httpd::uri::{percent_decode, segments};

/// The WebSocket path, which is not in the OpenAPI document because OpenAPI cannot describe it.
pub const WEBSOCKET_PATH: &str = "/v1/connect";

/// The route that matches a request path.
#[derive(Clone, Copy, Debug)]
pub struct MatchedPath {
    /// The path template, as it appears in logs and metrics.
    pub template: &'static str,
    /// The operation, or `None` if the table has no entry for this method and path.
    pub operation: Option<&'static Operation>,
}

/// A node in the tree of path templates, which has one level per segment.
#[derive(Default)]
struct Node {
    literals: Vec<(&'static str, Node)>,
    /// The child for a parameter, which matches one non-empty segment.
    parameter: Option<Box<Node>>,
    /// The template that ends here, if any.
    template: Option<&'static str>,
    operations: Vec<&'static Operation>,
}

static ROOT: LazyLock<Node> = LazyLock::new(|| {
    let mut root = Node::default();
    for template in templates() {
        let node = template.split('/').skip(1).fold(&mut root, Node::child);
        node.template = Some(template);
        node.operations = OPERATIONS.iter().filter(|op| op.path == template).collect();
    }
    root
});

/// Returns all path templates, some of them repeatedly. Those of the REST API come first, because
/// the children of a node are searched in this order.
fn templates() -> impl Iterator<Item = &'static str> {
    let paths = OPERATIONS.iter().map(|op| op.path);
    let legacy_paths = legacy::MOM_OPERATIONS.iter().map(|op| op.path);
    paths.chain(EXTRA_PATHS.iter().copied()).chain(legacy_paths)
}

impl Node {
    /// Returns the child for a segment of a template, and adds it if necessary.
    fn child(&mut self, segment: &'static str) -> &mut Self {
        if segment.starts_with('{') {
            return self.parameter.get_or_insert_default().as_mut();
        }

        let position = self.literals.iter().position(|(literal, _)| *literal == segment);
        let index = position.unwrap_or(self.literals.len());
        if position.is_none() {
            self.literals.push((segment, Self::default()));
        }
        &mut self.literals[index].1
    }

    /// Returns the node of the template that matches the rest of a path. A literal takes precedence
    /// over a parameter.
    fn find(&self, path: &str) -> Option<&Self> {
        let Some(path) = path.strip_prefix('/') else {
            return (path.is_empty() && self.template.is_some()).then_some(self);
        };
        let length = path.bytes().position(|byte| byte == b'/').unwrap_or(path.len());
        let (segment, rest) = path.split_at(length);

        let literal = self.literals.iter().find(|(literal, _)| *literal == segment);
        let parameter = self.parameter.as_deref().filter(|_| !segment.is_empty());
        literal.and_then(|(_, child)| child.find(rest)).or_else(|| parameter?.find(rest))
    }
}

/// Returns the route that matches a request. A HEAD request is routed like a GET request.
pub fn route(method: &str, path: &str) -> Option<MatchedPath> {
    let node = ROOT.find(path)?;
    let method = if method == "HEAD" { "GET" } else { method };
    let operation = node.operations.iter().copied().find(|op| op.method == method);
    Some(MatchedPath { template: node.template?, operation })
}

/// Returns the decoded value of the path parameter at the zero-based `index`. `path` must match
/// `template`.
pub fn parameter<'a>(template: &str, path: &'a str, index: usize) -> Option<Cow<'a, str>> {
    let pairs = segments(template).zip(segments(path));
    let (_, value) = pairs.filter(|(expected, _)| expected.starts_with(b"{")).nth(index)?;
    percent_decode(std::str::from_utf8(value).ok()?)
}

/// Returns the methods that a template supports, formatted for the `Allow` header.
pub fn allowed_methods(template: &str) -> String {
    let operations = OPERATIONS.iter().filter(|op| op.path == template);
    let legacy_routes =
        legacy::MOM_OPERATIONS.iter().filter(|op| op.path == template).map(|op| op.method);
    let mut methods: Vec<&str> = operations.map(|op| op.method).chain(legacy_routes).collect();
    if methods.is_empty() {
        methods.push("GET");
    }
    let has_side_effects = legacy::find_operation("GET", template).is_some_and(|op| !op.is_safe());
    if methods.contains(&"GET") && !has_side_effects {
        methods.push("HEAD");
    }
    methods.sort_unstable();
    methods.join(", ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_resolve_to_operations() {
        let id = |method, path| route(method, path).and_then(|r| r.operation).map(|o| o.id);
        assert_eq!(id("GET", "/v1/users/me"), Some("get_current_user"));
        assert_eq!(id("GET", "/v1/users/alice"), Some("get_user"));
        assert_eq!(id("PATCH", "/v1/users/me"), None);
        assert_eq!(id("DELETE", "/v1/sessions/current"), Some("delete_current_session"));
        assert_eq!(id("DELETE", "/v1/queues/a/leases/xyz"), Some("ack_message"));
        assert_eq!(id("HEAD", "/livez"), Some("get_liveness"));
        assert!(route("GET", "/v1/queues/").is_none());
        assert!(route("POST", "/v1/queues//messages").is_none());
        assert!(route("POST", "/v1/queues/a/messagesx").is_none());
        assert!(route("GET", "/v2").is_none());
        assert_eq!(route("PUT", "/v1/queues/a/leases/r").unwrap().template.matches('{').count(), 2);
        assert_eq!(allowed_methods("/v1/queues/{queue}"), "DELETE, GET, HEAD, PATCH, PUT");
        assert_eq!(parameter("/a/{b}/c/{d}", "/a/x/c/%2A%c3%b1", 1).unwrap(), "*ñ");
        assert_eq!(["%e8", "%4", "%zz"].map(percent_decode), [None, None, None]);
        assert_eq!(allowed_methods("/docs/"), "GET, HEAD");
    }

    #[test]
    fn every_template_matches_its_own_paths() {
        for template in templates() {
            let path = template.replace(['{', '}'], "~");
            assert_eq!(route("GET", &path).unwrap().template, template);
        }
    }

    #[test]
    fn parameter_matches_if_the_literal_leads_to_no_template() {
        let template = |path| route("GET", path).map(|matched| matched.template);
        assert_eq!(template("/v1/users/me/sessions"), Some("/v1/users/{username}/sessions"));
        assert_eq!(template("/console/vendor"), Some("/console/{file}"));

        for path in ["", "*", "v1", "//", "/v1//", "/console", "/v1/backup", "/v1/users/me/"] {
            assert_eq!(template(path), None, "{path}");
        }
    }
}
