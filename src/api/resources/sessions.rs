//! Sessions: log in, list, log out.

use crate::auth::Auth;
use crate::body::{Empty, JsonBody, JsonResponse};
use crate::context::Here;
use crate::dto::sessions::{SessionCreated, SessionPage, SessionRequest, SessionView};
use crate::params::{Cursor, Limit, Path, Query, SessionSegment};
use crate::problem::Problem;
use poem_openapi::OpenApi;
use tertulia_broker::{Credential, SessionTerms};

/// The handlers of `/sessions`.
pub struct Sessions;

#[OpenApi(prefix_path = "/v1")]
impl Sessions {
    /// Log in
    #[oai(path = "/sessions", method = "post", operation_id = "create_session")]
    async fn create(
        &self,
        here: Here,
        body: JsonBody<SessionRequest>,
    ) -> Result<JsonResponse<SessionCreated>, Problem> {
        let (request, broker) = (body.0, &here.app.broker);
        let terms =
            SessionTerms { ttl_seconds: request.ttl(), bound: request.bind_ip.unwrap_or(false) };
        let (name, password) = (&request.username, request.password.as_str());
        let session = broker.access.log_in(name, password, terms, here.origin()).await?;
        let _ = here.user.set(session.user_name.clone());
        Ok(JsonResponse::created(session.into()))
    }

    /// List your sessions
    #[oai(path = "/sessions", method = "get", operation_id = "list_sessions")]
    async fn list(
        &self,
        auth: Auth,
        /// Items on a page. Default: 100.
        limit: Query<Limit>,
        /// Where the page before ended: its `next_cursor`.
        cursor: Query<Cursor>,
    ) -> Result<JsonResponse<SessionPage>, Problem> {
        let current = match &auth.caller.credential {
            Credential::Session { id, .. } => Some(*id),
            _ => None,
        };
        let broker = &auth.app.broker;
        let page = broker.access.list_sessions(&auth.caller, cursor.text(), limit.get()).await?;
        Ok(JsonResponse::ok(SessionPage::from_page(page, |session| {
            SessionView::new(session, current)
        })))
    }

    /// Log out
    #[oai(path = "/sessions/current", method = "delete", operation_id = "delete_current_session")]
    async fn delete_current(&self, auth: Auth) -> Result<Empty, Problem> {
        auth.app.broker.access.log_out_current(&auth.caller).await?;
        Ok(Empty::done())
    }

    /// End a session
    #[oai(path = "/sessions/:session_id", method = "delete", operation_id = "delete_session")]
    async fn delete(
        &self,
        auth: Auth,
        /// The session's id, from `list_sessions`.
        session_id: Path<SessionSegment>,
    ) -> Result<Empty, Problem> {
        auth.app.broker.access.delete_session(&auth.caller, &session_id.0.0).await?;
        Ok(Empty::done())
    }
}
