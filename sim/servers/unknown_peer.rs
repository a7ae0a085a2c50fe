//! A non-member that connects to a member's peer port and sends garbage, nothing, or another
//! protocol version. The member must reject it or close the connection, and must keep working.

use super::net::{SimNet, address};
use super::process::{Costs, SimProcess};
use super::select::{First, race};
use super::world::World;
use crate::checkers::invariants::control::control;
use crate::plan::SECOND;
use bytes::{Bytes, BytesMut};
use madsim::runtime::Handle;
use quorate::kv::types::{ClusterId, NodeId};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use quorate_engine::codec::frame::put_frame;
use quorate_engine::io::{Connection, Net};
use quorate_engine::transport::frame::{Greeting, encode_greeting};
use quorate_engine::transport::handshake::{PROTOCOL_VERSION, Proofs};
use quorate_engine::transport::{DirectoryMark, Hello, StreamKind};
use quorate_raft::types::prng::Prng;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Number of kinds of invalid handshake that `bad_greeting` can produce.
pub const KINDS: u64 = 8;
/// Time within which a member must close a connection that has no valid handshake. It is twice the
/// handshake timeout.
const CLOSE_TIMEOUT_US: u64 = 10 * SECOND;

/// Returns the bytes of an invalid handshake. `kind` selects what is wrong with it.
fn bad_greeting(kind: u64, rng: &mut Prng) -> Bytes {
    let cluster = ClusterId(rng.next_u64());
    let hello = |protocol_version| {
        Greeting::Hello(Hello {
            protocol_version,
            cluster,
            from: NodeId(7),
            to: NodeId(8),
            directory: DirectoryMark(9),
            nonce: 10,
            proofs: Proofs::default(),
            kind: StreamKind::Messages,
            server_version: "0.0.0".to_owned(),
            peer_urls: Vec::new(),
        })
    };
    let mut payload = BytesMut::new();
    let mut out = BytesMut::new();
    match kind {
        // No bytes.
        0 => {}
        1 => {
            let len = rng.between(1, 4096);
            out.extend((0..len).map(|_| rng.next_u64() as u8));
        }
        // A frame header that claims 4 GiB.
        2 => out.extend_from_slice(&[0xff; 64]),
        // An incomplete frame.
        3 => {
            out.extend_from_slice(&[0x40, 0, 0, 0, 1, 2, 3, 4]);
            out.extend_from_slice(&[0x51; 20]);
        }
        // An unknown greeting type.
        4 => put_frame(&mut out, &[0x7f, 1, 2, 3]),
        5 => {
            encode_greeting(&hello(0), &mut payload);
            put_frame(&mut out, &payload);
        }
        6 => {
            encode_greeting(&hello(PROTOCOL_VERSION + 1), &mut payload);
            // Extra fields from a future version.
            payload.extend_from_slice(&[0x99; 30]);
            put_frame(&mut out, &payload);
        }
        // A truncated hello.
        _ => {
            encode_greeting(&hello(PROTOCOL_VERSION), &mut payload);
            payload.truncate(1 + rng.below(payload.len() as u64 - 1) as usize);
            put_frame(&mut out, &payload);
        }
    }
    out.freeze()
}

/// Connects from machine `from` to the member on machine `to`, and sends an invalid handshake of
/// the given `kind`. `word` seeds its random bytes. Returns false if the member has not closed the
/// connection after `CLOSE_TIMEOUT_US`.
pub async fn call(world: &Arc<World>, from: usize, to: usize, kind: u64, word: u64) -> bool {
    let number = world.process_count.fetch_add(1, Ordering::Relaxed) + 1;
    let node = Handle::current().create_node().name(format!("stranger-{number}")).build();
    let costs = Costs { write_us: 0, sync_us: 0 };
    let sim_process =
        SimProcess::new(number, from, costs, world.recorder.clone(), node, Box::new(|| ()));
    let net = SimNet::new(world.fabric.clone(), sim_process.clone());
    world.recorder.fired(Fault::Stranger);
    world.recorder.event(0xf1, kind, &[from as u8, to as u8]);
    world.recorder.note(|| format!("an unknown peer at {from} connects to {to}, kind {kind}"));
    let mut rng = Prng::stream(word, "stranger");
    let until = world.sleep_us(CLOSE_TIMEOUT_US);
    let ends = async {
        let Ok(Connection { mut reader, mut writer, .. }) = net.dial(address(to)).await else {
            return;
        };
        let greeting = bad_greeting(kind, &mut rng);
        if !greeting.is_empty() && writer.write_all(greeting).await.is_err() {
            return;
        }
        let mut received = BytesMut::new();
        // Read any rejection message, until the connection closes.
        while matches!(reader.read(&mut received).await, Ok(read) if read > 0) {}
    };
    let was_closed = matches!(race(ends, until).await, First::A(()));
    if was_closed {
        world.recorder.mattered(Fault::Stranger);
    }
    was_closed
}

/// Checks, in the fault-free phase, that every kind of bad greeting gets its connection closed in
/// time.
pub async fn check_all_kinds(world: &Arc<World>) -> Checked {
    let members = world.plan.members as u64;
    for kind in 0..KINDS {
        let word = world.plan.seed.wrapping_add(kind);
        let to = (word % members) as usize;
        let from = (to + 1) % members as usize;
        let was_closed = call(world, from, to, kind, word).await;
        if world.recorder.is_broken() {
            return Ok(());
        }
        check_closed(to, kind, was_closed)?;
    }
    Ok(())
}

fn check_closed(to: usize, kind: u64, was_closed: bool) -> Checked {
    ensure!(
        was_closed,
        "stranger-stays",
        "machine {to} has not closed the connection of an unknown peer (kind {kind}) after \
         {CLOSE_TIMEOUT_US} us"
    );
    Ok(())
}

/// Checker self-test for `stranger-stays`.
pub fn self_check() {
    control("stranger-stays", |corrupt| check_closed(0, 1, !corrupt));
}
