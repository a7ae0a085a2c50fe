//! Serves `POST /console/findings`, through which the console uses `api::diagnosis`.
//!
//! The page sends what the members have answered to it. The result depends only on that request:
//! this member adds none of its own state and contacts no other, so no authentication is needed.

use crate::api::diagnosis::Diagnosis;
use crate::api::diagnosis::report::{EndpointReport, merge};
use crate::api::gateway;
use crate::member::NodeHandle;
use http_body::Body as _;
use prost_reflect::{DeserializeOptions, DynamicMessage};
use quorate_etcd_api::proto::etcdserverpb::MemberListResponse;
use serde_json::Value;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Response, header};

pub const PATH: &str = "/console/findings";
/// The page sends about 10 kB for a healthy member, and up to 100 kB if many keyspaces are not.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Several checks compare every report with every other.
const REPORTS_MAX: usize = 64;
/// Keeps the response small. No operator reads further than this.
const PROBLEMS_MAX: usize = 1_000;

pub async fn answer(node: &NodeHandle, mut body: Body) -> Response<Body> {
    // For as long as `body` exists, its bytes count against the connection.
    let findings = async {
        let reports = read(&mut body).await?;
        node.run_anonymous(move || diagnose(&reports).map(|json| json.to_string())).await?
    };
    match findings.await {
        Ok(json) => {
            let mut response = Response::new(Body::new(json));
            let kind = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        Err(status) => gateway::refusal(&status),
    }
}

fn invalid(why: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("quorate: invalid member reports: {why}"))
}

async fn read(body: &mut Body) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        let data = frame?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > BODY_BYTES_MAX {
            return Err(invalid(format_args!("they exceed {BODY_BYTES_MAX} bytes")));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

fn diagnose(body: &[u8]) -> Result<Value, Status> {
    // A parsed object takes hundreds of bytes, however short its text is.
    if body.iter().filter(|byte| b"{[,".contains(byte)).count() > BODY_BYTES_MAX / 16 {
        return Err(invalid("they have too many values"));
    }
    let reports: Vec<Value> = serde_json::from_slice(body).map_err(invalid)?;
    if !(1..=REPORTS_MAX).contains(&reports.len()) {
        return Err(invalid(format_args!("expected 1 to {REPORTS_MAX} of them")));
    }
    let keyspace = reports[0]["keyspace"].as_str();
    let reports = reports.iter().map(report).collect::<Result<_, _>>()?;
    let mut found = Diagnosis::of(&merge(reports), keyspace);
    found.problems.truncate(PROBLEMS_MAX);
    Ok(found.json())
}

fn report(json: &Value) -> Result<EndpointReport, Status> {
    let text = |field: &str| json[field].as_str().unwrap_or_default().to_string();
    let list: Option<MemberListResponse> =
        message("etcdserverpb.MemberListResponse", &json["list"])?;
    Ok(EndpointReport {
        endpoint: text("endpoint"),
        status: message("etcdserverpb.StatusResponse", &json["status"])?
            .ok_or_else(|| text("error")),
        read: json["readMs"].as_f64().and_then(|ms| Duration::try_from_secs_f64(ms / 1e3).ok()),
        metrics: text("metrics"),
        member_list: list.unwrap_or_default().members,
        upgrade: message("quorate.UpgradeStatusResponse", &json["upgrade"])?,
        keyspaces: message("quorate.KeyspaceStatusResponse", &json["keyspaces"])?,
    })
}

/// Decodes a response of the JSON gateway, which may come from a newer release.
fn message<M: prost::Message + Default>(name: &str, json: &Value) -> Result<Option<M>, Status> {
    if json.is_null() {
        return Ok(None);
    }
    let kind = gateway::descriptors().get_message_by_name(name).expect("a message of this build");
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message =
        DynamicMessage::deserialize_with_options(kind, json, &options).map_err(invalid)?;
    message.transcode_to().map(Some).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_and_excessive_reports_are_refused() {
        let many = |count| format!("[{}0]", "{},".repeat(count));
        for body in ["", "{}", "[]", r#"[{"status":7}]"#, &many(REPORTS_MAX), &many(100_000)] {
            let error = diagnose(body.as_bytes()).expect_err("invalid");
            assert_eq!(error.code(), tonic::Code::InvalidArgument);
        }
        let odd =
            br#"[1, {"readMs":-1e300,"metrics":"etcd_server_id{ NaN\nquorate_disk_full inf"}]"#;
        assert_eq!(diagnose(odd).expect("a diagnosis")["healthy"], false);
    }
}
