use super::*;
use bytes::Bytes;
use proptest::prelude::*;

const CLUSTER: ClusterId = ClusterId(0xc1);
const US: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const DIR: Incarnation = Incarnation(77);
/// The local member's nonce for the stream.
const NONCE: u64 = 4;

fn identity(node: NodeId, incarnation: Incarnation) -> LocalIdentity {
    LocalIdentity {
        cluster: CLUSTER,
        node,
        incarnation,
        server_version: "3.6.0".into(),
        peer_urls: vec!["http://a:2380".into()],
    }
}

fn local() -> LocalIdentity {
    identity(US, Incarnation(11))
}

fn book(of: NodeId, published: Option<Incarnation>) -> PeerBook {
    let mut book = PeerBook::new();
    book.add(of, published);
    book
}

/// Returns a hello from the member `from`, whose data directory has the ID `dir`. `knows_us`
/// says whether that member knows the ID of the local member's data directory.
fn hello_from(side: Side, from: NodeId, dir: Incarnation, knows_us: bool) -> Hello {
    let speaker = identity(from, dir);
    let book = book(US, knows_us.then_some(Incarnation(11)));
    speaker.with_proofs(&book, side, NONCE, speaker.hello(US, StreamKind::Messages, 9))
}

/// Returns a valid hello from a known member.
fn hello() -> Hello {
    hello_from(Side::Dialer, PEER, DIR, false)
}

fn verdict_on(book: &PeerBook, hello: &Hello) -> Verdict {
    check_hello(&local(), book, hello, NONCE)
}

#[test]
fn each_rule_refuses_what_it_is_for() {
    let known = book(PEER, Some(DIR));
    assert_eq!(verdict_on(&known, &hello()), Verdict::Accept);
    let other = ClusterId(0xc2);
    let refused = |hello: Hello| match verdict_on(&known, &hello) {
        Verdict::Refuse(refusal) => refusal,
        Verdict::Accept => panic!("accepted {hello:?}"),
    };
    assert_eq!(
        refused(Hello { cluster: other, to: NodeId(9), ..hello() }),
        Refusal::ClusterIdMismatch { local: CLUSTER, remote: other },
        "before anything else"
    );
    assert_eq!(
        refused(Hello { protocol_version: 0, ..hello() }),
        Refusal::Version { local: PROTOCOL_VERSION_MIN, remote: 0 }
    );
    assert_eq!(
        refused(Hello { to: NodeId(3), ..hello() }),
        Refusal::WrongMember { wanted: NodeId(3), local: US }
    );
    assert_eq!(refused(Hello { from: US, ..hello() }), Refusal::OwnId { id: US });
    let wiped = hello_from(Side::Dialer, PEER, Incarnation(78), true);
    let (expected, found) = (DirectoryMark::of(DIR), DirectoryMark::of(Incarnation(78)));
    assert_eq!(refused(wiped), Refusal::IncarnationMismatch { id: PEER, expected, found });
    // A peer with a newer protocol version is accepted: that peer decides whether it can talk
    // to this member.
    let newer = Hello { protocol_version: PROTOCOL_VERSION + 1, ..hello() };
    assert_eq!(verdict_on(&known, &newer), Verdict::Accept);
}

#[test]
fn a_release_older_than_the_cluster_version_is_refused_with_both_versions() {
    let mut book = book(PEER, Some(DIR));
    let old = Hello { protocol_version: 1, ..hello() };
    assert_eq!(verdict_on(&book, &old), Verdict::Accept);
    book.set_cluster_version(ClusterVersion::V2);
    assert_eq!(verdict_on(&book, &old), Verdict::Refuse(Refusal::Version { local: 2, remote: 1 }));
    assert_eq!(verdict_on(&book, &hello()), Verdict::Accept);
}

#[test]
fn the_mark_alone_proves_nothing_nor_does_what_was_said_elsewhere() {
    let known = book(PEER, Some(DIR));
    let unproven = Verdict::Refuse(Refusal::Unproven { id: PEER });
    let bare = identity(PEER, DIR).hello(US, StreamKind::Messages, 9);
    assert_eq!(verdict_on(&known, &bare), unproven, "everybody may know the mark");
    assert_eq!(check_hello(&local(), &known, &hello(), NONCE + 1), unproven, "another stream's");
    assert_eq!(
        verdict_on(&known, &hello_from(Side::Acceptor, PEER, DIR, true)),
        unproven,
        "an answer's"
    );
    assert_eq!(verdict_on(&known, &Hello { nonce: 8, ..hello() }), unproven);
}

#[test]
fn an_unknown_member_must_prove_our_incarnation() {
    let (known, stranger) = (book(PEER, Some(DIR)), NodeId(8));
    let unknown = Verdict::Refuse(Refusal::UnknownMember { id: stranger });
    assert_eq!(verdict_on(&known, &hello_from(Side::Dialer, stranger, DIR, false)), unknown);
    assert_eq!(verdict_on(&known, &hello_from(Side::Dialer, stranger, DIR, true)), Verdict::Accept);
    let mut open = known.clone();
    open.admit_unknown(true);
    let anybody = hello_from(Side::Dialer, stranger, DIR, false);
    assert_eq!(verdict_on(&open, &anybody), Verdict::Accept);
    open.pin(stranger, DirectoryMark::of(DIR));
    assert_eq!(open.expected(stranger), None, "strangers are not remembered");
    open.remove(stranger);
    let removed = Verdict::Refuse(Refusal::RemovedMember { id: stranger });
    assert_eq!(verdict_on(&open, &hello_from(Side::Dialer, stranger, DIR, true)), removed);
}

#[test]
fn a_new_member_is_met_at_its_address_before_it_is_heard() {
    let mut book = book(PEER, None);
    assert_eq!(verdict_on(&book, &hello()), Verdict::Refuse(Refusal::NotMet { id: PEER }));
    let reply = |dir| HelloReply {
        hello: hello_from(Side::Acceptor, PEER, dir, false),
        verdict: Verdict::Accept,
    };
    assert_eq!(check_reply(&local(), &book, PEER, NONCE, &reply(DIR)), Verdict::Accept);
    book.pin(PEER, DirectoryMark::of(DIR));
    assert_eq!(verdict_on(&book, &hello()), Verdict::Accept);
    let wiped = hello_from(Side::Dialer, PEER, Incarnation(5), false);
    let mismatch =
        |verdict| matches!(verdict, Verdict::Refuse(Refusal::IncarnationMismatch { id: PEER, .. }));
    assert!(mismatch(verdict_on(&book, &wiped)));
    assert!(mismatch(check_reply(&local(), &book, PEER, NONCE, &reply(Incarnation(5)))));
    book.add(PEER, Some(Incarnation(5)));
    assert_eq!(verdict_on(&book, &wiped), Verdict::Accept, "what is published wins");
}

#[test]
fn members_with_different_initial_states_refuse_each_other() {
    let (a, b) = (Fingerprint(0xa), Fingerprint(0xb));
    let version = |state: Option<Fingerprint>| {
        state.map_or("0.1.0".to_string(), |state| state.append_to("0.1.0"))
    };
    let verdicts = |ours, theirs| {
        let local = LocalIdentity { server_version: version(ours), ..local() };
        let from =
            |side| Hello { server_version: version(theirs), ..hello_from(side, PEER, DIR, false) };
        let reply = HelloReply { hello: from(Side::Acceptor), verdict: Verdict::Accept };
        let book = book(PEER, Some(DIR));
        [
            check_hello(&local, &book, &from(Side::Dialer), NONCE),
            check_reply(&local, &book, PEER, NONCE, &reply),
        ]
    };
    let refused = Refusal::InitialStateMismatch { id: PEER, local: a, remote: b };
    assert_eq!(verdicts(Some(a), Some(b)), [(); 2].map(|()| Verdict::Refuse(refused.clone())));
    for (ours, theirs) in [(Some(a), Some(a)), (Some(a), None), (None, Some(b))] {
        assert_eq!(verdicts(ours, theirs), [Verdict::Accept, Verdict::Accept]);
    }
}

#[test]
fn the_dialer_wants_the_one_it_dialed() {
    let mut book = book(PEER, Some(DIR));
    book.add(NodeId(3), None);
    let verdict_on = |hello| {
        let reply = HelloReply { hello, verdict: Verdict::Accept };
        check_reply(&local(), &book, PEER, NONCE, &reply)
    };
    assert_eq!(verdict_on(hello_from(Side::Acceptor, PEER, DIR, false)), Verdict::Accept);
    assert_eq!(
        verdict_on(hello_from(Side::Acceptor, NodeId(3), DIR, false)),
        Verdict::Refuse(Refusal::WrongMember { wanted: PEER, local: NodeId(3) })
    );
    let elsewhere = Hello { cluster: ClusterId(1), ..hello() };
    assert!(matches!(verdict_on(elsewhere), Verdict::Refuse(Refusal::ClusterIdMismatch { .. })));
}

proptest! {
    #[test]
    fn greetings_round_trip_and_garbage_does_not_panic(
        reply in <Nested as Encoding<HelloReply>>::arbitrary(),
        garbage in proptest::collection::vec(any::<u8>(), 0..120),
    ) {
        let mut out = BytesMut::new();
        encode_hello_reply(&reply, &mut out);
        let bytes = out.freeze();
        let mut reader = Reader::new(&bytes);
        prop_assert_eq!(decode_hello_reply(&mut reader).unwrap(), reply);
        prop_assert!(reader.finish().is_ok());
        for len in 0..bytes.len() {
            prop_assert!(decode_hello_reply(&mut Reader::new(&bytes.slice(..len))).is_err());
        }
        let _ = decode_hello_reply(&mut Reader::new(&Bytes::from(garbage)));
    }
}
