//! The operator's steps that create, change and delete keyspaces. Also the background client that
//! keeps writing to each keyspace.

use super::model::{History, KEYS_MAX, Keyspace, Span};
use super::{Operator, client};
use crate::isolation::lock;
use crate::plan::MS;
use crate::servers::retry::Client;
use crate::servers::rpc::Channel;
use crate::servers::tasks;
use bytes::Bytes;
use madsim::task::JoinHandle;
use quorate::api::proto::quorate as own;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::kv::mvcc::incompressible_text;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Keyspace names. There are few, so that names get reused.
const NAMES: [&str; 3] = ["shop", "mail", "team"];

pub struct Writer {
    is_stopping: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

/// Keeps writing to keyspace `index` of the running cluster until the writer is stopped.
async fn write_steadily(
    client: Client,
    histories: Arc<Mutex<Vec<History>>>,
    index: usize,
    is_stopping: Arc<AtomicBool>,
) -> Checked {
    let world = &client.world;
    let history = lock(&histories).len() - 1;
    let Keyspace { name, replicas, used, .. } = lock(&histories)[history].keyspaces[index].clone();
    let pause_us_max = [150 * MS, 600 * MS, 3_000 * MS][client.draw(3) as usize];
    loop {
        world.sleep_us(client.draw(pause_us_max)).await;
        if is_stopping.load(Ordering::Relaxed) {
            return Ok(());
        }
        let sent_us = world.recorder.now_us();
        let unique = format!("{name} at {sent_us};");
        // Some values are compressed, some look random, and a few take several pages.
        let value = Bytes::from(match client.draw(16) {
            0 => unique + &incompressible_text(300 << client.draw(6)),
            1 | 2 => unique.repeat(24 << client.draw(4)),
            _ => unique.repeat(1 << client.draw(4)),
        });
        let number = {
            let writes = &mut lock(&histories)[history].keyspaces[index].writes;
            writes.push((value.clone(), Span::sent(sent_us)));
            writes.len() - 1
        };
        let write = |channel: Channel| client::write(channel.within(&name), number, value.clone());
        let (revision, host) = client.retry_anywhere("write", write).await;
        lock(&histories)[history].keyspaces[index].writes[number].1.acked_us =
            Some(world.recorder.now_us());
        used.add(&name, revision, &value)?;
        ensure!(
            revision == lock(&histories)[history].keyspaces[index].revision_after(number) + 1,
            "operator-state",
            "write {number} to {name} was acknowledged at the wrong revision {revision} by member \
             {host}"
        );
        // From now on, `host` must not serve a revision older than this one, so record it. Skip
        // that for a keyspace with two replicas. `host` may hold neither replica, and may relay a
        // later read to the replica that lags.
        if replicas < 2 {
            world.note_served(host, &name, |served| served.revision = revision);
        }
    }
}

impl Operator {
    pub(super) fn start_writer(&mut self, index: usize) {
        let purpose = format!("writer-{}-{index}", lock(&self.histories).len());
        let (client, is_stopping) = (Client::new(self.world.clone(), &purpose), Arc::default());
        let writes =
            write_steadily(client, self.histories.clone(), index, Arc::clone(&is_stopping));
        let recorder = self.world.recorder.clone();
        let task = tasks::spawn(async move { recorder.check(writes.await) });
        self.writers.insert(index, Writer { is_stopping, task });
    }

    pub(super) fn abort_writers(&mut self) {
        std::mem::take(&mut self.writers).values().for_each(|writer| writer.task.abort());
    }

    /// Returns the index and record of a random existing keyspace. The default keyspace is eligible
    /// only if `or_default` is set.
    pub(super) fn any_keyspace(&self, or_default: bool) -> Option<(usize, Keyspace)> {
        let indexes: Vec<usize> =
            self.writers.keys().copied().filter(|index| or_default || *index > 0).collect();
        let index = *indexes.get(self.client.draw(indexes.len().max(1) as u64) as usize)?;
        Some((index, self.with_history(|history| history.keyspaces[index].clone())))
    }

    pub(super) async fn create_keyspace(&mut self) {
        self.create_keyspace_named(NAMES[self.client.draw(NAMES.len() as u64) as usize]).await;
    }

    pub(super) async fn create_keyspace_named(&mut self, name: &str) {
        let exists = |it: &Keyspace| it.name == name && it.deleted.is_none();
        if self.with_history(|history| history.keyspaces.iter().any(exists)) {
            return;
        }
        let mut keyspace = Keyspace::new(name, Span::sent(self.now_us()));
        keyspace.replicas = self.client.draw(3).min(self.world.plan.members as u64);
        keyspace.quota_bytes = self.client.draw(3) * (50 << 20);
        let request = own::KeyspaceCreateRequest {
            name: name.to_string(),
            quota_bytes: keyspace.quota_bytes,
            copies: keyspace.replicas,
            open: true,
            ..Default::default()
        };
        let request = &request;
        let create =
            |channel| async move { KeyspacesClient::new(channel).create(request.clone()).await };
        self.client.retry_anywhere("create", create).await;
        keyspace.created.acked_us = Some(self.now_us());
        let index = self.with_history(|history| {
            history.keyspaces.push(keyspace);
            history.keyspaces.len() - 1
        });
        self.start_writer(index);
    }

    pub(super) async fn stop_writer(&mut self, index: usize) {
        let writer = self.writers.remove(&index).expect("each keyspace has a writer");
        writer.is_stopping.store(true, Ordering::Relaxed);
        writer.task.await.expect("a writer does not panic");
    }

    pub(super) async fn delete_keyspace(&mut self) {
        let Some((index, _)) = self.any_keyspace(false) else { return };
        self.delete_keyspace_at(index).await;
    }

    pub(super) async fn delete_keyspace_at(&mut self, index: usize) {
        let name = self.with_history(|history| history.keyspaces[index].name.clone());
        self.stop_writer(index).await;
        for host in self.world.hosts() {
            self.world.with(host, |machine| machine.served.remove(&name));
        }
        let sent_us = self.now_us();
        let request = &own::KeyspaceDeleteRequest { name, now: true, ..Default::default() };
        let delete =
            |channel| async move { KeyspacesClient::new(channel).delete(request.clone()).await };
        self.client.retry_anywhere("delete", delete).await;
        let deleted = Span { sent_us, acked_us: Some(self.now_us()) };
        self.with_history(|history| history.keyspaces[index].deleted = Some(deleted));
        // A linearizable read through each member makes it apply the deletion. A member that had
        // not applied it could send the writes for a new keyspace of the same name to the deleted
        // one.
        for host in self.world.hosts() {
            self.client.retry("read", &[host], |channel| client::read(channel, false)).await;
        }
    }

    pub(super) async fn limit_keyspace(&mut self) {
        let Some((index, Keyspace { name, limited: None, .. })) = self.any_keyspace(false) else {
            return;
        };
        let sent_us = self.now_us();
        let limits = Some(own::KeyspaceLimits { keys: Some(KEYS_MAX), ..Default::default() });
        let request = &own::KeyspaceChangeRequest { name, limits, ..Default::default() };
        let limit =
            |channel| async move { KeyspacesClient::new(channel).change(request.clone()).await };
        self.client.retry_anywhere("limit", limit).await;
        let limited = Span { sent_us, acked_us: Some(self.now_us()) };
        self.with_history(|history| history.keyspaces[index].limited = Some(limited));
    }

    pub(super) async fn set_phase(&self, name: &str, phase: own::KeyspacePhase) {
        let (name, phase) = (name.to_string(), Some(phase.into()));
        let request = &own::KeyspaceChangeRequest { name, phase, ..Default::default() };
        let change =
            |channel| async move { KeyspacesClient::new(channel).change(request.clone()).await };
        self.client.retry_anywhere("set phase", change).await;
    }

    /// Enables auth in a keyspace, and then crashes the member that acknowledged the change.
    pub(super) async fn enable_auth(&mut self) -> Checked {
        let unlocked = |(_, it): &(usize, Keyspace)| it.auth_enabled.is_none();
        let Some((index, keyspace)) = self.any_keyspace(true).filter(unlocked) else {
            return Ok(());
        };
        let sent_us = self.now_us();
        self.world.needs_login.fetch_or(index == 0, Ordering::Relaxed);
        let enable = |channel: Channel| client::enable_auth(channel.within(&keyspace.name));
        let ((), host) = self.client.retry_anywhere("enable auth", enable).await;
        let enabled = Span { sent_us, acked_us: Some(self.now_us()) };
        self.with_history(|history| history.keyspaces[index].auth_enabled = Some(enabled));
        if keyspace.replicas < 2 {
            self.world.note_served(host, &keyspace.name, |served| served.has_auth = true);
        }
        self.crash_members(&[host]).await
    }

    pub(super) async fn compact(&mut self) {
        let Some((index, _)) = self.any_keyspace(true) else { return };
        self.compact_keyspace(index).await;
    }

    pub(super) async fn compact_keyspace(&mut self, index: usize) {
        let keyspace = self.with_history(|it| it.keyspaces[index].clone());
        let acked = keyspace.writes.iter().filter(|(_, span)| span.acked_us.is_some()).count();
        let revision = keyspace.revision_after(acked);
        let name = keyspace.name;
        self.with_history(|history| {
            let compacted = &mut history.keyspaces[index].compacted;
            *compacted = revision.max(*compacted);
        });
        let compact = |channel: Channel| client::compact(channel.within(&name), revision);
        self.client.retry_anywhere("compact", compact).await;
        // Do not require a point-in-time restore to work for the time around the compaction. The
        // compaction may remove revisions that the backup process has not read yet. That process
        // then starts over from a new snapshot, which leaves a gap in the backup.
        self.backup.end_coverage();
        self.backup.begin_coverage();
    }
}
