//! Watches: IDs, start revisions, which events are delivered, and how they are grouped into
//! responses.

use super::*;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::codec::Streaming;

/// A raw watch stream.
pub struct WatchStream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    /// Opens a stream with one watch, and asserts that the watch was created.
    pub async fn open(server: &Server, create: pb::WatchCreateRequest) -> WatchStream {
        let (stream, made) = WatchStream::start(server, create).await;
        assert!(made.created && !made.canceled, "{made:?}");
        stream
    }
    /// Opens a stream and sends `create`. Returns the stream and the first response.
    pub async fn start(
        server: &Server,
        create: pb::WatchCreateRequest,
    ) -> (WatchStream, pb::WatchResponse) {
        let (requests, sent) = mpsc::unbounded_channel();
        let union = Some(RequestUnion::CreateRequest(create));
        requests.send(pb::WatchRequest { request_union: union }).expect("we hold the other end");
        let mut client = pb::watch_client::WatchClient::new(server.channel.clone());
        let sent = UnboundedReceiverStream::new(sent);
        let answers = client.watch(sent).await.expect("a stream").into_inner();
        let mut stream = WatchStream { requests, answers };
        let made = stream.next().await;
        (stream, made)
    }
    fn send_request(&self, union: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.requests.send(request).expect("the stream is open");
    }
    async fn create(&mut self, create: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send_request(RequestUnion::CreateRequest(create));
        self.next().await
    }
    async fn cancel(&mut self, watch_id: i64) -> pb::WatchResponse {
        self.send_request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        self.next().await
    }
    /// Requests a progress notification, retrying until a response arrives.
    async fn progress(&mut self) -> pb::WatchResponse {
        loop {
            self.send_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            let limit = Duration::from_millis(500);
            // Repeat the request after a timeout, because etcd ignores it while a watcher is
            // catching up.
            if let Ok(answer) = tokio::time::timeout(limit, self.next()).await {
                return answer;
            }
        }
    }
    pub async fn next(&mut self) -> pb::WatchResponse {
        self.answers.message().await.expect("the stream goes on").expect("the stream goes on")
    }
    /// Asserts that no response arrives within 300 ms.
    async fn assert_silent(&mut self) {
        let limit = Duration::from_millis(300);
        if let Ok(received) = tokio::time::timeout(limit, self.next()).await {
            panic!("unexpected response: {received:?}");
        }
    }
}

/// Returns a request to watch a range from `start_revision`.
pub fn on(key: &str, end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_string().into(),
        range_end: end.to_string().into(),
        start_revision,
        ..Default::default()
    }
}

/// Formats each event as its type and key, such as `PUT a`.
pub fn changed(answer: &pb::WatchResponse) -> Vec<String> {
    let event = |event: &mvccpb::Event| {
        let key = &event.kv.as_ref().expect("an event has a pair").key;
        format!("{} {}", event.r#type().as_str_name(), String::from_utf8_lossy(key))
    };
    answer.events.iter().map(event).collect()
}

#[test]
fn watch_ids_are_sequential_or_chosen_by_the_client() {
    with_server("sem-watch-ids", &[], |server| async move {
        let (mut stream, first) = WatchStream::start(&server, on("a", "", 0)).await;
        assert_eq!((first.watch_id, revision_of(&first.header), first.events.len()), (0, 1, 0));
        let chosen = |watch_id| pb::WatchCreateRequest { watch_id, ..on("a", "", 0) };
        assert_eq!(stream.create(chosen(2)).await.watch_id, 2);
        assert_eq!(stream.create(on("a", "", 0)).await.watch_id, 1);
        assert_eq!(stream.create(on("a", "", 0)).await.watch_id, 3, "2 is taken");
        let twice = stream.create(chosen(2)).await;
        assert!(twice.created && twice.canceled);
        assert_eq!(twice.watch_id, -1);
        assert_eq!(twice.cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
        let empty = stream.create(on("b", "a", 0)).await;
        assert_eq!((empty.created, empty.canceled, empty.watch_id), (true, true, -1));
        assert_eq!(empty.cancel_reason, "mvcc: watcher range is empty");
        // Each watcher gets its own response, in no particular order.
        server.set("a", "1").await;
        let mut watch_ids = Vec::new();
        for _ in 0..4 {
            let answer = stream.next().await;
            assert_eq!(changed(&answer), ["PUT a"]);
            watch_ids.push(answer.watch_id);
        }
        watch_ids.sort_unstable();
        assert_eq!(watch_ids, [0, 1, 2, 3]);
        let gone = stream.cancel(2).await;
        assert!(gone.canceled && !gone.created && gone.cancel_reason.is_empty());
        assert_eq!(gone.watch_id, 2);
        // A canceled ID can be reused. Canceling an unknown ID gets no response, nor does an empty
        // request.
        assert_eq!(stream.create(chosen(2)).await.watch_id, 2);
        stream.send_request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 77 }));
        stream.requests.send(pb::WatchRequest { request_union: None }).expect("open");
        stream.assert_silent().await;
    });
}

#[test]
fn where_a_watch_starts() {
    with_server("sem-watch-starts", &[], |server| async move {
        for value in ["1", "2", "3", "4"] {
            server.set("k", value).await; // revisions 2 to 5
        }
        server.compact(3, true).await.expect("compacted");
        // A watch can start at a past revision, including the compact revision.
        let (mut past, made) = WatchStream::start(&server, on("k", "", 3)).await;
        assert_eq!(revision_of(&made.header), 5);
        let received = past.next().await;
        let revisions: Vec<i64> =
            received.events.iter().map(|e| e.kv.as_ref().expect("a pair").mod_revision).collect();
        assert_eq!(revisions, [3, 4, 5]);
        // A watch that starts before the compact revision is first reported as created, and then as
        // canceled, with no header revision and no cancel reason.
        let (mut compacted, made) = WatchStream::start(&server, on("k", "", 2)).await;
        assert!(made.created && !made.canceled);
        let gone = compacted.next().await;
        assert_eq!((gone.canceled, gone.compact_revision, gone.watch_id), (true, 3, 0));
        assert_eq!((revision_of(&gone.header), gone.cancel_reason.as_str()), (0, ""));
        // The stream remains usable after that cancellation.
        let future = compacted.create(on("k", "", 8)).await;
        assert_eq!((future.created, future.canceled, future.watch_id), (true, false, 1));
        server.set("k", "6").await;
        server.set("k", "7").await;
        server.set("k", "8").await;
        let received = compacted.next().await;
        assert_eq!(received.events[0].kv.as_ref().expect("a pair").mod_revision, 8);
        // A negative start revision is refused as compacted.
        let below = compacted.create(on("k", "", -1)).await;
        assert_eq!((below.created, below.canceled, below.watch_id), (true, true, -1));
        assert_eq!(below.cancel_reason, COMPACTED);
    });
}

#[test]
fn ranges_filters_and_previous_pairs() {
    with_server("sem-watch-what", &[], |server| async move {
        use pb::watch_create_request::FilterType::{Nodelete, Noput};
        let (mut all, _) = WatchStream::start(&server, on("", "\0", 0)).await;
        let with = |filter: pb::watch_create_request::FilterType| pb::WatchCreateRequest {
            filters: vec![filter as i32],
            ..on("a", "b", 0)
        };
        let (mut puts, _) = WatchStream::start(&server, with(Nodelete)).await;
        let (mut deletes, _) = WatchStream::start(&server, with(Noput)).await;
        let before = pb::WatchCreateRequest { prev_kv: true, ..on("b", "\0", 0) };
        let (mut before, _) = WatchStream::start(&server, before).await;
        server.grant(3, 600).await.expect("a lease");
        server.put(pb::PutRequest { lease: 3, ..put("a", "1") }).await.expect("a put");
        server.set("c", "1").await;
        server.set("c", "2").await;
        server.delete(delete("a", "z")).await.expect("deleted"); // revision 5
        let received = all.next().await;
        let kv = received.events[0].kv.clone().expect("a pair");
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version, kv.lease), (2, 2, 1, 3));
        assert_eq!(&kv.value[..], b"1");
        assert!(received.events[0].prev_kv.is_none(), "nobody asked for it");
        all.next().await;
        all.next().await;
        let last = all.next().await;
        assert_eq!(changed(&last), ["DELETE a", "DELETE c"]);
        let kv = last.events[0].kv.clone().expect("a pair");
        let bare = mvccpb::KeyValue { key: "a".into(), mod_revision: 5, ..Default::default() };
        assert_eq!(kv, bare, "a delete has only a key and a revision");
        assert_eq!(changed(&puts.next().await), ["PUT a"]);
        puts.assert_silent().await;
        assert_eq!(changed(&deletes.next().await), ["DELETE a"]);
        let previous = |answer: &pb::WatchResponse| {
            answer.events[0].prev_kv.as_ref().map(|kv| (kv.value.to_vec(), kv.mod_revision))
        };
        assert_eq!(previous(&before.next().await), None, "there was none");
        assert_eq!(previous(&before.next().await), Some((b"1".to_vec(), 3)));
        assert_eq!(previous(&before.next().await), Some((b"2".to_vec(), 4)));
        // An event that creates a key has no `prev_kv`, even if the key was deleted earlier in the
        // same revision.
        server.set("c", "3").await;
        assert_eq!(previous(&before.next().await), None);
        let recreate = [Op::RequestDeleteRange(delete("b", "\0")), Op::RequestPut(put("c", "4"))];
        server.txn(txn(recreate)).await.expect("a delete from a key on may stand beside a put");
        let received = before.next().await;
        assert_eq!(changed(&received), ["DELETE c", "PUT c"]);
        assert_eq!(previous(&received), Some((b"3".to_vec(), 6)));
        assert!(received.events[1].prev_kv.is_none(), "{received:?}");
    });
}

#[test]
fn history_is_replayed_in_order_on_a_second_stream() {
    with_server("sem-watch-resume", &[], |server| async move {
        // A txn's events are never split across responses, so a watch that resumes on another
        // stream misses nothing.
        for round in 0..50 {
            let puts = (0..4).map(|n| Op::RequestPut(put(&format!("k{n}"), &round.to_string())));
            server.txn(txn(puts)).await.expect("a txn");
        }
        let (mut first, _) = WatchStream::start(&server, on("k", "l", 2)).await;
        let mut revisions = Vec::new();
        let record = |answer: &pb::WatchResponse, revisions: &mut Vec<i64>| {
            let received: Vec<i64> =
                answer.events.iter().map(|e| e.kv.as_ref().expect("a pair").mod_revision).collect();
            assert!(received.len().is_multiple_of(4) && received.is_sorted(), "{received:?}");
            assert!(revision_of(&answer.header) >= *received.last().expect("never empty"));
            revisions.extend(received.iter().step_by(4));
        };
        record(&first.next().await, &mut revisions);
        drop(first);
        for round in 50..60 {
            let puts = (0..4).map(|n| Op::RequestPut(put(&format!("k{n}"), &round.to_string())));
            server.txn(txn(puts)).await.expect("a txn");
        }
        let next = revisions.last().expect("some") + 1;
        let (mut second, _) = WatchStream::start(&server, on("k", "l", next)).await;
        while revisions.len() < 60 {
            record(&second.next().await, &mut revisions);
        }
        assert_eq!(revisions, (2..62).collect::<Vec<i64>>());
    });
}

#[test]
fn one_revision_in_fragments() {
    let flags = ["--max-request-bytes=4000000"];
    with_server("sem-watch-fragments", &flags, |server| async move {
        let all = pb::WatchCreateRequest { prev_kv: true, ..on("f/", "f0", 0) };
        let (mut whole, _) = WatchStream::start(&server, all.clone()).await;
        let in_parts = pb::WatchCreateRequest { fragment: true, ..all };
        let (mut parts, _) = WatchStream::start(&server, in_parts).await;
        // The values and previous values of one txn's events together exceed the size limit of a
        // watch response, so the response is fragmented.
        let value = "v".repeat(35_000);
        for round in 0..2 {
            let puts = (0..100).map(|n| Op::RequestPut(put(&format!("f/{n:03}"), &value)));
            server.txn(txn(puts)).await.expect("a txn");
            let answer = whole.next().await;
            assert_eq!((answer.events.len(), answer.fragment), (100, false));
            let mut keys = Vec::new();
            loop {
                let part = parts.next().await;
                assert_eq!(revision_of(&part.header), revision_of(&answer.header));
                keys.extend(part.events.into_iter().filter_map(|e| e.kv).map(|kv| kv.key));
                if !part.fragment {
                    break;
                }
                assert_eq!(round, 1, "the first revision is small enough for one part");
            }
            assert_eq!(keys.len(), 100);
            assert!(keys.is_sorted());
        }
    });
}

#[test]
fn progress_by_request_is_of_the_whole_stream() {
    with_server("sem-watch-progress", &[], |server| async move {
        server.set("k", "1").await;
        let (mut stream, _) = WatchStream::start(&server, on("k", "", 0)).await;
        stream.create(on("j", "", 0)).await;
        server.set("elsewhere", "1").await;
        let received = stream.progress().await;
        assert_eq!((received.watch_id, revision_of(&received.header)), (-1, 3));
        assert!(received.events.is_empty() && !received.created && !received.canceled);
        // A progress notification never overtakes undelivered events.
        server.set("k", "2").await;
        stream.send_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        assert_eq!(changed(&stream.next().await), ["PUT k"]);
    });
}

#[test]
fn progress_by_interval_is_of_one_watch() {
    let flag = match crate::harness::is_quorate() {
        true => "--watch-progress-notify-interval=300ms",
        // etcd 3.5 knows this flag only by its `experimental-` name.
        false => "--experimental-watch-progress-notify-interval=300ms",
    };
    with_server("sem-watch-interval", &[flag], |server| async move {
        let notified = pb::WatchCreateRequest { progress_notify: true, ..on("k", "", 0) };
        let (mut stream, _) = WatchStream::start(&server, notified).await;
        stream.create(on("k", "", 0)).await;
        server.set("elsewhere", "1").await;
        let mut received = stream.next().await;
        while revision_of(&received.header) < 2 {
            received = stream.next().await;
        }
        assert_eq!((received.watch_id, received.events.len()), (0, 0));
        let again = stream.next().await;
        assert_eq!(
            (again.watch_id, revision_of(&again.header)),
            (0, 2),
            "only watch 0 is notified"
        );
    });
}

#[test]
fn a_watch_from_now_starts_after_every_acknowledged_write() {
    with_server("sem-watch-now", &[], |server| async move {
        let (mut stream, _) = WatchStream::start(&server, on("elsewhere", "", 0)).await;
        for round in 0..200 {
            let written = server.set("k", &round.to_string()).await;
            let made = stream.create(on("k", "", 0)).await;
            assert!(revision_of(&made.header) >= written, "made before {written}: {made:?}");
            // The watch must not deliver the put that preceded its creation. Check this by
            // canceling the watch: any event would arrive before the cancel response.
            let gone = stream.cancel(made.watch_id).await;
            assert!(gone.canceled && gone.events.is_empty(), "{gone:?}");
        }
    });
}
