//! One question to the broker, whichever node answers it.

use super::access::{Output, RemoteAccess, system_ca};
use crate::cli::exit::{Ends, FAILURE};
use crate::cli::process::print;
use anyhow::anyhow;
use bytes::Bytes;
use hyper::Method;
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_base::seams::{SystemNet, SystemSpawn};
use tertulia_client::{
    Authorization, Call, Client, ClientAnswer, Connection, Endpoint, Failure, FieldFault,
    NoConnection, Problem, REQUEST_TIME, pause,
};

/// How often all nodes are asked in turn, where some answer "later".
const ROUNDS_MAX: u32 = 3;
/// Edits up to which a name counts as a typo of another one.
const EDITS_MAX: usize = 2;
/// Bytes of a body for which another second is granted.
const BYTES_PER_SECOND: usize = 256 << 10;

/// The broker, through any of its nodes.
pub(super) struct RemoteBroker {
    connection: Connection,
    endpoints: usize,
    username: Option<String>,
    has_token: bool,
    /// The path of the last request.
    last_path: String,
    pub output: Output,
}

/// A request that came to nothing, as far as we know.
#[derive(Debug)]
pub(super) struct Failed {
    last: Last,
    /// One of the tries may have had its effect.
    pub is_unknown: bool,
}

/// What the last round of tries came to.
#[derive(Debug)]
enum Last {
    /// No node answered: what each came to.
    Away(Vec<(Endpoint, Failure)>),
    /// The broker said no.
    Refused(ClientAnswer),
}

impl Failed {
    /// The problem's code; empty if nobody answered.
    pub fn code(&self) -> String {
        match &self.last {
            Last::Away(_) => String::new(),
            Last::Refused(answer) => Problem::of(answer).code.into_owned(),
        }
    }

    /// The queue or topic remembers no keys, and refuses them.
    pub fn wants_no_key(&self) -> bool {
        match &self.last {
            Last::Away(_) => false,
            Last::Refused(answer) => {
                Problem::of(answer).errors.iter().any(|fault| fault.code == "no-dedup")
            }
        }
    }

    /// The request was refused for what one of its messages is, and would be again.
    pub fn is_about_a_message(&self) -> bool {
        matches!(&self.last, Last::Refused(answer) if matches!(answer.status, 413 | 422))
    }

    /// What the broker said, without the place in the request.
    pub fn detail(&self) -> String {
        match &self.last {
            Last::Away(_) => self.to_string(),
            Last::Refused(answer) => Problem::of(answer).detail.replace("messages[0].", ""),
        }
    }

    /// It may go well later.
    pub fn is_passing(&self) -> bool {
        match &self.last {
            Last::Away(_) => true,
            Last::Refused(answer) => answer.later().is_some(),
        }
    }
}

/// Whether a request that was answered so may have had its effect.
fn may_be_done(reply: &Result<ClientAnswer, Failure>) -> bool {
    match reply {
        Ok(answer) if answer.status == 503 => Problem::of(answer).is_unknown(),
        Ok(answer) => answer.status >= 500,
        Err(failure) => !matches!(failure, Failure::Connect(_)),
    }
}

impl std::error::Error for Failed {}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let may_be_done = match &self.last {
            Last::Away(all) => {
                tell_away(f, all)?;
                self.is_unknown
            }
            Last::Refused(answer) => {
                tell_refused(f, answer)?;
                self.is_unknown && !Problem::of(answer).is_unknown()
            }
        };
        if may_be_done {
            write!(f, "\n  what was asked may have been done")?;
        }
        Ok(())
    }
}

fn tell_away(f: &mut fmt::Formatter<'_>, all: &[(Endpoint, Failure)]) -> fmt::Result {
    for (at, (endpoint, failure)) in all.iter().enumerate() {
        write!(f, "{}{endpoint}: {failure}", if at == 0 { "" } else { "; " })?;
    }
    if all.iter().any(|(_, how)| *how == Failure::Connect(NoConnection::Untrusted)) {
        return write!(
            f,
            "\n  give the broker's ca.pem with --ca; a broker that was made anew has a new one: log \
             in again"
        );
    }
    write!(f, "\n  is the broker up? --endpoint says where it is")
}

fn tell_refused(f: &mut fmt::Formatter<'_>, answer: &ClientAnswer) -> fmt::Result {
    let problem = Problem::of(answer);
    if problem.code.is_empty() {
        return write!(f, "the answer was {}, and no reason was given", answer.status);
    }
    write!(f, "{}", problem.detail)?;
    // The detail of a single fault is often the fault itself.
    let said = |fault: &&FieldFault<'_>| {
        problem.detail == fault.message
            || problem.detail == format!("{}: {}", fault.field, fault.message)
    };
    for fault in problem.errors.iter().filter(|fault| !said(fault)) {
        write!(f, "\n  {}: {}", fault.field, fault.message)?;
    }
    write!(f, "\n  ({}, request {})", problem.code, problem.request_id)
}

impl From<Failed> for Ends {
    fn from(failed: Failed) -> Self {
        Self::with(FAILURE, failed)
    }
}

impl RemoteBroker {
    pub(super) fn new(access: RemoteAccess, output: Output) -> anyhow::Result<Self> {
        let RemoteAccess { endpoints, ca, username, token, .. } = access;
        let is_plain = endpoints.iter().all(Endpoint::is_plain);
        let ca = if is_plain { String::new() } else { ca.map_or_else(system_ca, Ok)? };
        let count = endpoints.len();
        let client =
            Client::new(Arc::new(SystemNet), Arc::new(SystemSpawn), endpoints, ca.as_bytes())?;
        let has_token = token.is_some();
        let connection = Arc::new(client).connection(0);
        let mut broker = Self {
            connection,
            endpoints: count,
            username,
            has_token,
            output,
            last_path: String::new(),
        };
        if let Some(token) = token {
            broker.authorize(&token)?;
        }
        Ok(broker)
    }

    pub(super) fn authorize(&mut self, token: &str) -> anyhow::Result<()> {
        let authorization = Authorization::bearer(token);
        let authorization =
            authorization.ok_or_else(|| anyhow!("the token has characters that no token has"))?;
        self.connection.authorize(&authorization);
        self.has_token = true;
        Ok(())
    }

    /// The node that answered last.
    pub(super) fn endpoint(&self) -> &Endpoint {
        self.connection.endpoint()
    }

    /// Asks until a node answers otherwise than "later", each in its turn. A request that may have
    /// had its effect is made again only if it is `repeatable`. `wait` is how long the broker may
    /// wait for messages.
    pub(super) async fn ask(
        &mut self,
        call: &Call<'_>,
        repeatable: bool,
        wait: Duration,
    ) -> Result<ClientAnswer, Failed> {
        let uploading = Duration::from_secs((call.body.len() / BYTES_PER_SECOND) as u64);
        let time = REQUEST_TIME + uploading + wait;
        let (mut round, mut is_unknown) = (1, false);
        call.path.clone_into(&mut self.last_path);
        loop {
            let (mut away, mut later, mut rest) = (Vec::new(), None, Duration::ZERO);
            for _ in 0..self.endpoints {
                let endpoint = self.endpoint().clone();
                let reply = self.connection.call(call, time).await;
                let again = pause(&reply, repeatable);
                let is_deleted = is_unknown && call.method == Method::DELETE;
                is_unknown |= call.method != Method::GET && may_be_done(&reply);
                match reply {
                    Ok(answer) if answer.status < 300 => return Ok(answer),
                    // An earlier try has deleted it, and its answer was lost.
                    Ok(answer) if answer.status == 404 && is_deleted => {
                        return Ok(ClientAnswer { status: 204, body: Bytes::new(), ..answer });
                    }
                    // 429 is said to the caller, by every node.
                    Ok(answer) if answer.status != 503 || again.is_none() => {
                        return Err(Failed { last: Last::Refused(answer), is_unknown });
                    }
                    Ok(answer) => {
                        later = Some(answer);
                        self.connection.turn();
                    }
                    Err(failure) => away.push((endpoint, failure)),
                }
                match again {
                    Some(pause) => rest = rest.max(pause),
                    None => return Err(Failed { last: Last::Away(away), is_unknown }),
                }
            }
            // Where nobody is, waiting does not help.
            let is_there = |(_, how): &(_, Failure)| !matches!(how, Failure::Connect(_));
            if round == ROUNDS_MAX || (later.is_none() && !away.iter().any(is_there)) {
                let last = later.map_or(Last::Away(away), Last::Refused);
                return Err(Failed { last, is_unknown });
            }
            round += 1;
            let rest_ms = u64::try_from(rest.as_millis()).unwrap_or(u64::MAX);
            let jitter = (&SystemRng as &dyn Rng).below(rest_ms / 2);
            tokio::time::sleep(rest + Duration::from_millis(jitter)).await;
        }
    }

    /// Asks with a JSON body, and reads the answer's status and JSON.
    pub(super) async fn ask_json(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        repeatable: bool,
    ) -> Result<(u16, Value), Ends> {
        let body = body.map_or_else(Bytes::new, |body| Bytes::from(body.to_string()));
        let call = Call::new(method, path, body);
        match self.ask(&call, repeatable, Duration::ZERO).await {
            Ok(answer) => {
                Ok((answer.status, serde_json::from_slice(&answer.body).unwrap_or_default()))
            }
            Err(failed) => Err(self.explain(failed).await),
        }
    }

    /// The end that a failure is, with what to do about a missing or ended login, or a misspelt name.
    pub(super) async fn explain(&mut self, failed: Failed) -> Ends {
        let path = self.last_path.clone();
        if let Some(hint) = not_found_hint(self, &failed.code(), &path).await {
            return anyhow!("{failed}\n  {hint}").into();
        }
        if failed.code() != "unauthenticated" {
            return failed.into();
        }
        let login = match &self.username {
            Some(username) => format!("`tertulia login {username}`"),
            None => "`tertulia login NAME`".to_owned(),
        };
        let error = if self.has_token {
            anyhow!("the session is over, or the API key is deleted: {login}\n  {failed}")
        } else {
            anyhow!("you are not logged in: {login}, or give a token in TERTULIA_TOKEN")
        };
        Ends { code: FAILURE, error }
    }

    /// Prints an answer: as it came, or as `shown` says.
    pub(super) fn tell(
        &self,
        answer: &Value,
        shown: impl FnOnce(&Value) -> String,
    ) -> Result<(), Ends> {
        match self.output {
            // Nothing was answered: there is no document.
            Output::Json if answer.is_null() => Ok(()),
            Output::Json => print(format!("{answer}\n")),
            Output::Table => print(shown(answer)),
        }
    }
}

/// Says which queue or topic a request to `path` did not find, and which one was probably meant.
async fn not_found_hint(broker: &mut RemoteBroker, code: &str, path: &str) -> Option<String> {
    let kind = code.strip_suffix("-not-found").filter(|kind| matches!(*kind, "queue" | "topic"))?;
    let name = path.strip_prefix(&format!("/v1/{kind}s/"))?.split(['/', '?']).next()?;
    let names = list_names(broker, &format!("{kind}s"), "").await;
    let edits = names.iter().map(|other| (strsim::osa_distance(name, other), other));
    Some(match edits.min().filter(|(edits, _)| *edits <= EDITS_MAX) {
        Some((_, meant)) => format!("no {kind} is called {name}: did you mean {meant}?"),
        None => format!("no {kind} is called {name}: `tertulia {kind} create {name}` makes it"),
    })
}

/// The first page of the names that begin so; none if the broker does not tell.
pub(super) async fn list_names(broker: &mut RemoteBroker, kind: &str, prefix: &str) -> Vec<String> {
    let path = format!("/v1/{kind}?limit=500&prefix={prefix}");
    let answer =
        broker.ask(&Call::new(Method::GET, &path, Bytes::new()), true, Duration::ZERO).await;
    let page: Value =
        answer.ok().and_then(|it| serde_json::from_slice(&it.body).ok()).unwrap_or_default();
    let items = page["items"].as_array().into_iter().flatten();
    items.filter_map(|item| item["name"].as_str().map(str::to_owned)).collect()
}
