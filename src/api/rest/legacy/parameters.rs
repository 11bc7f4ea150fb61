//! Request parameters. They come from the query string or, for `POST`, also from a form or JSON
//! body, which keeps passwords out of URLs.

use super::responses::MomError;
use poem::http::Method;
use poem::http::header::CONTENT_TYPE;
use poem::{Request, RequestBody};
use serde::de::{self, Deserializer as _, IgnoredAny, MapAccess, Visitor};
use std::collections::BTreeMap;
use tertulia_api_common::context::RequestContext;
use tertulia_api_common::legacy::{MomOperation, Parameter};
use tertulia_base::limits::PARAMETERS_MAX;
use zeroize::Zeroizing;

/// Name-value pairs, in request order.
type Pairs = Vec<(String, String)>;

/// The parameter values of a request, by name.
pub struct Parameters(BTreeMap<&'static str, Zeroizing<String>>);

impl Parameters {
    /// Returns the value of one of the route's parameters.
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", |value| value.as_str())
    }

    /// Removes a parameter and returns its value.
    pub fn take(&mut self, name: &str) -> String {
        self.0.remove(name).map_or_else(String::new, |mut value| std::mem::take(&mut *value))
    }
}

/// Reads the parameters that the route requires. Unknown parameters are ignored, as in the original
/// API.
///
/// # Errors
/// Returns 400 if a parameter is missing or repeated with different values, or if the body cannot
/// be read.
pub(super) async fn read(
    op: &'static MomOperation,
    request: &Request,
    body: &mut RequestBody,
    context: &RequestContext,
) -> Result<Parameters, MomError> {
    let mut pairs = context.query.clone();
    if request.method() == Method::POST {
        pairs.extend(read_body(op, request, body, context).await?);
    }

    // The audit record is described from the query, unless the body has parameters too.
    if pairs.len() > context.query.len() {
        tertulia_api_common::audit::describe_legacy_parameters(&context.audit, Some(op), &pairs);
    }

    let mut values: BTreeMap<&'static str, Zeroizing<String>> = BTreeMap::new();
    for (name, value) in pairs {
        let value = Zeroizing::new(value);
        let Some(parameter) = op.parameters.iter().find(|parameter| parameter.name == name) else {
            continue;
        };
        if values.get(parameter.name).is_some_and(|previous| *previous != value) {
            return Err(MomError::new(400, format!("El parámetro {name} viene dos veces.")));
        }
        values.insert(parameter.name, value);
    }

    for Parameter { name, .. } in op.parameters {
        if values.get(name).is_none_or(|value| value.is_empty()) {
            return Err(MomError::new(400, format!("Falta el parámetro {name}.")));
        }
    }
    Ok(Parameters(values))
}

async fn read_body(
    op: &'static MomOperation,
    request: &Request,
    body: &mut RequestBody,
    context: &RequestContext,
) -> Result<Pairs, MomError> {
    let unreadable = || MomError::new(400, "No se puede leer el cuerpo de la petición.");
    let content_type = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim();

    let bytes = body
        .take()
        .map_err(|_| unreadable())?
        .into_bytes()
        .await
        .map_err(|error| MomError::from_poem(&error.into()))?;
    if bytes.is_empty() {
        return Ok(Vec::new());
    }

    if media_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        let pairs = context.app.parsers.run(bytes.len(), move || read_form(&bytes)).await;
        return pairs.ok_or_else(unreadable);
    }

    if !media_type.eq_ignore_ascii_case("application/json") {
        return Err(MomError::new(415, "El cuerpo tiene que ser un formulario o JSON."));
    }
    let invalid_json = || MomError::new(400, "El cuerpo tiene que ser un objeto JSON de textos.");
    context
        .app
        .parsers
        .run(bytes.len(), move || read_json(op, &bytes))
        .await
        .ok_or_else(invalid_json)
}

/// Parses a form body. Returns `None` if it has more than [`PARAMETERS_MAX`] fields.
pub fn read_form(bytes: &[u8]) -> Option<Pairs> {
    let pairs: Pairs =
        form_urlencoded::parse(bytes).into_owned().take(PARAMETERS_MAX + 1).collect();
    (pairs.len() <= PARAMETERS_MAX).then_some(pairs)
}

/// Extracts the route's parameters from a JSON object and skips other fields without buffering
/// them. Returns `None` if the body is not an object, a parameter is not a string, or there are
/// more than [`PARAMETERS_MAX`] parameters.
pub fn read_json(op: &MomOperation, bytes: &[u8]) -> Option<Pairs> {
    // The parser would quote a whole string in its error.
    if !bytes.trim_ascii_start().starts_with(b"{") {
        return None;
    }

    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let pairs = reader.deserialize_map(FieldsVisitor(op)).ok()?;
    reader.end().ok().map(|()| pairs)
}

struct FieldsVisitor<'a>(&'a MomOperation);

impl<'de> Visitor<'de> for FieldsVisitor<'_> {
    type Value = Pairs;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Pairs, A::Error> {
        let mut pairs = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            if !self.0.parameters.iter().any(|parameter| parameter.name == name) {
                map.next_value::<IgnoredAny>()?;
            } else if pairs.len() < PARAMETERS_MAX {
                pairs.push((name, map.next_value()?));
            } else {
                return Err(de::Error::invalid_length(pairs.len(), &self));
            }
        }
        Ok(pairs)
    }
}
