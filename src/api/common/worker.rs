//! The headers with which a worker identifies itself. Unlike a field or a query parameter, they are
//! ignored by a node that does not know them.

use crate::dto::problem::Problem;
use poem::Request;
use poem::http::HeaderName;
use std::sync::Arc;
use tertulia_base::workers::{
    InvalidWorkerName, WORKER_ID_HEADER, WORKER_NAME_HEADER, WorkerIdentity, parse_worker_name,
};

const WORKER_NAME: HeaderName = HeaderName::from_static(WORKER_NAME_HEADER);
const WORKER_ID: HeaderName = HeaderName::from_static(WORKER_ID_HEADER);

/// A malformed header, as named in a problem.
#[derive(Clone, Copy, Debug)]
pub struct InvalidHeader(&'static str);

impl InvalidHeader {
    pub fn to_problem(self) -> Problem {
        Problem::invalid(self.0, InvalidWorkerName.to_string(), "pattern")
    }
}

/// Returns the worker that makes a request, or `None` if it has no name.
///
/// # Errors
/// Returns the first header that is malformed.
pub fn parse_worker(request: &Request) -> Result<Option<Arc<WorkerIdentity>>, InvalidHeader> {
    let read = |header: HeaderName, field: &'static str| {
        let text = request.headers().get(header).map(|it| it.to_str().unwrap_or_default());
        text.map(parse_worker_name).transpose().map_err(|_| InvalidHeader(field))
    };
    let Some(name) = read(WORKER_NAME, "header.X-Worker-Name")? else { return Ok(None) };
    let id = read(WORKER_ID, "header.X-Worker-Id")?;
    Ok(Some(Arc::new(WorkerIdentity { name, id })))
}
