//! Finds the past state of a prefix: in the cluster's history, or else in a continuous backup.

use crate::ctl::calls::Calls;
use crate::ctl::changes::Backup;
use crate::ctl::moment::{Instant, Moment};
use crate::ctl::{ByteArg, Failure, kv};
use bytes::Bytes;
use quorate::api::proto::etcdserverpb::RangeRequest;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::mvccpb::KeyValue;
use quorate::api::proto::quorate::PastState;
use quorate::continuous::{self, Prepared, Recorded, Selection, Target};
use quorate::kv::types::ApiError;
use std::collections::BTreeMap;
use std::ops::Bound;
use tonic::Status;

/// The size of the saved keys in one request, which is about what the server applies at once.
const PAGE_BYTES: usize = 192 << 10;
/// Each key counts at least this much, which limits their number.
const KEY_BYTES_MIN: usize = 192;

pub struct Past {
    pub revision: i64,
    /// The keys from the backup, if the revision is compacted.
    saved: Option<BTreeMap<Bytes, KeyValue>>,
}

impl Past {
    pub async fn at(
        moment: Moment,
        prefix: &[u8],
        calls: &mut Calls<'_>,
        backup: Option<&Backup>,
    ) -> Result<Past, Failure> {
        let revision = match moment {
            Moment::Revision(revision) => revision,
            Moment::Time(time) => match (time.revision(calls).await?, backup) {
                (Some(revision), _) => revision,
                (None, Some(backup)) => revision_in(backup, time).await?,
                (None, None) => return Err(needs_backup(&time.unknown().text)),
            },
        };

        let (key, _) = kv::range(&[ByteArg(prefix.to_vec())], true, false)?;
        let request = RangeRequest { key, revision, count_only: true, ..Default::default() };
        let read = calls.ask(async |it| KvClient::new(it).range(request.clone()).await).await?;

        let saved = match (read, backup) {
            (Ok(_), _) => None,
            (Err(status), _) if status.message() != Status::from(ApiError::Compacted).message() => {
                return Err(status.into());
            }
            (Err(_), None) => {
                return Err(needs_backup(&format!(
                    "this needs the keys as of revision {revision}, which is compacted"
                )));
            }
            (Err(_), Some(backup)) => {
                check_same_keyspace(calls, backup, &request.key).await?;
                Some(keys_in(&prepare(backup, Target::Revision(revision)).await?, prefix)?)
            }
        };
        Ok(Past { revision, saved })
    }

    pub fn without_values(mut self) -> Past {
        self.saved.iter_mut().flatten().for_each(|(_, kv)| kv.value = Bytes::new());
        self
    }

    /// Makes each key that has changed since `before` a conflict if the backup has a later change of it. The
    /// cluster no longer knows of a key that was created and deleted again before the compaction.
    pub async fn mark_later_changes(
        &mut self,
        before: &Past,
        prefix: &[u8],
        backup: &Backup,
    ) -> Result<(), Failure> {
        let (Some(earlier), Some(saved)) = (&before.saved, &mut self.saved) else { return Ok(()) };
        let mod_revision =
            |keys: &BTreeMap<Bytes, KeyValue>, key: &Bytes| keys.get(key).map(|kv| kv.mod_revision);

        let mark = |record| {
            let Recorded::Change(change) = record else { return Ok(()) };
            let later = change.events.into_iter().filter(|_| change.revision > self.revision);
            for kv in later.filter_map(|event| event.kv).filter(|kv| kv.key.starts_with(prefix)) {
                if mod_revision(earlier, &kv.key) != mod_revision(saved, &kv.key) {
                    let key = Bytes::copy_from_slice(&kv.key);
                    saved.insert(
                        key.clone(),
                        KeyValue { key, mod_revision: i64::MAX, ..Default::default() },
                    );
                }
            }
            Ok(())
        };
        backup.read(None, mark).await
    }

    /// Returns the first key that does not fit into a request that begins at `first`.
    pub fn page_end(&self, first: &Bytes) -> Option<&Bytes> {
        let mut bytes = 0;
        let mut keys = self.saved.as_ref()?.range(first.clone()..).enumerate();
        let (_, (end, _)) = keys.find(|(index, (key, kv))| {
            bytes += KEY_BYTES_MIN.max(key.len() + kv.value.len());
            *index > 0 && bytes > PAGE_BYTES
        })?;
        Some(end)
    }

    pub fn page(&self, first: &Bytes, end: Option<&Bytes>) -> PastState {
        let range = (Bound::Included(first), end.map_or(Bound::Unbounded, Bound::Excluded));
        let kvs = self.saved.iter().flat_map(|keys| keys.range::<Bytes, _>(range));
        let kvs = kvs.map(|(_, kv)| kv.clone()).collect();
        PastState { revision: self.revision, saved: self.saved.is_some(), kvs }
    }
}

fn needs_backup(why: &str) -> Failure {
    format!("{why}. If you have a continuous backup, pass --from-backup").into()
}

/// Refuses the backup of another keyspace, whose revisions mean something else. A port or a host name
/// selects a keyspace without telling its name, and a name can be reused.
async fn check_same_keyspace(
    calls: &mut Calls<'_>,
    backup: &Backup,
    key: &Bytes,
) -> Result<(), Failure> {
    let saved = continuous::cluster_id_of(&backup.place.location, &backup.selection).await?;
    if saved == calls.header(key).await?.cluster_id || backup.selection.history.is_some() {
        return Ok(());
    }

    let name = backup.selection.keyspace.as_deref().unwrap_or_default();
    Err(format!(
        "keyspace {name} in the backup is not the keyspace to revert. Name that with --keyspace. If it \
         was restored from this backup, confirm that with --history"
    )
    .into())
}

async fn prepare(backup: &Backup, target: Target) -> Result<Prepared, Failure> {
    let selection = Selection { target, ..backup.selection.clone() };
    Ok(continuous::prepare(&backup.place.location, &selection).await?)
}

async fn revision_in(backup: &Backup, time: Instant) -> Result<i64, Failure> {
    let target = Target::Time { from_ms: time.0, until_ms: time.0 };
    let mut revision = prepare(backup, target).await?.report.keyspaces[0].revision;

    // That is what the backup had received by then. The recorded times are exact.
    let advance = |record| {
        if let Recorded::Change(change) = record
            && change.revision == revision + 1
            && change.origin.and_then(|it| it.origin).is_some_and(|it| it.time_ms <= time.0)
        {
            revision += 1;
        }
        Ok(())
    };
    backup.read(Some(Moment::Time(time)), advance).await?;
    Ok(revision)
}

fn keys_in(prepared: &Prepared, prefix: &[u8]) -> Result<BTreeMap<Bytes, KeyValue>, Failure> {
    let mut replay = prepared.replay()?;
    let mut keys = BTreeMap::new();

    while let Some(chunk) = replay.next_chunk(0)? {
        for version in chunk.versions.into_iter().filter(|it| it.key.starts_with(prefix)) {
            let Some(value) = version.value else {
                keys.remove(&version.key);
                continue;
            };

            // A slice would keep its whole page of the snapshot in memory.
            let [key, value] = [version.key, value].map(|bytes| Bytes::copy_from_slice(&bytes));
            let (mod_revision, lease) = (version.revision.main, version.lease.0);
            keys.insert(
                key.clone(),
                KeyValue { key, value, mod_revision, lease, ..Default::default() },
            );
        }
    }
    Ok(keys)
}
