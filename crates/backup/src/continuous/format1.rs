//! Backup format 1, which this version reads but does not write.
//!
//! A format 1 backup holds snapshots of one member, and the changes of the default keyspace only.
//! It does not record which times it covers.

use super::format::{DEFAULT, KeyspaceState, State};
use super::selection::Target;
use super::store::Location;
use super::{Error, base, format_time};
use crate::snapshot::{Change, Changes};
use prost::Message as _;
use quorate_etcd_api::follower::source::witness;
use quorate_etcd_api::proto::mvccpb::event::EventType;
use quorate_etcd_api::proto::mvccpb::{Event, KeyValue};

/// A format 1 object, named `<revision>.<time>.<users>.base.gz` or
/// `<first>-<last>.<time>.changes.gz`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// The first revision in the object. A base snapshot has a single revision, so its `first`
    /// equals its `last`.
    pub first: i64,
    pub last: i64,
    pub is_base: bool,
    /// The time in the object name, in seconds since the Unix epoch.
    time: i64,
    pub bytes: u64,
    pub file: String,
}

impl Object {
    pub fn parse(file: &str, bytes: u64) -> Option<Object> {
        let number = |text: &str| {
            i64::from_str_radix(text, 16).ok().filter(|number| (1..1 << 62).contains(number))
        };
        let (revisions, time, is_base) = match file.split('.').collect::<Vec<_>>()[..] {
            [revisions, time, "changes", "gz"] => (revisions.split_once('-')?, time, false),
            [revision, time, _, "base", "gz"] => ((revision, revision), time, true),
            _ => return None,
        };

        let (first, last) = (number(revisions.0)?, number(revisions.1)?);
        let time = number(time).filter(|time| *time < 1 << 50)?;
        Some(Object { first, last, is_base, time, bytes, file: file.to_string() })
    }

    pub fn time_ms(&self) -> u64 {
        self.time as u64 * 1000
    }

    pub fn object_name(&self, history: &str) -> String {
        format!("{history}/{}", self.file)
    }

    pub async fn changes(&self, location: &Location, history: &str) -> Result<Changes, Error> {
        let name = self.object_name(history);
        let changes = Changes::decode(&location.read(&name).await?);
        let changes = changes.map_err(|error| Error::damaged(&name, error))?;

        if !changes.changes.iter().map(|change| change.revision).eq(self.first..=self.last) {
            return Err(Error::damaged(
                &name,
                "this backup file does not contain the range of revisions that its file name \
                 states",
            ));
        }
        Ok(changes)
    }
}

/// A base snapshot, and the changes that follow it without a gap.
pub struct Chain<'a> {
    pub base: &'a Object,
    pub after: Vec<&'a Object>,
    /// The first missing revision, if later changes were recorded but no new base snapshot bridges
    /// the gap.
    pub gap: Option<i64>,
}

impl Chain<'_> {
    pub fn last(&self) -> &Object {
        self.after.last().unwrap_or(&self.base)
    }

    pub fn check_no_gap(&self) -> Result<(), Error> {
        let Some(gap) = self.gap else { return Ok(()) };
        Err(Error::Damaged(format!(
            "revision {gap} is missing from the backup, although later revisions are present"
        )))
    }
}

/// Groups the objects into one `Chain` per base snapshot, oldest first. `objects` must be sorted.
pub fn chains(objects: &[Object]) -> Vec<Chain<'_>> {
    let bases: Vec<&Object> = objects.iter().filter(|object| object.is_base).collect();

    let mut chains = Vec::new();
    for (at, &base) in bases.iter().enumerate() {
        let until = bases.get(at + 1).map_or(i64::MAX, |next| next.last);
        let mut chain = Chain { base, after: Vec::new(), gap: None };
        for object in objects.iter().filter(|object| !object.is_base && object.first <= until) {
            let next = chain.last().last + 1;
            if (object.first..=object.last).contains(&next) {
                chain.after.push(object);
            } else if object.first > next {
                chain.gap.get_or_insert(next);
            }
        }
        chains.push(chain);
    }
    chains
}

/// Returns the base snapshot and the changes from which `target` is restored.
pub fn choose(objects: &[Object], target: Target) -> Result<Chain<'_>, Error> {
    let mut chains = chains(objects);
    let describe =
        |object: &Object| format!("{} (revision {})", format_time(object.time_ms()), object.last);

    let at = match target {
        Target::Latest => chains.len().checked_sub(1),
        Target::Revision(revision) => chains.iter().rposition(|chain| chain.base.last <= revision),
        // Choose the newest base snapshot that certainly predates `until_ms`. The time in a
        // snapshot's name is rounded down to the second, so the snapshot may contain writes from up
        // to 999 ms later.
        Target::Time { until_ms, .. } => {
            chains.iter().rposition(|chain| chain.base.time_ms() + 999 < until_ms)
        }
    };
    let Some(at) = at else {
        let oldest = chains.first().map(|chain| {
            format!("; the earliest time that you can restore to is {}", describe(chain.base))
        });
        return Err(Error::Refused(format!(
            "the requested time or revision is older than every snapshot in the backup{}",
            oldest.unwrap_or_default()
        )));
    };

    let next = chains.get(at + 1).map(|next| next.base);
    let chain = chains.swap_remove(at);
    let last = chain.last();
    match target {
        Target::Latest => chain.check_no_gap()?,
        Target::Revision(revision) if revision > last.last => {
            chain.check_no_gap()?;
            return Err(Error::Refused(format!(
                "revision {revision} is not in the backup: the nearest earlier revision that you \
                 can restore is {}",
                last.last
            )));
        }
        // Format 1 does not record whether the backup was still running after its last change. So
        // refuse a time after that change. The exception is when the next base snapshot has the
        // same revision as that change, which proves that nothing was written in between.
        Target::Time { from_ms, .. }
            if from_ms > last.time_ms() + 999 && next.is_none_or(|next| next.last > last.last) =>
        {
            chain.check_no_gap()?;
            let after = next.map(|next| format!(" and {}", describe(next))).unwrap_or_default();
            return Err(Error::Refused(format!(
                "{} is not covered by the backup; the nearest times that you can restore to are: \
                 {}{after}",
                format_time(from_ms),
                describe(last)
            )));
        }
        Target::Revision(_) | Target::Time { .. } => {}
    }
    Ok(chain)
}

pub fn convert(change: &Change) -> Option<super::format::Change> {
    let event = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
        // A tombstone's key has one byte more (see `snapshot::revision_key`).
        let kind = if key.len() == 18 { EventType::Delete } else { EventType::Put };
        let kv = KeyValue::decode(value.clone()).ok()?;
        Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv: None })
    };

    let events = change.versions.iter().map(event).collect::<Option<_>>()?;
    Some(super::format::Change { revision: change.revision, events, ..Default::default() })
}

/// Returns the initial state for a backup process that adds to a format 1 backup. The state has the
/// default keyspace's last revision. It also has a recent put, which the process looks up on the
/// server to check that the cluster is still the same.
pub async fn state_to_continue(
    location: &Location,
    history: &str,
    objects: &[Object],
) -> Result<State, Error> {
    let mut state = State::default();
    let Some(chain) = chains(objects).pop() else { return Ok(state) };

    let mut put = None;
    for object in chain.after.iter().rev() {
        let changes = object.changes(location, history).await?.changes;
        let events = changes.iter().filter_map(convert).flat_map(|change| change.events);
        put = events.filter_map(|event| event.kv).rfind(|kv| kv.version > 0).map(|kv| witness(&kv));
        if put.is_some() {
            break;
        }
    }
    if put.is_none() {
        let file =
            location.download_base(&chain.base.object_name(history), chain.base.last).await?;
        put = base::newest_put(&base::open(&file)?)?;
    }

    let default = KeyspaceState { revision: chain.last().last, witness: put, ..Default::default() };
    state.keyspaces.insert(DEFAULT, default);
    Ok(state)
}

/// Returns the format 1 files that can be deleted, base snapshots first. A file is kept if it is
/// needed to restore some time after `horizon_ms`. If `is_replaced` is true, all such times can be
/// restored from format 2 objects, so no file is kept.
pub fn expired(objects: &[Object], horizon_ms: u64, is_replaced: bool) -> Vec<String> {
    let bases = objects.iter().filter(|object| object.is_base && object.time_ms() <= horizon_ms);
    let needed =
        if is_replaced { i64::MAX } else { bases.map(|base| base.last).max().unwrap_or(0) };

    let mut expired: Vec<&Object> = objects.iter().filter(|object| object.last < needed).collect();
    expired.sort_by_key(|object| !object.is_base);
    expired.into_iter().map(|object| object.file.clone()).collect()
}
