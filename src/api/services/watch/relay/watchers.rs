//! What a relay knows of its client's watchers: enough to resume each without a gap or a repetition.

use crate::api::services::watch::resume::is_position;
use quorate_etcd_api::proto::etcdserverpb as pb;
use quorate_etcd_api::proto::etcdserverpb::watch_create_request::FilterType;
use quorate_etcd_api::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_kv::mvcc::watch::{CreateRequest, StreamState};
use std::collections::{BTreeMap, VecDeque};

/// No further request is read while the unanswered ones take this much memory.
const UNANSWERED_BYTES_MAX: usize = 256 << 10;
/// The ID in a response to all watchers, or to none.
const NO_WATCHER: i64 = -1;

#[derive(Default)]
pub(in crate::api::services::watch) struct Watchers {
    /// For each watcher, the request that resumes it.
    open: BTreeMap<i64, pb::WatchCreateRequest>,
    /// The requests to create or cancel a watcher that the feed has yet to answer, in order.
    unanswered: VecDeque<RequestUnion>,
    unanswered_bytes: usize,
    is_progress_requested: bool,
    /// The relay assigns the IDs, because each feed would begin to count anew.
    next_id: i64,
    /// The header of the latest response.
    header: pb::ResponseHeader,
    /// Whether the client has got events that `open` does not account for.
    is_outdated: bool,
}

fn bytes_of(request: &RequestUnion) -> usize {
    size_of::<RequestUnion>() + request.encoded_len()
}

fn create_to_proto(request: CreateRequest) -> pb::WatchCreateRequest {
    let filters = [
        (request.filters.no_put, FilterType::Noput),
        (request.filters.no_delete, FilterType::Nodelete),
    ];
    pb::WatchCreateRequest {
        key: request.range.key,
        range_end: request.range.end,
        start_revision: request.start_revision,
        progress_notify: request.progress_notify,
        filters: filters
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, it)| it as i32)
            .collect(),
        prev_kv: request.prev_kv,
        watch_id: request.watch_id,
        fragment: request.fragment,
    }
}

impl Watchers {
    /// Takes over the watchers of a stream whose client has got everything up to the revision in `header`.
    pub fn of(stream: StreamState, header: pb::ResponseHeader) -> Watchers {
        let open = stream.watchers.into_iter().map(|it| (it.watch_id, create_to_proto(it)));
        Watchers { open: open.collect(), next_id: stream.next_id, header, ..Watchers::default() }
    }

    pub fn len(&self) -> usize {
        self.open.len()
    }

    pub fn has_room(&self) -> bool {
        self.unanswered_bytes < UNANSWERED_BYTES_MAX
    }

    pub fn can_resume(&self) -> bool {
        !self.is_outdated
    }

    pub fn newest_revision(&self) -> i64 {
        self.header.revision
    }

    /// Returns the first requests of a new feed: one for each watcher, and then the unanswered ones.
    pub fn requests(&self) -> impl Iterator<Item = pb::WatchRequest> {
        let creations = self.open.values().cloned().map(RequestUnion::CreateRequest);
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});

        let all = creations.chain(self.unanswered.iter().cloned());
        let all = all.chain(self.is_progress_requested.then_some(progress));
        all.map(|request| pb::WatchRequest { request_union: Some(request) })
    }

    /// Returns the progress notifications after which etcd's Go client resumes each watcher where it is.
    /// Without one, it goes back to the watcher's last event or creation, which may be compacted.
    pub fn notifications(&self) -> impl Iterator<Item = pb::WatchResponse> {
        // A watcher that starts in the future has made no progress.
        let has_started = |it: &&pb::WatchCreateRequest| {
            self.can_resume() && (2..=self.header.revision + 1).contains(&it.start_revision)
        };

        self.open.values().filter(has_started).map(|watcher| pb::WatchResponse {
            header: Some(pb::ResponseHeader {
                revision: watcher.start_revision - 1,
                ..self.header
            }),
            watch_id: watcher.watch_id,
            ..Default::default()
        })
    }

    /// Records a request of the client, and returns what the feed gets.
    pub fn on_request(&mut self, mut request: pb::WatchRequest) -> pb::WatchRequest {
        match &mut request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if create.watch_id == 0 {
                    create.watch_id = self.take_id();
                }

                // Copied, or the watcher would keep the whole buffer of its request in memory.
                let (key, range_end) =
                    (create.key.to_vec().into(), create.range_end.to_vec().into());
                let copy = pb::WatchCreateRequest { key, range_end, ..create.clone() };
                self.await_answer(RequestUnion::CreateRequest(copy));
            }
            Some(RequestUnion::CancelRequest(cancel)) if self.will_exist(cancel.watch_id) => {
                self.await_answer(RequestUnion::CancelRequest(*cancel));
            }
            Some(RequestUnion::ProgressRequest(_)) => self.is_progress_requested = true,
            _ => {}
        }
        request
    }

    /// A request for the ID 0 lets the feed choose, and its first choice is 0 too.
    fn take_id(&mut self) -> i64 {
        while self.open.contains_key(&self.next_id) || self.will_exist(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Returns whether the watcher exists once the unanswered requests have succeeded.
    fn will_exist(&self, id: i64) -> bool {
        let latest = self.unanswered.iter().rev().find_map(|request| match request {
            RequestUnion::CreateRequest(create) => (create.watch_id == id).then_some(true),
            RequestUnion::CancelRequest(cancel) => (cancel.watch_id == id).then_some(false),
            RequestUnion::ProgressRequest(_) => None,
        });
        latest.unwrap_or_else(|| self.open.contains_key(&id))
    }

    fn await_answer(&mut self, request: RequestUnion) {
        self.unanswered_bytes += bytes_of(&request);
        self.unanswered.push_back(request);
    }

    fn take_unanswered(&mut self) -> Option<RequestUnion> {
        let request = self.unanswered.pop_front()?;
        self.unanswered_bytes -= bytes_of(&request);
        Some(request)
    }

    /// Records a response of the feed, and returns whether the client gets it. `None` stands for events
    /// that were not looked at.
    pub fn on_response(&mut self, response: Option<&pb::WatchResponse>) -> bool {
        let Some(response) = response else {
            self.is_outdated = true;
            return true;
        };
        let header = response.header.unwrap_or_default();
        if header.revision >= self.header.revision {
            self.header = header;
        }

        if is_position(response) {
            self.is_outdated = false;
            self.advance_all(header.revision);
            return false;
        }

        if response.created {
            self.on_created(response, header.revision);
        } else if response.canceled {
            self.open.remove(&response.watch_id);
        } else if response.watch_id == NO_WATCHER && response.events.is_empty() {
            // The client may also have given a watcher this ID, whose own notifications look alike.
            self.is_progress_requested = false;
        } else if let Some(watcher) = self.open.get_mut(&response.watch_id) {
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            let revision = last.map_or(header.revision, |kv| kv.mod_revision);
            watcher.start_revision = watcher.start_revision.max(revision + 1);
            self.is_outdated |= response.fragment;
        }

        // The feed ignores the cancellation of a watcher that is gone.
        while let Some(RequestUnion::CancelRequest(cancel)) = self.unanswered.front()
            && !self.open.contains_key(&cancel.watch_id)
        {
            self.take_unanswered();
        }
        true
    }

    fn on_created(&mut self, response: &pb::WatchResponse, revision: i64) {
        let Some(RequestUnion::CreateRequest(mut create)) = self.take_unanswered() else { return };
        if create.start_revision == 0 {
            create.start_revision = revision + 1;
        }
        if !response.canceled {
            self.open.insert(response.watch_id, create);
        }
    }

    fn advance_all(&mut self, revision: i64) {
        for watcher in self.open.values_mut() {
            watcher.start_revision = watcher.start_revision.max(revision + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::services::watch::resume::position;
    use prost::Message as _;
    use quorate_etcd_api::proto::mvccpb;

    fn ask(watchers: &mut Watchers, request: RequestUnion) {
        watchers.on_request(pb::WatchRequest { request_union: Some(request) });
    }

    fn create(watch_id: i64, start_revision: i64) -> RequestUnion {
        let request = pb::WatchCreateRequest { watch_id, start_revision, ..Default::default() };
        RequestUnion::CreateRequest(request)
    }

    fn cancel(watch_id: i64) -> RequestUnion {
        RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })
    }

    fn at(revision: i64, watch_id: i64) -> pb::WatchResponse {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        pb::WatchResponse { header, watch_id, ..Default::default() }
    }

    fn created(revision: i64, watch_id: i64) -> pb::WatchResponse {
        pb::WatchResponse { created: true, ..at(revision, watch_id) }
    }

    fn event(revision: i64, watch_id: i64, mod_revision: i64) -> pb::WatchResponse {
        let kv = Some(mvccpb::KeyValue { mod_revision, ..Default::default() });
        let events = vec![mvccpb::Event { kv, ..Default::default() }];
        pb::WatchResponse { events, ..at(revision, watch_id) }
    }

    fn replayed(watchers: &Watchers) -> Vec<RequestUnion> {
        watchers.requests().filter_map(|request| request.request_union).collect()
    }

    #[test]
    fn each_watcher_resumes_after_what_its_client_has_got() {
        let mut watchers = Watchers::default();
        for (id, start_revision) in [(0, 0), (1, 3), (2, 50)] {
            ask(&mut watchers, create(0, start_revision));
            assert!(watchers.on_response(Some(&created(10, id))));
        }
        watchers.on_response(Some(&event(12, 1, 4)));
        assert_eq!(replayed(&watchers), [create(0, 11), create(1, 5), create(2, 50)]);
        assert_eq!(Vec::from_iter(watchers.notifications()), [at(10, 0), at(4, 1)]);

        let position = position(at(20, 0).header.unwrap()).encode_to_vec();
        assert!(!watchers.on_response(Some(&pb::WatchResponse::decode(&position[..]).unwrap())));
        assert_eq!(replayed(&watchers), [create(0, 21), create(1, 21), create(2, 50)]);
    }

    #[test]
    fn unanswered_requests_are_repeated_in_order_and_only_those() {
        let mut watchers = Watchers::default();
        for request in [create(1, 0), cancel(1), cancel(1), cancel(9), create(1, 7), create(0, 0)] {
            ask(&mut watchers, request);
        }
        assert_eq!(replayed(&watchers), [create(1, 0), cancel(1), create(1, 7), create(0, 0)]);

        // A refused watcher needs no cancellation.
        watchers
            .on_response(Some(&pb::WatchResponse { canceled: true, ..created(10, NO_WATCHER) }));
        watchers.on_response(Some(&created(10, 1)));
        watchers.on_response(Some(&created(10, 0)));
        ask(&mut watchers, create(0, 0));
        assert_eq!(replayed(&watchers), [create(0, 11), create(1, 7), create(2, 0)]);
    }

    #[test]
    fn nothing_resumes_after_a_fragment_or_unseen_events_until_the_next_position() {
        let fragment = pb::WatchResponse { fragment: true, ..event(11, 0, 11) };
        for response in [None, Some(&fragment)] {
            let mut watchers = Watchers::default();
            ask(&mut watchers, create(0, 0));
            watchers.on_response(Some(&created(10, 0)));

            watchers.on_response(response);
            assert!(!watchers.can_resume() && watchers.notifications().next().is_none());
            watchers.on_response(Some(&pb::WatchResponse { fragment: true, ..at(11, NO_WATCHER) }));
            assert_eq!((watchers.can_resume(), replayed(&watchers)), (true, vec![create(0, 12)]));
        }
    }
}
