//! Serves the web console at `/console`.
//!
//! The files are embedded in the binary and need no authentication, because they contain no cluster
//! data. The page reads and changes everything through the JSON gateway and `/metrics`, with the
//! permissions of the logged-in user.

pub mod findings;

use crate::member::NodeHandle;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Response, header};

pub const IDENTITY_PATH: &str = "/console/identity";

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! file {
    ($name:literal, $kind:expr) => {
        (concat!("/console/", $name), $kind, include_str!($name))
    };
}

/// A page of the manual, as plain text. The member serves those that findings refer to, so that the
/// links work without the internet and describe this release.
macro_rules! manual {
    ($name:literal) => {
        (
            concat!("/console/docs/", $name),
            "text/plain; charset=utf-8",
            include_str!(concat!("../../../docs/", $name)),
        )
    };
}

const FILES: &[(&str, &str, &str)] = &[
    ("/console", "text/html; charset=utf-8", include_str!("index.html")),
    file!("style.css", STYLE),
    file!("actions.js", SCRIPT),
    file!("alarms.js", SCRIPT),
    file!("api.js", SCRIPT),
    file!("app.js", SCRIPT),
    file!("backups.js", SCRIPT),
    file!("bytes.js", SCRIPT),
    file!("changes.js", SCRIPT),
    file!("clients.js", SCRIPT),
    file!("cluster.js", SCRIPT),
    file!("commands.js", SCRIPT),
    file!("diff.js", SCRIPT),
    file!("editor.js", SCRIPT),
    file!("errors.js", SCRIPT),
    file!("findings.js", SCRIPT),
    file!("format.js", SCRIPT),
    file!("health.js", SCRIPT),
    file!("history.js", SCRIPT),
    file!("key.js", SCRIPT),
    file!("keys.js", SCRIPT),
    file!("keyspaces.js", SCRIPT),
    file!("loading.js", SCRIPT),
    file!("login.js", SCRIPT),
    file!("logins.js", SCRIPT),
    file!("parts.js", SCRIPT),
    file!("place.js", SCRIPT),
    file!("ranges.js", SCRIPT),
    file!("revert.js", SCRIPT),
    file!("session.js", SCRIPT),
    file!("space.js", SCRIPT),
    file!("survey.js", SCRIPT),
    file!("users.js", SCRIPT),
    file!("watch.js", SCRIPT),
    file!("vendor/preact.js", SCRIPT),
    file!("vendor/uplot.js", SCRIPT),
    file!("vendor/uplot.css", STYLE),
    manual!("operate/disk-full.md"),
    manual!("operate/incidents.md"),
    manual!("concepts/failures.md"),
    manual!("keyspaces/README.md"),
    manual!("from-etcd/migration.md"),
    manual!("keyspaces/placement.md"),
    manual!("recovery/README.md"),
    manual!("recovery/copies.md"),
    manual!("recovery/continuous-backup.md"),
    manual!("recovery/from-a-backup.md"),
    manual!("recovery/damage.md"),
    manual!("recovery/majority.md"),
    manual!("recovery/one-member.md"),
    manual!("reference/limits.md"),
    manual!("recovery/startup.md"),
    manual!("deploy/tuning.md"),
    manual!("operate/upgrade.md"),
];

/// The Content Security Policy. Only the console's own scripts can run, whatever a key or value
/// contains, and no other page can frame the console. Connections to any host are allowed, because
/// the addresses of the other members are not known in advance.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src *; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// Returns the console file at `path`, if there is one.
pub fn file(path: &str) -> Option<Response<Body>> {
    let path = path.strip_suffix('/').unwrap_or(path);
    let (_, kind, text) = FILES.iter().find(|(name, ..)| *name == path)?;
    Some(respond(kind, text.to_string()))
}

/// Tells the page which keyspace its requests reach, and as whom without a password. A client learns both
/// from its own address and certificate anyway.
pub fn identity(
    node: &NodeHandle,
    keyspace: Option<&str>,
    certificate: Option<String>,
) -> Response<Body> {
    let user = certificate.filter(|name| node.auth().user(name).is_some());
    let identity = json!({
        "keyspace": keyspace.unwrap_or(DEFAULT_KEYSPACE),
        "auth_enabled": node.auth_enabled(),
        "certificate_user": user.unwrap_or_default(),
    });
    respond("application/json", identity.to_string())
}

fn respond(kind: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(Body::new(text));
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // Make browsers fetch the files again, because they change when the server is upgraded.
        (header::CACHE_CONTROL, "no-cache"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "it compares with the files of the source")]
    fn every_page_that_a_finding_names_is_served() {
        for entry in std::fs::read_dir(crate::repository().join("src/api/diagnosis")).unwrap() {
            let source = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            for (page, _) in source.split("docs/").skip(1).filter_map(|rest| rest.split_once(".md"))
            {
                assert!(file(&format!("/console/docs/{page}.md")).is_some(), "add {page} to FILES");
            }
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "it compares with the files of the source")]
    fn every_file_is_served_and_small() {
        let mut left: Vec<String> = vec!["console".into()];
        let mut bytes = 0;
        let root = crate::repository().join("src/api");
        while let Some(name) = left.pop() {
            let path = root.join(&name);
            if path.is_dir() {
                let inner = std::fs::read_dir(path).expect("a folder");
                left.extend(
                    inner.map(|one| {
                        format!("{name}/{}", one.expect("an entry").file_name().display())
                    }),
                );
            } else if !name.ends_with(".md")
                && !name.ends_with(".rs")
                && !name.ends_with("index.html")
            {
                assert!(file(&format!("/{name}")).is_some(), "{name} is not in FILES");
                bytes += path.metadata().expect("a file").len();
            }
        }
        assert!((100_000..300_000).contains(&bytes), "{bytes} bytes");
        assert!(file("/console/").is_some() && file("/console/../secret").is_none());
    }
}
