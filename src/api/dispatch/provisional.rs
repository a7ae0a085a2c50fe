//! Checks the choice of a keyspace again, if it was made before this member had the cluster's state.

use super::Front;
use crate::api::routing::keyspace_selection::Selectors;
use std::sync::Arc;
use tonic::Status;
use tonic::codegen::http;

/// Marks a request whose keyspace was selected before this member had caught up. Its host name or
/// certificate may turn out to be another tenant's.
#[derive(Clone)]
pub(super) struct Provisional {
    pub default_keyspace: Front,
    pub selectors: Arc<Selectors>,
    pub selected: Option<String>,
}

impl Provisional {
    /// Fails if `request` is marked, and would now go to another keyspace, or be refused.
    pub fn confirm<B>(request: &http::Request<B>) -> Result<(), Status> {
        let Some(mark) = request.extensions().get::<Provisional>() else { return Ok(()) };
        if mark.default_keyspace.0.select(&mark.selectors)? == mark.selected {
            return Ok(());
        }

        Err(Status::unavailable(
            "quorate: this member has only now learnt which keyspace the request is for; send the \
             request again",
        ))
    }
}
