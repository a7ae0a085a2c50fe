//! The `revert` command, which takes back changes of a prefix. The server plans and applies each page.

mod past;

use super::calls::Calls;
use super::changes::BackupFlags;
use super::moment::Moment;
use super::output::Format;
use super::{ByteArg, CommandResult, Ctl, Failure, kv};
use crate::common::go_quote;
use crate::common::progress::Progress;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use clap::{ArgGroup, Args, value_parser};
use past::Past;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::RevertAction as Action;
use quorate::api::proto::quorate::audit_client::AuditClient;
use quorate::shell;
use serde_json::{Map, json};
use std::collections::BTreeMap;

/// Number of keys that are shown for each action without `--full`.
const SHOWN_KEYS: usize = 10;

/// Each action, with its name and its explanation.
const ACTIONS: [(Action, &str, &str); 6] = [
    (Action::Restore, "restore", "deleted keys come back"),
    (Action::Reset, "reset", "keys get their earlier value"),
    (Action::Delete, "delete", "new keys are deleted"),
    (Action::Done, "done", "keys are already as they were"),
    (Action::Conflict, "conflict", "keys have changed again, and stay unless you pass --overwrite"),
    (
        Action::LeaseEnded,
        "lease-ended",
        "keys have lost their lease, and stay unless you pass --drop-leases",
    ),
];

#[derive(Args)]
#[command(group = ArgGroup::new("target").required(true))]
pub struct Revert {
    /// Revert the keys with this prefix. With --undo, the default is all keys
    #[arg(required_unless_present = "undo")]
    prefix: Option<ByteArg>,
    /// Return to the state at this revision, RFC 3339 time, or duration before now, such as 15m
    #[arg(long, value_name = "WHEN", group = "target")]
    to: Option<Moment>,
    /// Take back only the changes up to this revision or time (default: now)
    #[arg(long, value_name = "WHEN", conflicts_with = "undo")]
    until: Option<Moment>,
    /// Take back this one revision
    #[arg(long, value_name = "REVISION", group = "target", value_parser = value_parser!(i64).range(2..))]
    undo: Option<i64>,
    /// Make the changes. Otherwise they are only shown
    #[arg(long)]
    yes: bool,
    /// Also revert keys that have changed again since --until or --undo, but not after REVISION
    #[arg(long, value_name = "REVISION", require_equals = true, value_parser = value_parser!(i64).range(1..))]
    overwrite: Option<Option<i64>>,
    /// Restore a key without its lease if that has ended. The key then never expires
    #[arg(long)]
    drop_leases: bool,
    /// Show all keys, instead of the first 10 for each action
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    backup: BackupFlags,
}

/// The range, and its states before and after the changes that are taken back.
struct Plan {
    key: Bytes,
    range_end: Bytes,
    before: Past,
    after: Past,
    /// Later changes up to this revision are overwritten.
    overwrite_until: Option<i64>,
}

type KeysByAction = BTreeMap<Action, Vec<Bytes>>;

impl Revert {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        let mut calls = Calls::new(ctl);
        let plan = self.plan(&mut calls).await?;
        let is_json = ctl.format == Format::Json;

        let mut keys = self.pass(&mut calls, &plan, None).await?;
        let has_work =
            [Action::Restore, Action::Reset, Action::Delete].iter().any(|it| keys.contains_key(it));
        if !is_json {
            say!(
                "From revision {} back to revision {}:",
                plan.after.revision,
                plan.before.revision
            );
            self.print(&keys)?;
        }

        let command = self.pinned_command(ctl, &plan);
        if self.yes && has_work {
            eprintln!("If this is interrupted, continue with: {command}");
            keys =
                self.pass(&mut calls, &plan, Some(count(&keys, &ACTIONS.map(|it| it.0)))).await?;
        }

        let changed = count(&keys, &[Action::Restore, Action::Reset, Action::Delete]);
        if is_json {
            say!("{}", self.json(&plan, &keys));
        } else if self.yes {
            say!("Keys reverted: {changed}");
        } else if has_work {
            say!(
                "Nothing was changed. To revert these keys, run this with the same connection options:"
            );
            say!("  {command}");
        }

        match count(&keys, &[Action::Conflict, Action::LeaseEnded]) {
            left @ 1.. if self.yes => Err(format!("keys not reverted: {left}").into()),
            _ => Ok(()),
        }
    }

    async fn plan(&self, calls: &mut Calls<'_>) -> Result<Plan, Failure> {
        let prefix = self.prefix.clone().unwrap_or(ByteArg(Vec::new()));
        let (key, range_end) = kv::range(std::slice::from_ref(&prefix), true, false)?;
        let backup = self.backup.open(calls.ctl)?;

        let until = match self.undo.map(Moment::Revision).or(self.until) {
            Some(until) => until,
            None => Moment::Revision(calls.header(&key).await?.revision),
        };
        let to = self.to.unwrap_or(Moment::Revision(self.undo.unwrap_or_default() - 1));

        let before = Past::at(to, &prefix.0, calls, backup.as_ref()).await?;
        let mut after = Past::at(until, &prefix.0, calls, backup.as_ref()).await?.without_values();
        if before.revision > after.revision {
            return Err(Failure::usage("--to must not be later than --until"));
        }
        if let Some(backup) = &backup {
            after.mark_later_changes(&before, &prefix.0, backup).await?;
        }

        let overwrite_until = match self.overwrite {
            Some(None) => Some(calls.header(&key).await?.revision),
            given => given.flatten(),
        };
        Ok(Plan { key, range_end, before, after, overwrite_until })
    }

    /// Goes through the range, and makes the changes if the number of keys is known from a preview.
    async fn pass(
        &self,
        calls: &mut Calls<'_>,
        plan: &Plan,
        previewed: Option<usize>,
    ) -> Result<KeysByAction, Failure> {
        let what = if previewed.is_some() { "revert" } else { "preview" };
        let mut progress = Progress::of_steps(what, previewed.unwrap_or(0) as u64);
        let mut keys = KeysByAction::new();

        let mut next = Some(plan.key.clone());
        while let Some(key) = next {
            let page_end = [&plan.before, &plan.after].map(|past| past.page_end(&key));
            let page_end = page_end.into_iter().flatten().min();
            let request = pb::RevertRequest {
                before: Some(plan.before.page(&key, page_end)),
                after: Some(plan.after.page(&key, page_end)),
                key,
                range_end: page_end.unwrap_or(&plan.range_end).clone(),
                apply: previewed.is_some(),
                overwrite_until: plan.overwrite_until.unwrap_or(0),
                drop_leases: self.drop_leases,
            };
            let page =
                calls.ask(async |it| AuditClient::new(it).revert(request.clone()).await).await??;

            progress.add(page.keys.len() as u64);
            for reverted in page.keys {
                keys.entry(reverted.action()).or_default().push(reverted.key);
            }
            next = if page.next_key.is_empty() { page_end.cloned() } else { Some(page.next_key) };
        }
        Ok(keys)
    }

    fn print(&self, keys: &KeysByAction) -> CommandResult {
        if keys.is_empty() {
            say!("No key with this prefix differs.");
        }

        for (action, name, explanation) in ACTIONS {
            let Some(keys) = keys.get(&action) else { continue };
            say!("{name} ({}): {explanation}", keys.len());

            let shown = if self.full { keys.len() } else { keys.len().min(SHOWN_KEYS) };
            for key in &keys[..shown] {
                say!("  {}", go_quote::quote(key));
            }
            if shown < keys.len() {
                say!("  and {} more", keys.len() - shown);
            }
        }
        Ok(())
    }

    fn json(&self, plan: &Plan, keys: &KeysByAction) -> serde_json::Value {
        let of_action = |(action, name, _): (Action, &str, &str)| {
            let keys = keys.get(&action).into_iter().flatten();
            (name.to_string(), keys.map(|key| BASE64_STANDARD.encode(key)).collect())
        };
        json!({
            "to": plan.before.revision,
            "until": plan.after.revision,
            "applied": self.yes,
            "keys": Map::from_iter(ACTIONS.map(of_action)),
        })
    }

    /// Returns the command that takes back exactly the planned revisions, whenever it runs.
    fn pinned_command(&self, ctl: &Ctl, plan: &Plan) -> String {
        let mut command = "quorate ctl".to_string();
        if let Some(keyspace) = &ctl.connection.keyspace {
            command += &format!(" --keyspace={}", shell::word(keyspace));
        }
        command +=
            &format!(" revert --to={} --until={} --yes", plan.before.revision, plan.after.revision);

        command.extend(plan.overwrite_until.map(|revision| format!(" --overwrite={revision}")));
        command.extend(self.drop_leases.then_some(" --drop-leases"));
        for (flag, value) in
            [("from-backup", &self.backup.from_backup), ("history", &self.backup.history)]
        {
            command.extend(value.as_ref().map(|value| format!(" --{flag}={}", shell::word(value))));
        }

        let prefix = self.prefix.as_ref().map_or(&[][..], |prefix| &prefix.0);
        let separator = if prefix.starts_with(b"-") { " --" } else { "" };
        format!("{command}{separator} {}", exact_word(prefix))
    }
}

/// Quotes bytes for a shell, so that the command gets exactly them.
fn exact_word(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => shell::word(text),
        _ => format!("$'{}'", go_quote::escape_all(bytes)),
    }
}

fn count(keys: &KeysByAction, actions: &[Action]) -> usize {
    actions.iter().filter_map(|action| keys.get(action)).map(Vec::len).sum()
}
