//! Decides whether one member is clearly slower than another.

use crate::core::facts::Facts;
use crate::multiraft::wire::{Delays, HealthReport};
use crate::types::health::Resource;

/// A member's repeated waits must be this many times as long as another's single worst one.
const CLEAR_FACTOR: u64 = 4;

/// Returns what makes `member` clearly slower than `other`. If each is slower in something, the more
/// harmful resource decides, so at most one of two members finds itself slower.
pub fn slower_by(facts: &Facts, member: &HealthReport, other: &HealthReport) -> Option<Resource> {
    for resource in Resource::ALL {
        let is_slower = waits_longer(facts, resource, member, other);
        let is_faster = waits_longer(facts, resource, other, member);
        if is_slower != is_faster {
            return is_slower.then_some(resource);
        }
    }
    None
}

/// Returns the disk on which `member` has been waiting for so long that it counts as hung.
pub fn hung_disk(facts: &Facts, member: &HealthReport) -> Option<Resource> {
    let disks = [(Resource::Wal, member.wal), (Resource::Store, member.store)];
    let is_hung = |(_, delays): &(_, Delays)| delays.repeated_ms >= hung_ms(facts);
    disks.into_iter().find(is_hung).map(|(disk, _)| disk)
}

/// Returns whether a disk of `member` is hung or has recently been. A very slow disk counts as hung only
/// towards the end of each operation.
pub fn has_hung(facts: &Facts, member: &HealthReport) -> bool {
    member.wal.worst_ms.max(member.store.worst_ms) >= hung_ms(facts)
}

pub fn hung_ms(facts: &Facts) -> u64 {
    2 * facts.election_ms()
}

pub fn waits_longer(
    facts: &Facts,
    resource: Resource,
    own: &HealthReport,
    other: &HealthReport,
) -> bool {
    let threshold_ms = facts.config.scaled_ms(resource.threshold_ms());
    let exceeds = |own: Delays, other: Delays| {
        own.repeated_ms >= threshold_ms && own.repeated_ms / CLEAR_FACTOR >= other.worst_ms
    };

    // A starved member notices late that an operation has ended.
    let on_disk = |delays: Delays| Delays {
        repeated_ms: delays.repeated_ms.saturating_sub(own.cpu.repeated_ms),
        ..delays
    };

    match resource {
        Resource::Cpu => exceeds(own.cpu, other.cpu),
        Resource::Store => exceeds(on_disk(own.store), other.store),
        Resource::Wal => exceeds(on_disk(own.wal), other.wal),
        // The link between the two says nothing about which is at fault. Their links to a third do.
        Resource::Links => own.links.iter().any(|(third, delays)| {
            other.links.iter().any(|(id, others)| id == third && exceeds(*delays, *others))
        }),
    }
}
