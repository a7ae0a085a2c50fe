//! A group that meets a damaged page of the store is set aside, and reopened after the repair.

use super::applier::{GROUP, applier_of, apply, checkpoint, idle_member, next_entry, put, value};
use super::eviction::evict;
use crate::kv::mvcc::incompressible_text;
use crate::kv::types::{Command, LeaseId};
use crate::kv::{Action, Request};
use quorate_engine::io::MemDisk;

pub const STORE: &str = "/data/member/snap/db";
/// The key of a lease in the store, which is easy to find in the file.
const LEASE_KEY: [u8; 8] = *b"aLeaseId";

/// Damages every place in the store file that holds `bytes`. Returns a function that repairs them.
pub fn damage(disk: &MemDisk, bytes: &[u8]) -> impl Fn() + use<> {
    let (disk, file) = (disk.clone(), disk.contents(STORE).unwrap());
    let places: Vec<_> = (0..file.len()).filter(|at| file[*at..].starts_with(bytes)).collect();
    assert!(!places.is_empty(), "the file holds the bytes");
    let flip = move || places.iter().for_each(|at| disk.flip_bit(STORE, *at as u64 * 8));
    flip();
    flip
}

fn grant(offset: i64) -> Command {
    Command::LeaseGrant { id: LeaseId(i64::from_be_bytes(LEASE_KEY) + offset), ttl_seconds: 600 }
}

#[test]
fn a_checkpoint_keeps_an_evicted_group_that_could_not_be_loaded() {
    let (mut cluster, id) = idle_member(|_| {});
    let (disk, text) = (cluster.nodes[&id].disk.clone(), incompressible_text(300));
    let applier = applier_of(&mut cluster, id);
    apply(applier, put("a", &text));
    evict(applier);
    let repair = damage(&disk, text.as_bytes());
    applier.load(GROUP).unwrap();
    assert!(applier.is_quarantined(GROUP));
    checkpoint(applier);
    repair();
    applier.reopen(GROUP, &[]).unwrap();
    assert!(!applier.is_quarantined(GROUP));
    assert_eq!(value(applier, "a").unwrap(), text);
}

#[test]
fn a_reopened_group_replays_exactly_what_its_readers_have_seen() {
    let (mut cluster, id) = idle_member(|_| {});
    let disk = cluster.nodes[&id].disk.clone();
    let applier = applier_of(&mut cluster, id);
    let mut log = vec![apply(applier, grant(0)), apply(applier, put("a", "saved"))];
    evict(applier);
    let repair = damage(&disk, &LEASE_KEY);
    applier.load(GROUP).unwrap();
    log.extend(["b", "c"].map(|key| apply(applier, put(key, "unsaved"))));
    let published = applier.state_hash(GROUP);
    log.push(next_entry(applier, grant(1)));
    assert!(applier.apply(GROUP, &log[4..]).unwrap().is_none());
    repair();
    applier.reopen(GROUP, &log[..3]).unwrap();
    assert!(applier.is_quarantined(GROUP), "an entry is still missing");
    applier.reopen(GROUP, &log).unwrap();
    assert_eq!(applier.state_hash(GROUP), published);
}

#[test]
fn a_group_that_was_damaged_at_startup_is_published_when_a_later_reopening_succeeds() {
    let (mut cluster, id) = idle_member(|_| {});
    let command = Request::from(grant(0));
    cluster.call(id, |token| Action::Propose { group: GROUP, token, command }).unwrap();
    cluster.run(3_000);
    cluster.crash(id);
    let repair = damage(&cluster.nodes[&id].disk, &LEASE_KEY);
    cluster.start(id).unwrap();
    let applier = applier_of(&mut cluster, id);
    assert!(applier.reopen(GROUP, &[]).unwrap().is_none());
    assert_eq!(applier.placeholder_view(GROUP).unwrap().leases().unwrap().len(), 0);
    repair();
    let batch = applier.reopen(GROUP, &[]).unwrap().expect("the state replaces the placeholder");
    assert!(batch.replaced.is_some() && !applier.is_quarantined(GROUP));
    assert_eq!(batch.view.leases().unwrap().len(), 1);
}
