//! An operator who works on incidents in the workload's keyspace while faults go on. In each round, a client
//! keeps writing a prefix of its own. The operator lists, limits and disconnects it, and reverts the prefix.

use super::retry::Client;
use super::rpc::is;
use super::select::{First, race};
use super::session::Session;
use super::world::{Keyspace, World};
use crate::checkers::call::Call;
use crate::checkers::invariants::control::control;
use crate::checkers::model::{Change, Model};
use crate::isolation::lock;
use crate::plan::{MS, SECOND};
use bytes::Bytes;
use quorate::api::convert::key_value_to_proto;
use quorate::api::proto::quorate as own;
use quorate::api::proto::quorate::audit_client::AuditClient;
use quorate::api::proto::quorate::clients_client::ClientsClient;
use quorate::kv::types::auth::ROOT;
use quorate::kv::types::command::{
    CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
};
use quorate::kv::types::limits::ORIGINS_MAX;
use quorate::kv::types::reply::KeyValue;
use quorate::kv::types::{ApiError, Command, KeyRange, Term};
use quorate_dst::ensure;
use quorate_dst::faults::Fault;
use quorate_dst::kit::raft::Checked;
use std::collections::BTreeMap;
use std::sync::Arc;

const KEYS: u64 = 6;

/// The changes that a revert takes back.
struct Revert {
    range: KeyRange,
    before: i64,
    after: i64,
    /// Whether the two states come from a backup.
    is_saved: bool,
}

struct Round<'a> {
    world: &'a World,
    keyspace: Keyspace,
    prefix: String,
    client: &'a Client,
    operator: &'a Session,
    writer: &'a Session,
}

pub async fn run(world: Arc<World>) {
    if world.plan.on(Fault::Incidents) {
        world.recorder.check(run_rounds(&world).await);
    }
}

async fn run_rounds(world: &Arc<World>) -> Checked {
    let client = &Client::impatient(world.clone(), "incidents");
    let operator = &Session::new(world.clone(), ROOT, "incident-operator");
    let writer = &Session::new(world.clone(), ROOT, "incident-writer");
    let end_us = world.recorder.now_us() + world.plan.chaos_us;

    for number in (0..).take_while(|_| world.recorder.now_us() < end_us) {
        world.pause_us(client.draw(SECOND)).await;
        let Some(keyspace) = world.keyspace() else { continue };
        world.recorder.fired(Fault::Incidents);

        let prefix = format!("undo/{number}/");
        let round = Round { world, keyspace, prefix, client, operator, writer };
        round.revert_while_written().await?;
        round.handle_client().await?;
        check_authors(world, operator, &round.keyspace, client.any_host()).await?;
    }
    Ok(())
}

impl Round<'_> {
    /// Changes a random key, and returns the keyspace's revision afterwards.
    async fn write(&self) -> i64 {
        let key = Bytes::from(format!("{}{}", self.prefix, self.writer.draw(KEYS)));
        let command = if self.writer.draw(3) == 0 {
            Command::DeleteRange(DeleteRangeRequest {
                range: KeyRange::single(key),
                prev_kv: false,
            })
        } else {
            let value = format!("incident-{}", self.writer.draw(u64::MAX)).into();
            Command::Put(PutRequest { key, value, ..PutRequest::default() })
        };

        self.writer.call(&self.keyspace, self.writer.any_host(), Call::Write(command)).await;
        self.world.liveness.step_done();
        lock(&self.world.checker).revision(self.keyspace.group)
    }

    async fn revert_while_written(&self) -> Checked {
        let mut revisions = Vec::new();
        for _ in 0..2 * KEYS {
            revisions.push(self.write().await);
        }

        let end = self.prefix.trim_end_matches('/').to_string() + "0";
        let revert = Revert {
            range: KeyRange::new(self.prefix.clone(), end),
            before: revisions[self.client.draw(KEYS) as usize],
            after: revisions[revisions.len() - 1 - self.client.draw(3) as usize],
            is_saved: self.client.draw(2) == 0,
        };
        let keep_writing = async {
            loop {
                self.world.sleep_us(self.writer.draw(self.world.round_trips_us(3)) + MS).await;
                self.write().await;
            }
        };
        let First::<_, std::convert::Infallible>::A(is_finished) =
            race(self.send(&revert), keep_writing).await;

        let checker = lock(&self.world.checker);
        let is_reverted = |revision| {
            checker.history.command_of(self.keyspace.group, revision).is_some_and(is_revert)
        };
        revert.check(checker.history.model(self.keyspace.group), &is_reverted, is_finished)
    }

    /// Sends the pages, each until it succeeds. Returns false if the revert is given up.
    async fn send(&self, revert: &Revert) -> bool {
        let state = |revision| {
            let checker = lock(&self.world.checker);
            let kvs =
                revert.keys_at(checker.history.model(self.keyspace.group), revision).into_values();
            let kvs = kvs.filter(|_| revert.is_saved).map(key_value_to_proto).collect();
            Some(own::PastState { revision, saved: revert.is_saved, kvs })
        };
        let mut request = own::RevertRequest {
            key: revert.range.key.clone(),
            range_end: revert.range.end.clone(),
            before: state(revert.before),
            after: state(revert.after),
            apply: true,
            ..Default::default()
        };

        for _ in 0..4 * KEYS {
            let mut audit =
                AuditClient::new(self.operator.channel(&self.keyspace, self.client.any_host()));
            let answer = self.client.attempt(audit.revert(request.clone())).await;
            self.world.recorder.note(|| format!("a page of a revert ends with {answer:?}"));

            match answer.map(tonic::Response::into_inner) {
                Ok(page) if page.next_key.is_empty() => {
                    self.world.recorder.mattered(Fault::Incidents);
                    return true;
                }
                Ok(page) => request.key = page.next_key,
                Err(status) if is(&status, &ApiError::Compacted) => break,
                Err(_) => self.world.pause_us(self.world.plan.tick_us).await,
            }
        }
        false
    }

    /// Any of these calls may fail.
    async fn handle_client(&self) -> Checked {
        let mut clients =
            ClientsClient::new(self.operator.channel(&self.keyspace, self.client.any_host()));
        let name =
            self.writer.address().map(|address| own::ClientName { address, ..Default::default() });

        match self.client.draw(3) {
            0 => {
                let requests_per_second = 20 * self.client.draw(3);
                let limit =
                    own::ClientLimit { clients: name, requests_per_second, bytes_per_second: 0 };
                _ = self.client.attempt(clients.limit(limit)).await;
            }
            1 => {
                let request = own::ClientDisconnectRequest { clients: name, ..Default::default() };
                _ = futures_util::join!(
                    self.client.attempt(clients.disconnect(request)),
                    self.write()
                );
            }
            _ => {
                let list =
                    self.client.attempt(clients.list(own::ClientListRequest::default())).await;
                if let Ok(list) = list {
                    check_list(list.get_ref(), &self.keyspace, self.operator.address())?;
                }
            }
        }
        Ok(())
    }
}

/// Checks the origins that `host` reports, if it answers. `session` must be root's.
pub async fn check_authors(
    world: &World,
    session: &Session,
    keyspace: &Keyspace,
    host: usize,
) -> Checked {
    let writers = lock(&world.authors).writers.get(&keyspace.group).cloned().unwrap_or_default();
    let writers = Vec::from_iter(writers.into_iter().take(ORIGINS_MAX));

    let request =
        own::OriginsRequest { revisions: writers.iter().map(|(revision, _)| *revision).collect() };
    let mut client = AuditClient::new(session.channel(keyspace, host));
    let had_auth = lock(&world.checker).history.model(keyspace.group).users().is_enabled();
    let First::A(Ok(response)) =
        race(client.origins(request), world.sleep_us(world.plan.timeout_us)).await
    else {
        return Ok(());
    };

    // A call that has begun before auth was enabled has no user, and so sees no authors.
    let (has_auth, compacted) = {
        let checker = lock(&world.checker);
        let model = checker.history.model(keyspace.group);
        (model.users().is_enabled(), model.compacted())
    };
    if has_auth != had_auth {
        return Ok(());
    }

    let origins = response.into_inner().origins.into_iter();
    let origins = BTreeMap::from_iter(origins.filter_map(|it| Some((it.revision, it.origin?))));
    for (revision, writer) in writers {
        let origin = origins.get(&revision);
        if origin.is_some() || revision >= compacted {
            writer.check(revision, origin)?;
        }
    }
    Ok(())
}

fn check_list(
    list: &own::ClientListResponse,
    keyspace: &Keyspace,
    caller: Option<String>,
) -> Checked {
    let is_caller =
        |client: &own::Client| client.connection.as_ref().map(|it| &it.address) == caller.as_ref();
    let is_named = keyspace.group != Keyspace::default().group;
    ensure!(
        (list.clients.iter().any(is_caller) || !list.unreachable.is_empty())
            && list.clients.iter().all(|client| !is_named || client.keyspace == keyspace.name),
        "client-list",
        "{caller:?} of {keyspace:?} has got the list {list:?}"
    );
    Ok(())
}

fn is_revert(command: &Command) -> bool {
    let Command::Txn(txn) = command else { return false };
    let Some(RequestOp::Txn(first)) = txn.success.first() else { return false };
    first.compare.iter().any(|compare| matches!(compare.target, CompareTarget::Changed(_)))
}

impl Revert {
    fn keys_at(&self, model: &Model, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        let request = RangeRequest { range: self.range.clone(), ..RangeRequest::default() };
        model.range_at(&request, revision).kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
    }

    /// Checks all changes since `after`. `is_reverted` tells which revisions are the revert's.
    fn check(
        &self,
        model: &Model,
        is_reverted: &dyn Fn(i64) -> bool,
        is_finished: bool,
    ) -> Checked {
        let [wanted, now] =
            [self.before, model.revision()].map(|revision| self.keys_at(model, revision));
        let value_of = |kv: Option<&KeyValue>| kv.map(|kv| kv.value.clone());

        let mut last_changes = BTreeMap::<Bytes, Change>::new();
        for change in model.changes(&self.range, self.after, model.revision()) {
            let Change { revision, key, kv, .. } = &change;
            if is_reverted(*revision) {
                // Once a deletion is compacted, only the backup's states are left to compare.
                let earlier = last_changes.get(key);
                let earlier = earlier.filter(|it| {
                    !self.is_saved || it.kv.is_some() || it.revision > model.compacted()
                });
                ensure!(
                    earlier.is_none(),
                    "revert-loses",
                    "the revert's {change:?} overwrites {earlier:?}"
                );
                ensure!(
                    value_of(kv.as_ref()) == value_of(wanted.get(key)),
                    "revert-wrong",
                    "the revert's {change:?} is not the state at revision {}",
                    self.before
                );
            }
            last_changes.insert(key.clone(), change);
        }

        // A compaction during a page makes its missing keys look changed.
        let is_settled = is_finished && model.compacted() <= self.after;
        for key in wanted
            .keys()
            .chain(now.keys())
            .filter(|key| is_settled && !last_changes.contains_key(*key))
        {
            ensure!(
                value_of(now.get(key)) == value_of(wanted.get(key)),
                "revert-wrong",
                "key {key:?} was not reverted to revision {}",
                self.before
            );
        }
        Ok(())
    }
}

/// Checker self-test.
pub fn self_check() {
    // Revision 3 is taken back by the last write.
    let check = |values: &[&'static str]| {
        let mut model = Model::default();
        for value in values {
            let put =
                PutRequest { key: "k".into(), value: (*value).into(), ..PutRequest::default() };
            model.apply(&Command::Put(put), Term(1));
        }
        let revert = Revert { range: KeyRange::single("k"), before: 2, after: 3, is_saved: false };
        revert.check(&model, &|revision| revision == model.revision(), true)
    };
    control("revert-loses", |corrupt| {
        if corrupt { check(&["a", "b", "c", "a"]) } else { check(&["a", "b", "a"]) }
    });
    control("revert-wrong", |corrupt| check(&["a", "b", if corrupt { "c" } else { "a" }]));

    control("client-list", |corrupt| {
        let connection =
            Some(own::ClientConnection { address: "10.9.0.1:2".into(), ..Default::default() });
        let list = own::ClientListResponse {
            clients: vec![own::Client { connection, ..Default::default() }],
            ..Default::default()
        };
        check_list(
            &list,
            &Keyspace::default(),
            Some(if corrupt { "10.9.0.2:3" } else { "10.9.0.1:2" }.into()),
        )
    });
}
