//! A client that keeps using one token, which must then not expire.

use super::{TimedRun, requests};
use crate::plan::SECOND;
use crate::servers::rpc::is;
use quorate::api::proto::etcdserverpb::AuthenticateRequest;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use quorate::kv::types::ApiError;
use quorate::kv::types::auth::ROOT;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_dst::timed::millis;
use std::sync::Arc;

/// The members' `--auth-token-ttl`. A run lasts several times as long.
pub(super) const TTL_SECONDS: u64 = 5;

pub(super) async fn keep_using(run: Arc<TimedRun>, host: usize) {
    while !run.world.is_quiet() {
        run.world.sleep_us(run.world.plan.election_us()).await;
        run.world.recorder.check(use_new_token(&run, host).await);
    }
}

/// Logs in, and uses the token until a call fails.
async fn use_new_token(run: &TimedRun, host: usize) -> Checked {
    let channel = run.client.channel(host).without_login();
    let (mut auth, login_us) = (AuthClient::new(channel.clone()), run.now_us());
    let request = AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
    let Ok(response) = run.client.attempt(auth.authenticate(request)).await else { return Ok(()) };
    let channel = channel.with_token(Some(response.into_inner().token));

    let mut used_us = login_us;
    let status = loop {
        run.world.sleep_us(run.client.draw(TTL_SECONDS * SECOND / 2)).await;
        let sent_us = run.now_us();
        match run.client.attempt(requests::read(channel.clone())).await {
            Ok(()) if run.world.is_quiet() => return Ok(()),
            Ok(()) => used_us = sent_us,
            Err(status) => break status,
        }
    };

    // A restart discards the member's tokens.
    let (now_us, idle_us) = (run.now_us(), run.now_us() - used_us);
    let has_run = run.checker().was_present(host, login_us, now_us);
    ensure!(
        !is(&status, &ApiError::InvalidAuthToken) || !has_run || idle_us >= TTL_SECONDS * SECOND,
        "needless-failure",
        "member {host} refuses a token of {}, which it accepted at most {} ago",
        millis(login_us),
        millis(idle_us)
    );
    Ok(())
}
