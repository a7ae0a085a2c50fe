//! Sends a series of repeatable requests over one connection.

use super::connection::RETRY_DELAY;
use super::{ClientChannel, Ctl, Failure};
use crate::client::is_timeout;
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use tonic::{Code, Response, Status};

/// Maximum number of attempts for one request.
pub const ATTEMPTS_MAX: usize = 5;

/// Returns whether a new login would get the request accepted. It has had no effect.
pub fn has_stale_token(refusal: &Status) -> bool {
    let stale = ["revision of auth store is old", "invalid auth token"];
    stale.iter().any(|text| refusal.message().ends_with(text))
}

/// A connection that is replaced if its member fails or its token expires.
pub struct Calls<'a> {
    pub ctl: &'a Ctl,
    channel: Option<ClientChannel>,
}

impl<'a> Calls<'a> {
    pub fn new(ctl: &'a Ctl) -> Calls<'a> {
        Calls { ctl, channel: None }
    }

    /// Returns the server's answer or its refusal, and fails if there is neither.
    pub async fn ask<A>(
        &mut self,
        call: impl AsyncFn(ClientChannel) -> Result<Response<A>, Status>,
    ) -> Result<Result<A, Status>, Failure> {
        let mut attempts = 1;
        loop {
            let channel = match &self.channel {
                Some(channel) => channel,
                None => self.channel.insert(self.ctl.member().await?),
            };
            let status = match call(channel.clone()).await {
                Ok(response) => return Ok(Ok(response.into_inner())),
                Err(status) => status,
            };

            let is_transient = has_stale_token(&status)
                || is_timeout(&status)
                || status.code() == Code::Unavailable
                || status.message().ends_with("too many requests")
                || std::error::Error::source(&status).is_some();
            if !is_transient {
                return Ok(Err(status));
            }

            self.channel = None;
            if attempts == ATTEMPTS_MAX {
                return Err(status.into());
            }
            attempts += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the keyspace's current header, as a read of `key` shows it.
    pub async fn header(&mut self, key: &bytes::Bytes) -> Result<pb::ResponseHeader, Failure> {
        let request = pb::RangeRequest { key: key.clone(), count_only: true, ..Default::default() };
        let read = self.ask(async |it| KvClient::new(it).range(request.clone()).await).await??;
        Ok(read.header.unwrap_or_default())
    }
}
