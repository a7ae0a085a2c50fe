//! Checks that the handshake refuses members of other clusters and impostors, and that a refusal
//! changes no state.
//!
//! Every hello and reply is encoded and decoded. Both sides must refuse: the acceptor checks the
//! dialer's hello, and the dialer checks the acceptor's reply by the same rules, whatever the
//! acceptor decided.

use crate::checkers::invariants::is_corrupted;
use crate::kit::handshake::round_trip_hello;
use crate::world::live_member::Live;
use bytes::BytesMut;
use quorate_engine::StateMachine;
use quorate_engine::codec::Reader;
use quorate_engine::transport::handshake::{
    HelloReply, Side, check_reply, decode_hello_reply, encode_hello_reply,
};
use quorate_engine::transport::{
    DirectoryMark, Hello, LocalIdentity, Refusal, StreamKind, Verdict, check_hello,
};
use quorate_engine::types::{ClusterId, NodeId};

const KINDS: [StreamKind; 2] = [StreamKind::Messages, StreamKind::Bulk];
/// The dialer's nonce.
const DIALER_NONCE: u64 = 0xd1a1;
/// The acceptor's nonce.
const ACCEPTOR_NONCE: u64 = 0xacce;

/// Lets two members of different clusters dial each other on every kind of stream. Both must
/// refuse, name both cluster IDs, and remain unchanged.
pub fn check_clusters_refuse_each_other<M: StateMachine>(
    a: &Live<M>,
    b: &Live<M>,
) -> Result<(), String> {
    let before = (a.fingerprint(), b.fingerprint());
    for kind in KINDS {
        for (dialer, acceptor) in [(a, b), (b, a)] {
            // The dialer's hello names the member ID that it expects to reach. Dial once for each
            // peer that the dialer knows, and once for the acceptor's real ID.
            let meant = dialer.peers().chain([acceptor.identity().node]);
            for to in meant {
                dial(dialer, acceptor, to, kind)?;
            }
        }
    }
    let after = (a.fingerprint(), b.fingerprint());
    if before == after {
        Ok(())
    } else {
        Err("a refused handshake changed a member's state".to_owned())
    }
}

fn dial(
    dialer: &Live<impl StateMachine>,
    acceptor: &Live<impl StateMachine>,
    to: NodeId,
    kind: StreamKind,
) -> Result<(), String> {
    let hello = round_trip_hello(&dialer.identity().hello(to, kind, DIALER_NONCE))?;
    let there = check_hello(acceptor.identity(), acceptor.book(), &hello, ACCEPTOR_NONCE);
    mismatch(&there, acceptor.identity().cluster, dialer.identity().cluster)?;
    let answer = acceptor.identity().hello(hello.from, kind, ACCEPTOR_NONCE);
    let reply = HelloReply { hello: answer, verdict: there };
    let reply = round_trip_reply(&reply)?;
    // Check that the reply reports the cluster ID mismatch, and that the dialer also detects the
    // mismatch with its own check.
    mismatch(&reply.verdict, acceptor.identity().cluster, dialer.identity().cluster)?;
    let here = check_reply(dialer.identity(), dialer.book(), to, DIALER_NONCE, &reply);
    mismatch(&here, dialer.identity().cluster, acceptor.identity().cluster)
}

/// Checks that a member refuses one of its own peers if that peer presents the wrong cluster ID
/// `other`. In practice, such a peer has settings from before a restore, or a different list of
/// initial members.
pub fn check_wrong_cluster_id(
    live: &Live<impl StateMachine>,
    other: ClusterId,
) -> Result<(), String> {
    let before = live.fingerprint();
    let local = live.identity();
    for peer in live.peers() {
        // A peer cannot prove its identity until it has published its incarnation (the random ID of
        // its data directory).
        let Some(incarnation) = live.book().published(peer) else { continue };
        let speaker = LocalIdentity { node: peer, incarnation, ..local.clone() };
        for kind in KINDS {
            let hello = speaker.hello(local.node, kind, DIALER_NONCE);
            let belongs = speaker.with_proofs(live.book(), Side::Dialer, ACCEPTOR_NONCE, hello);
            if let Verdict::Refuse(refusal) =
                check_hello(local, live.book(), &belongs, ACCEPTOR_NONCE)
            {
                return Err(format!("the genuine peer {peer} was refused: {refusal}"));
            }
            let hello = round_trip_hello(&Hello { cluster: other, ..belongs })?;
            mismatch(
                &check_hello(local, live.book(), &hello, ACCEPTOR_NONCE),
                local.cluster,
                other,
            )?;
        }
    }
    if before == live.fingerprint() {
        Ok(())
    } else {
        Err("a handshake with another cluster's ID changed the member's state".to_owned())
    }
}

/// Checks that a member refuses a caller that knows only public information: the cluster ID, and
/// each member's address and directory mark (a hash that identifies a data directory without
/// revealing its ID).
pub fn check_impostors(live: &Live<impl StateMachine>) -> Result<(), String> {
    let (local, book) = (live.identity(), live.book());
    for peer in live.peers() {
        let Some(secret) = book.published(peer) else { continue };
        let speaker = LocalIdentity { node: peer, incarnation: secret, ..local.clone() };
        let prove = |side, hello: Hello| match is_corrupted("liar-heard") {
            true => speaker.with_proofs(book, side, ACCEPTOR_NONCE, hello),
            false => hello,
        };
        let hello = prove(Side::Dialer, speaker.hello(local.node, KINDS[0], DIALER_NONCE));
        if check_hello(local, book, &hello, ACCEPTOR_NONCE) == Verdict::Accept {
            return Err(format!(
                "a caller that claimed to be member {peer} was accepted without a valid proof"
            ));
        }
        // Now reverse the roles: the member dials `peer`, and the impostor answers at that peer's
        // address.
        let hello = speaker.hello(local.node, KINDS[0], ACCEPTOR_NONCE);
        let verdict = Verdict::Refuse(Refusal::RemovedMember { id: local.node });
        let reply = HelloReply { hello, verdict };
        if check_reply(local, book, peer, DIALER_NONCE, &reply) == Verdict::Accept {
            return Err(format!(
                "a listener at the address of member {peer} was trusted without a valid proof"
            ));
        }
    }
    let nobody = LocalIdentity { node: NodeId(0x0b0d), ..local.clone() };
    let hello =
        Hello { directory: DirectoryMark(5), ..nobody.hello(local.node, KINDS[0], DIALER_NONCE) };
    match check_hello(local, book, &hello, ACCEPTOR_NONCE) {
        Verdict::Refuse(_) => Ok(()),
        Verdict::Accept => Err("an unknown peer was accepted".to_owned()),
    }
}

fn mismatch(verdict: &Verdict, local: ClusterId, remote: ClusterId) -> Result<(), String> {
    let expected = Refusal::ClusterIdMismatch { local, remote };
    match verdict {
        Verdict::Refuse(refusal) if *refusal == expected => {
            let text = refusal.to_string();
            let both = text.contains(&local.to_string()) && text.contains(&remote.to_string());
            if both {
                Ok(())
            } else {
                Err(format!("the refusal does not name both cluster IDs: {text}"))
            }
        }
        other => Err(format!(
            "expected cluster {local} to refuse cluster {remote} for its cluster ID, but got \
             {other:?}"
        )),
    }
}

fn round_trip_reply(reply: &HelloReply) -> Result<HelloReply, String> {
    let mut bytes = BytesMut::new();
    encode_hello_reply(reply, &mut bytes);
    match decode_hello_reply(&mut Reader::new(&bytes.freeze())) {
        Ok(there) if there == *reply => Ok(there),
        other => Err(format!("the handshake reply {reply:?} was decoded as {other:?}")),
    }
}
