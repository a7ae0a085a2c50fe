//! The gRPC framing of a feed's requests and responses.

use bytes::{Bytes, BytesMut};
use http_body::Frame;
use prost::Message;
use quorate_etcd_api::grpc::framing::{self, PREFIX_BYTES, Prefix};
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_raft::buggify;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tonic::Status;

/// A longer response is passed on as it arrives, and not looked at. Otherwise each of many streams would
/// hold its own copy of a large revision. Only events can be so long.
const DECODED_BYTES_MAX: usize = 512 << 10;

pub(super) fn framed(message: &impl Message) -> Bytes {
    framing::framed(message).expect("a message without events is far below 4 GiB").freeze()
}

pub(super) struct RequestBody {
    pub first: VecDeque<Bytes>,
    pub later: mpsc::Receiver<Bytes>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let next = match self.first.pop_front() {
            Some(message) => Poll::Ready(Some(message)),
            None => self.later.poll_recv(cx),
        };
        next.map(|message| Some(Ok(Frame::data(message?))))
    }
}

/// Splits a feed's bytes into responses.
#[derive(Default)]
pub(super) struct Messages {
    incomplete: BytesMut,
    /// What is yet to come of a response that is too long to be decoded.
    unseen_bytes: usize,
}

impl Messages {
    /// Takes the next bytes, and returns those that the client gets now. `keep` decides on each response,
    /// and gets `None` for one that is too long.
    pub fn filter(
        &mut self,
        data: &[u8],
        mut keep: impl FnMut(Option<&pb::WatchResponse>) -> bool,
    ) -> Result<Bytes, Status> {
        let mut rest = std::mem::take(&mut self.incomplete);
        rest.extend_from_slice(data);
        let mut kept = BytesMut::new();

        loop {
            let unseen = self.unseen_bytes.min(rest.len());
            kept.extend_from_slice(&rest.split_to(unseen));
            self.unseen_bytes -= unseen;

            let Some(prefix) = Prefix::decode(&rest) else { break };
            let length = PREFIX_BYTES + prefix.message_bytes;
            if length > buggify::limit("relayed-response", DECODED_BYTES_MAX, 4 << 10) {
                keep(None);
                self.unseen_bytes = length;
                continue;
            }
            if rest.len() < length {
                break;
            }

            let message = rest.split_to(length).freeze();
            let response = pb::WatchResponse::decode(message.slice(PREFIX_BYTES..));
            if keep(Some(&response.map_err(|error| Status::internal(error.to_string()))?)) {
                kept.extend_from_slice(&message);
            }
        }

        // An idle stream keeps no buffer.
        if !rest.is_empty() {
            self.incomplete = rest;
        }
        Ok(kept.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_filtered_however_their_bytes_are_split() {
        let response = |watch_id, bytes| {
            framed(&pb::WatchResponse {
                watch_id,
                cancel_reason: "x".repeat(bytes),
                ..Default::default()
            })
        };
        let [small, dropped, long, last] = [(1, 10), (2, 0), (3, DECODED_BYTES_MAX), (4, 0)]
            .map(|(id, bytes)| response(id, bytes));
        let all = [&small[..], &dropped, &long, &last].concat();

        for piece_bytes in [1, 7, 16 << 10, all.len()] {
            let (mut messages, mut seen, mut kept) = (Messages::default(), Vec::new(), Vec::new());
            for piece in all.chunks(piece_bytes) {
                let keep = |response: Option<&pb::WatchResponse>| {
                    seen.push(response.map(|it| it.watch_id));
                    seen.last() != Some(&Some(2))
                };
                kept.extend(messages.filter(piece, keep).unwrap());
            }

            assert_eq!(seen, [Some(1), Some(2), None, Some(4)]);
            assert!(kept == [&small[..], &long, &last].concat());
        }
    }
}
