//! The console: the page at `/`. Its files are in the folder `console`, and are served as they are written.
//!
//! It is a client of `/v1` like any other: the node has no route and no kind of session for it alone.

use super::file::File;
use poem::http::HeaderValue;
use poem::{Route, get};

/// Only the console's own files, and calls to this node. No other page may frame it.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("console/", $name)))),*] };
}

/// The name and the text of each file.
const FILES: &[(&str, &str)] = files! {
    "api.js" "backlogs.js" "base.css" "cluster.js" "credentials.js" "curves.js" "dead.js" "forms.js"
    "icon.svg" "index.html" "lib.js" "main.js" "message.js" "messages.js" "overview.js" "parts.css"
    "parts.js" "people.js" "queue.js" "send.js" "settings.js" "sign-in.js" "source.js" "state.js"
    "text.js" "texts-admin.js" "texts-common.js" "texts-messages.js" "topic.js" "transfer.js"
    "vendor/hooks.js" "vendor/htm.LICENSE" "vendor/htm.js" "vendor/preact.LICENSE"
    "vendor/preact.js"
};

/// Adds the routes of the console's files.
pub(super) fn routes(route: Route) -> Route {
    FILES.iter().fold(route, |route, (name, text)| {
        let (path, content_type) = match name.rsplit('.').next() {
            Some("html") => ("/".to_owned(), "text/html; charset=utf-8"),
            Some("js") => (format!("/console/{name}"), "text/javascript; charset=utf-8"),
            Some("css") => (format!("/console/{name}"), "text/css; charset=utf-8"),
            Some("svg") => (format!("/console/{name}"), "image/svg+xml"),
            _ => (format!("/console/{name}"), "text/plain; charset=utf-8"),
        };
        let file = File::new(content_type, *text, HeaderValue::from_static(POLICY));
        route.at(path, get(file.compressed().endpoint()))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_file_of_the_folder_is_served() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/api/console");
        let names = |prefix: &'static str| {
            let entries = std::fs::read_dir(folder.join(prefix)).unwrap();
            entries.map(move |it| format!("{prefix}{}", it.unwrap().file_name().display()))
        };
        let mut found: BTreeSet<String> = names("").chain(names("vendor/")).collect();
        found.retain(|name| name.contains('.') && !name.ends_with(".md") && !name.ends_with(".ts"));
        assert_eq!(found, FILES.iter().map(|(name, _)| (*name).to_owned()).collect());
    }
}
