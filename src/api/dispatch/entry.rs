//! The first steps of every request, whatever its port and protocol: whether a browser may send it,
//! and which keyspace or member it is for.

use super::provisional::Provisional;
use super::routes::Location;
use super::{Front, ResponseFuture, peer_port, web_pages};
use crate::api::admission::authentication::Credentials;
use crate::api::connection::server::{ConnectionInfo, RequestBody, Serves};
use crate::api::routing::keyspace_selection::Selectors;
use crate::api::routing::refusal::{is_grpc, refusal};
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;
use std::future::ready;
use std::sync::Arc;
use tonic::codegen::http::{self, StatusCode, header};

/// With this header, the console asks its own member to pass a request on to the member that has this
/// client URL. The other members refuse a page whose address they do not know, such as a port forward.
const MEMBER_HEADER: &str = "quorate-member";

impl Front {
    /// Handles a request that a client has sent to this member.
    pub(super) fn enter<B: RequestBody>(
        &self,
        mut request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        let is_rpc = is_grpc(&request) && via.serves.grpc();
        if !is_rpc || request.headers().contains_key(header::ORIGIN) {
            let hosts = self.0.known_hosts();
            if let Err(why) = web_pages::check(self.http(), &hosts, &request, via.is_secure) {
                return ResponseFuture::of(ready(why.into_response(is_rpc)));
            }
        }

        // Read before the selection, because the member may catch up in between.
        let selectors = Selectors::of(&request, via);
        let is_provisional = selectors.needs_context() && !self.node().is_current();
        let selected = match via.serves {
            Serves::Strangers => selectors.explicit(),
            _ => self.0.select(&selectors),
        };
        let keyspace = match selected {
            Ok(keyspace) => keyspace,
            Err(status) => return ResponseFuture::of(ready(refusal(is_grpc(&request), &status))),
        };

        if !is_rpc && request.headers().contains_key(MEMBER_HEADER) {
            return self.pass_to_member(keyspace.is_none() && !is_provisional, request, via);
        }
        if is_provisional && via.serves != Serves::Strangers {
            request.extensions_mut().insert(Provisional {
                default_keyspace: self.clone(),
                selectors: Arc::new(selectors),
                selected: keyspace.clone(),
            });
        }
        self.enter_keyspace(keyspace, request, via)
    }

    /// Handles a request for the keyspace that this member, or a forwarding one, has selected.
    pub(super) fn enter_keyspace<B: RequestBody>(
        &self,
        keyspace: Option<String>,
        request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        match keyspace {
            None => self.handle_locally(request, via),
            Some(name) if via.serves == Serves::Strangers && name != DEFAULT_KEYSPACE => {
                ResponseFuture::of(ready(refusal(is_grpc(&request), &peer_port::refusal())))
            }
            Some(name) => self.route_by_name(name, request, via),
        }
    }

    fn pass_to_member<B: RequestBody>(
        &self,
        is_default_keyspace: bool,
        mut request: http::Request<B>,
        via: &ConnectionInfo,
    ) -> ResponseFuture {
        let node = self.node();

        // A member that has restarted no longer knows the simple tokens.
        let login = Credentials::of(request.headers(), request.extensions()).known_login(node);
        if let Some(voucher) = login.and_then(|login| login.voucher()) {
            request.extensions_mut().insert(voucher);
        }

        let url = &request.headers()[MEMBER_HEADER];
        let root = node.cluster_state();
        let member = root.members.values().find(|it| it.client_urls.iter().any(|it| url == it));

        let has_console = self.http().gateway
            && self.http().console
            && matches!(via.serves, Serves::Everything | Serves::Http);
        let may_pass = is_default_keyspace && has_console;
        match member.map(|member| member.id).filter(|id| may_pass && node.reaches(*id)) {
            Some(id) if id == node.member_id() => self.handle_locally(request, via),
            Some(id) => self.dispatch(Location::Remote(id), DEFAULT_KEYSPACE, request, via),
            None => ResponseFuture::of(ready(web_pages::plain_refusal(
                StatusCode::MISDIRECTED_REQUEST,
                "this member cannot pass the request on to that member",
            ))),
        }
    }
}
