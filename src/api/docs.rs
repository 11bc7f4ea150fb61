//! The document and Swagger UI, served by every node without any other host's help. All are made
//! once per process, when its first node starts; the same bytes have the same etag.

mod reading;

use super::{legacy, spec};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use poem::http::StatusCode;
use poem::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, HeaderValue, IF_NONE_MATCH, LOCATION,
};
use poem::{Endpoint, EndpointExt, Request, Response, Route, endpoint::make_sync, get};
use poem_openapi::OpenApiService;
use sha2::{Digest as _, Sha256};
use std::sync::LazyLock;

/// Operation ids beside the paths stay on one line; code within text does not overlap.
const STYLE: &str = "\
    .swagger-ui .opblock .opblock-summary-operation-id\
    {white-space:nowrap;word-break:normal;flex:none;max-width:none}\
    @media(max-width:760px){.swagger-ui .opblock .opblock-summary-operation-id{display:none}}\
    .swagger-ui .renderedMarkdown code{padding:1px 4px}.swagger-ui .renderedMarkdown a code{text-decoration:underline}";

/// Opens an operation that the introduction names on the same page: a new tab would not have the credentials.
const FOLLOW_LINKS: &str = "\
    document.addEventListener('click', event => {\n  \
      const link = event.target.closest('.information-container a[href*=\"#/\"]');\n  \
      if (!link) return;\n  \
      event.preventDefault();\n  \
      const [, tag, id] = link.hash.split('/');\n  \
      page.layoutActions.show(['operations-tag', tag], true);\n  \
      page.layoutActions.show(['operations', tag, id], true);\n  \
      setTimeout(() => document.getElementById(`operations-${tag}-${id}`)?.scrollIntoView());\n\
    });\n";

/// The style of the pages of text.
const PLAIN_STYLE: &str = "\
    :root{color-scheme:light dark}\
    body{font:17px/1.5 system-ui,sans-serif;max-width:48em;margin:2em auto;padding:0 1em}\
    li{margin:.5em 0}code,pre{font-size:.9em}pre{overflow-x:auto;padding:1em;background:#8882}\
    table{border-collapse:collapse}td,th{padding:.3em 1em .3em 0;text-align:left;vertical-align:top;\
    border-bottom:1px solid #8884}td{overflow-wrap:anywhere}\
    form:not([hidden]){display:flex;flex-wrap:wrap;gap:1em;align-items:end}form table,progress{width:100%}\
    label{display:grid;font-size:.9em}input,button{font:inherit;padding:.3em .6em}";

/// The page that brings dead letters back.
const REDRIVE_PAGE: &str = include_str!("docs/redrive.html");
const REDRIVE_SCRIPT: &str = include_str!("docs/redrive.js");

/// Only what the page brings itself, and calls to this node. Its scripts are named by their hashes.
fn policy(scripts: &[String]) -> HeaderValue {
    let hash = |script: &String| format!(" 'sha256-{}'", STANDARD.encode(Sha256::digest(script)));
    let hashes: String = scripts.iter().map(hash).collect();
    let policy = format!(
        "default-src 'none'; script-src{}; style-src 'unsafe-inline'; img-src data:; \
        connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        if hashes.is_empty() { " 'none'" } else { &hashes }
    );
    HeaderValue::try_from(policy).expect("base64 is fine in a header")
}

/// Adds the document's and the UI's routes.
pub fn routes(route: Route) -> Route {
    static API: LazyLock<Document> =
        LazyLock::new(|| Document::new("Tertulia REST API", spec::json(), spec::yaml()));
    static MOM: LazyLock<Document> =
        LazyLock::new(|| Document::new("Tertulia MOM routes", legacy::json(), legacy::yaml()));
    let route = API
        .serve(route, "")
        .at("/docs/websocket", plain_page("WebSocket", include_str!("docs/websocket.html"), None))
        .at("/redrive", plain_page("Redrive", REDRIVE_PAGE, Some(REDRIVE_SCRIPT)));
    MOM.serve(route, "/mom")
}

/// The page at `/`: it leads to all others.
pub fn index() -> impl Endpoint {
    plain_page("Tertulia", include_str!("docs/index.html"), None)
}

/// A page in the plain style, with a script of its own or none.
fn plain_page(title: &str, body: &str, script: Option<&str>) -> impl Endpoint + use<> {
    // A browser changes line ends before it hashes a script.
    let script = script.map(|script| script.replace("\r\n", "\n"));
    let tag = script.as_ref().map_or_else(String::new, |it| format!("<script>{it}</script>\n"));
    let html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
        <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
        <title>{title}</title>\n<link rel=\"icon\" href=\"data:,\">\n<style>{PLAIN_STYLE}</style>\n{body}{tag}</html>\n"
    );
    let policy = policy(script.as_slice());
    get(File { policy, ..File::new("text/html; charset=utf-8", html) }.endpoint())
}

/// An OpenAPI document and its page.
struct Document {
    json: File,
    yaml: File,
    page: File,
}

impl Document {
    fn new(title: &str, json: String, yaml: String) -> Self {
        let (html, scripts) = page(title, &json);
        Self {
            page: File { policy: policy(&scripts), ..File::new("text/html; charset=utf-8", html) },
            json: File::new("application/json", json),
            yaml: File::new("application/yaml", yaml),
        }
    }

    /// Adds the routes below a prefix.
    fn serve(&self, route: Route, prefix: &str) -> Route {
        let to = format!("{prefix}/docs/");
        route
            .at(format!("{prefix}/openapi.json"), get(self.json.clone().endpoint()))
            .at(format!("{prefix}/openapi.yaml"), get(self.yaml.clone().endpoint()))
            .at(&to, get(self.page.clone().endpoint()))
            .at(format!("{prefix}/docs"), get(make_sync(move |_| redirect(&to))))
    }
}

fn redirect(to: &str) -> Response {
    Response::builder().status(StatusCode::PERMANENT_REDIRECT).header(LOCATION, to).finish()
}

/// Bytes that do not change while the process runs.
#[derive(Clone)]
struct File {
    content_type: &'static str,
    etag: HeaderValue,
    policy: HeaderValue,
    bytes: Bytes,
}

impl File {
    fn new(content_type: &'static str, text: String) -> Self {
        let digest = Sha256::digest(&text);
        let etag = format!("\"{:032x}\"", u128::from_be_bytes(std::array::from_fn(|i| digest[i])));
        let etag = HeaderValue::try_from(etag).expect("hexadecimal digits are fine in a header");
        Self { content_type, etag, policy: policy(&[]), bytes: text.into() }
    }

    fn endpoint(self) -> impl Endpoint {
        let Self { content_type, etag, policy, bytes } = self;
        make_sync(move |request: Request| {
            let known = request.headers().get(IF_NONE_MATCH).is_some_and(|value| value == etag);
            let mut response = if known {
                Response::builder().status(StatusCode::NOT_MODIFIED).finish()
            } else {
                Response::builder().content_type(content_type).body(bytes.clone())
            };
            let headers = response.headers_mut();
            headers.insert(ETAG, etag.clone());
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
            headers.insert(CONTENT_SECURITY_POLICY, policy.clone());
            response
        })
        .boxed()
    }
}

/// The part of a text between two marks.
fn between<'a>(text: &'a str, from: &str, to: &str) -> Option<&'a str> {
    let rest = &text[text.find(from)? + from.len()..];
    Some(&rest[..rest.find(to)?])
}

/// Our page around Swagger UI's script and style, which `poem-openapi` bundles; and the texts of the
/// page's scripts. Credentials are not remembered, because a browser would keep them in the clear.
///
/// # Panics
/// When the bundle is shaped otherwise, which a test would show.
fn page(title: &str, spec_json: &str) -> (String, [String; 2]) {
    let bundle = OpenApiService::new((), "", "").swagger_ui_html();
    let style = between(&bundle, "<style charset=\"UTF-8\">", "</style>");
    let script = between(&bundle, "<script charset=\"UTF-8\">", "</script>\n</head>");
    let (style, script) = style.zip(script).expect("the bundle has a style and a script");
    // A closing tag inside the script would end it.
    let spec = reading::for_people(spec_json).replace("</", "<\\/");
    let start = format!(
        "\nconst page = SwaggerUIBundle({{\n  dom_id: '#ui',\n  spec: {spec},\n  validatorUrl: null,\n  deepLinking: true,\n  \
        displayOperationId: true,\n  tryItOutEnabled: true,\n  displayRequestDuration: true\n}});\n{FOLLOW_LINKS}"
    );
    // A browser changes these characters before it hashes a script.
    let script = script.replace("\r\n", "\n").replace('\0', "\u{fffd}");
    let html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
        <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
        <title>{title}</title>\n<link rel=\"icon\" href=\"data:,\">\n\
        <style>{style}{STYLE}</style>\n</head>\n<body>\n<div id=\"ui\"></div>\n<script>{script}</script>\n\
        <script>{start}</script>\n</body>\n</html>\n"
    );
    (html, [script, start])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_whole_and_asks_no_other_host() {
        let (html, _) = page("Tertulia", "{\"x\": \"</script>\"}");
        assert!(html.starts_with("<!DOCTYPE html>"));
        assert!(!html.contains("persistAuthorization: true") && html.len() > 1_000_000);
        assert!(html.contains("\"<\\/script>\""));
        assert_eq!(html.matches("</script>").count(), 2);
        for outside in ["src=\"http", "href=\"http", "@import", "url(http"] {
            let own = &html[..html.find("<script>").unwrap_or(0)];
            assert!(!own.contains(outside), "{outside}");
        }
    }
}
