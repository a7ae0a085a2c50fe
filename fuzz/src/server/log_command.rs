//! The entries of a Raft log. Each part of the input is one entry.
//!
//! A leader appends every forwarded proposal that decodes, so applying any such proposal must be
//! safe. The state that results must also be one that the member can load again.

use crate::input::{join, parts, wire_samples};
use crate::server::fixture::{apply, create_store, exercise, populated};
use bytes::Bytes;
use quorate::kv::codec::command::{decode_proposal, encode_proposal};
use quorate::kv::mvcc::Keyspace;
use quorate::kv::types::command::AnyCommand;
use quorate_engine::cluster::change::{decode_context, encode_context};
use quorate_engine::cluster::membership::{decode_change, encode_change};
use quorate_engine::cluster::state::{ClusterState, ROOT_TREE};
use quorate_engine::codec::command_batch;
use quorate_engine::codec::raft::{decode_conf_change, encode_conf_change};
use quorate_engine::io::MemDisk;
use quorate_engine::{GroupId, LogIndex, Member, NodeId, TreeKind};

pub fn run(data: &[u8]) -> bool {
    let (mut proposals, mut is_accepted) = (Vec::new(), false);
    let entries = Vec::from_iter(parts(data).into_iter().map(Bytes::copy_from_slice));
    for entry in entries.iter().flat_map(command_batch::proposals) {
        is_accepted |= check_membership_codecs(&entry);
        if let Ok(proposal) = decode_proposal(&entry) {
            // The bytes may differ, because a set of members is encoded sorted and without repeats.
            let encoded = encode_proposal(&proposal);
            assert!(encoded.len() <= entry.len());
            let truncated = decode_proposal(&entry.slice(..entry.len() - 1));
            assert_ne!(truncated.ok().as_ref(), Some(&proposal), "no trailing byte is ignored");
            assert_eq!(decode_proposal(&encoded).ok().as_ref(), Some(&proposal));
            proposals.push(proposal);
        }
    }
    if proposals.is_empty() {
        return is_accepted;
    }
    let store = create_store(&MemDisk::new(1));
    let mut keyspaces = [
        populated(&store, GroupId::ROOT),
        Keyspace::open(GroupId(2), &store).expect("it is empty"),
    ];
    let member = |id| Member { id: NodeId(id), ..Member::default() };
    let mut cluster = ClusterState::founded([1, 2, 3].map(member));
    let mut tree = store.tree(GroupId::ROOT, TreeKind(ROOT_TREE));
    cluster.store_all(&mut tree).expect("a healthy disk");
    for (index, proposal) in (1..).map(LogIndex).zip(proposals) {
        match proposal.command {
            // No leader admits such a command.
            AnyCommand::Keyspace(command) if !command.has_valid_frames() => {}
            AnyCommand::Keyspace(command) => {
                for keyspace in &mut keyspaces {
                    apply(keyspace, proposal.caller.as_ref(), &command).expect("a healthy disk");
                }
            }
            AnyCommand::Root(command) => {
                drop(cluster.run(&mut tree, index, command).expect("a healthy disk"));
            }
        }
    }
    assert_eq!(ClusterState::load(&tree).expect("the stored cluster state loads"), cluster);
    for keyspace in &mut keyspaces {
        exercise(keyspace).expect("the keyspace is consistent");
    }
    true
}

/// The last two decoders ignore trailing bytes, so only their values survive a round trip.
fn check_membership_codecs(bytes: &Bytes) -> bool {
    let conf = decode_conf_change(bytes).inspect(|it| assert_eq!(encode_conf_change(it), bytes));
    let context = decode_context(bytes).inspect(|context| {
        assert_eq!(decode_context(&encode_context(context.0, &context.1)).as_ref(), Some(context));
    });
    let change = decode_change(bytes).inspect(|change| {
        assert_eq!(decode_change(&encode_change(change)).as_ref(), Some(change));
    });
    conf.is_ok() || context.is_some() || change.is_some()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let is_entry = |name| matches!(name, "Proposal" | "ConfChange" | "Context" | "Membership");
    let entries: Vec<_> = wire_samples().filter(|it| is_entry(it.0)).map(|it| it.1).collect();
    entries.chunks(4).map(join).collect()
}
