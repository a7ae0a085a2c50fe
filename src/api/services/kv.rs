//! The KV service: Range, Put, DeleteRange, Txn and Compact.

pub(crate) mod range_stream;

use super::access::{KeyspaceAccess, Read};
use super::common::{header, unexpected};
use crate::api::admission::authentication::{caller_of, confirm};
use crate::api::admission::in_flight_limits::InFlight;
use crate::api::admission::stream_rights::{Right, StreamRight};
use crate::api::errors::{after_write, in_keyspace, not_for_learners};
use crate::api::health_checks::check_probe;
use crate::api::responses::large_response::{ResponsePlan, forwarded};
use crate::api::responses::range_reads;
use crate::api::responses::range_reads::Ranges;
use bytes::Bytes;
use quorate_engine::io::Mono;
use quorate_etcd_api::convert;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::kv_server::Kv;
use quorate_kv::mvcc;
use quorate_kv::mvcc::{DeferredRange, RangeRead};
use quorate_kv::types::auth::Caller;
use quorate_kv::types::command::{Command, RangeRequest, RequestOp, TxnRequest};
use quorate_kv::types::reply::Reply;
use quorate_kv::types::summary;
use tonic::codegen::{BoxStream, async_trait};
use tonic::{Request, Response, Status};

pub(crate) struct KvService {
    pub node: KeyspaceAccess,
    /// Ties the request to its connection, whose long reads take turns.
    pub in_flight: Option<InFlight>,
}

impl KvService {
    /// Proposes a command and waits until it is applied. Returns the response header, the command's
    /// reply, and any range reads that were postponed during apply. The caller must run those reads
    /// to complete the reply.
    pub(super) async fn write(
        &self,
        caller: Option<Caller>,
        command: Command,
    ) -> Result<(pb::ResponseHeader, Reply, Vec<RangeRead>), Status> {
        let _scanning = self.node.admit_scans(caller.is_some(), &command).await?;
        let _permit = self.node.admit_growth(caller.is_some(), &command).await?;
        let done = self.node.propose_as(caller, command).await;
        let done = done.map_err(|error| in_keyspace(&self.node, error))?;

        let late = done.late.into_iter().map(DeferredRange::read).collect::<Result<_, _>>();
        Ok((header(&self.node, done.revision), done.reply, late.map_err(after_write)?))
    }

    fn note_key(&self, key: &Bytes) {
        self.in_flight.as_ref().inspect(|in_flight| in_flight.note_key(key));
    }
}

/// Returns whether a read-only transaction may skip the read barrier, which requires every range in
/// it to be serializable.
fn may_be_stale(txn: &TxnRequest) -> bool {
    let serializable = |op: &RequestOp| matches!(op, RequestOp::Range(r) if r.serializable);
    txn.success.iter().chain(&txn.failure).all(serializable)
}

/// Times a range request, and logs it on drop if it was slow, whatever its outcome.
struct Timed<'a> {
    node: &'a KeyspaceAccess,
    began: Mono,
    request: RangeRequest,
}

impl Drop for Timed<'_> {
    fn drop(&mut self) {
        let took = self.node.now() - self.began;
        let who = (self.node.group(), self.node.client().map(|client| &client.author));
        self.node.logger().read(who, "read-only range ", took, || summary::read(&self.request));
    }
}

#[async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        if self.node.is_restricted_learner() && !request.get_ref().serializable {
            let version = request.metadata().get("client-api-version");
            return Err(not_for_learners(version.map(|version| version.as_encoded_bytes())));
        }

        check_probe(&self.node, request.get_ref())?;
        let request = convert::range_from_proto(request.into_inner())?;
        self.note_key(&request.range.key);
        let _timed = Timed { node: &self.node, began: self.node.now(), request: request.clone() };

        let view = self.node.view(Read::Keys { serializable: request.serializable }).await?;
        view.auth().check_read(caller.as_ref(), &request)?;

        let header = Some(header(&self.node, view.revision()));
        match range_reads::ranges(&self.node, self.in_flight.as_ref(), vec![view.read(request)?])
            .await?
        {
            Ranges::Buffered(replies) => {
                let reply = replies.into_iter().next().expect("an answer for each range");
                Ok(Response::new(convert::range_reply_to_proto(header, reply)))
            }
            Ranges::Streamed(measured, place) => {
                let range = measured.into_iter().next().expect("an answer for each range");
                ResponsePlan::range(header, range).respond(&self.node, place)
            }
        }
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<BoxStream<pb::RangeStreamResponse>>, Status> {
        let login = caller_of(&request);
        let request = range_stream::check(request.into_inner())?;
        let view = self.node.view(Read::Keys { serializable: request.serializable }).await?;
        view.auth().check_read(login.as_ref().map(|login| &login.caller), &request)?;

        let right = StreamRight::new(&self.node, login, Right::Read(request.range.clone()));
        let read = view.read(request)?;
        Ok(Response::new(right.guard(range_stream::stream(
            &self.node,
            self.in_flight.clone(),
            read,
        ))))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        let put = convert::put_from_proto(request.into_inner())?;
        self.note_key(&put.key);
        let (header, reply, _) = self.write(caller, Command::Put(put)).await?;
        let Reply::Put(reply) = reply else { unexpected(&reply) };
        Ok(Response::new(convert::put_reply_to_proto(Some(header), reply)))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        let delete = convert::delete_from_proto(request.into_inner())?;
        self.note_key(&delete.range.key);
        let (header, reply, late) = self.write(caller, Command::DeleteRange(delete)).await?;
        let Reply::DeleteRange(mut reply) = reply else { unexpected(&reply) };

        match range_reads::ranges(&self.node, self.in_flight.as_ref(), late)
            .await
            .map_err(after_write)?
        {
            Ranges::Buffered(ranges) => {
                reply.fill(&mut ranges.into_iter());
                forwarded(&self.node, convert::delete_reply_to_proto(Some(header), reply))
            }
            Ranges::Streamed(ranges, place) => {
                let range = ranges.into_iter().next().expect("a long answer has a range");
                ResponsePlan::delete(Some(header), reply.deleted, range).respond(&self.node, place)
            }
        }
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = caller_of(&request).map(Caller::from);
        let ops_max = self.node.limits().txn_ops_max;
        let txn = convert::txn_from_proto(request.into_inner(), ops_max)?;
        mvcc::check_txn(&txn, ops_max)?;
        txn.compare.first().inspect(|compare| self.note_key(&compare.range.key));

        let is_read_only = mvcc::is_read_only(&txn);
        let (header, mut reply, late) = if is_read_only {
            let view = self.node.view(Read::Keys { serializable: may_be_stale(&txn) }).await?;
            view.permits_txn(caller.as_ref(), &txn)
                .map_err(|error| self.node.read_failed(error))?;
            let header = header(&self.node, view.revision());
            let (reply, late) =
                range_reads::txn(&self.node, self.in_flight.as_ref(), view.read_txn(txn)).await?;
            (header, reply, late)
        } else {
            let (header, reply, late) = self.write(caller, Command::Txn(txn)).await?;
            let Reply::Txn(reply) = reply else { unexpected(&reply) };
            (header, reply, late)
        };

        let to_status = if is_read_only { Status::from } else { after_write };
        match range_reads::ranges(&self.node, self.in_flight.as_ref(), late)
            .await
            .map_err(to_status)?
        {
            Ranges::Buffered(ranges) => {
                reply.fill(&mut ranges.into_iter());
                forwarded(&self.node, convert::txn_reply_to_proto(header, reply))
            }
            Ranges::Streamed(ranges, place) => {
                let plan = ResponsePlan::txn(header, reply, &mut ranges.into_iter());
                plan.respond(&self.node, place)
            }
        }
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = confirm(&self.node, caller_of(&request)).await?;
        let compact = convert::compact_from_proto(request.into_inner());
        let (header, ..) = self.write(caller, Command::Compact(compact)).await?;
        Ok(Response::new(pb::CompactionResponse { header: Some(header) }))
    }
}
