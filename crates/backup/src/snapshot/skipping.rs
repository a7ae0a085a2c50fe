//! Makes a keyspace that is loaded into a running cluster skip the revisions that an earlier keyspace
//! of the same name may have used.

use quorate_engine::types::version::ClusterVersion;
use quorate_kv::types::load::{LoadChunk, Version};
use quorate_kv::types::skipped::skip_target;

/// Adds the skip to the chunks of a keyspace, which pass through it in order.
#[derive(Debug)]
pub struct ChunkSkipper {
    version: ClusterVersion,
    /// Whether to skip by the clock. Otherwise the last chunk says how many revisions to skip.
    is_automatic: bool,
    newest: i64,
    newest_marker: i64,
}

impl ChunkSkipper {
    /// Creates a skipper for a cluster at `version`.
    pub fn new(version: ClusterVersion, is_automatic: bool) -> ChunkSkipper {
        ChunkSkipper { version, is_automatic, newest: 1, newest_marker: -1 }
    }

    /// Returns the chunks to send in place of `chunk`.
    pub fn pass(&mut self, mut chunk: LoadChunk, wall_ms: u64, random: u64) -> Vec<LoadChunk> {
        for version in &chunk.versions {
            self.newest = version.revision.main;
            if version.key.is_empty() {
                self.newest_marker = self.newest;
            }
        }

        let Some(end) = &mut chunk.end else { return vec![chunk] };
        let target = skip_target(self.newest, wall_ms, random);

        if self.version < ClusterVersion::V6 {
            // Older releases cannot serve a history that has skipped revisions.
            end.compact_revision = end.compact_revision.max(self.newest_marker);
            if self.is_automatic {
                end.skip_revisions = target - self.newest;
            }
        } else if self.is_automatic {
            // The marker gets a chunk of its own, because the quota applies to the last one.
            let mut versions = std::mem::take(&mut chunk.versions);
            versions.push(Version::marker(target));
            let marking = LoadChunk { number: chunk.number, versions, ..LoadChunk::default() };
            chunk.number += 1;
            return vec![marking, chunk];
        }
        vec![chunk]
    }
}
