//! The `salvage` and `discard-damaged-entries` commands, for damage that no peer can repair.

use super::snapshot::write_image;
use crate::{Exit, with_suffix};
use clap::Args;
use quorate::backup::Image;
use quorate::kv::BootConfig;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::member::restore::{AtDamagedEntry, RestoreSource as _, salvage};
use quorate_engine::boot::damage::discard_damaged_entries;
use quorate_engine::boot::{self, Bootstrap};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::Disk;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The files of a stopped member.
#[derive(Args)]
struct MemberFiles {
    /// Data directory of the stopped member
    #[arg(long)]
    data_dir: PathBuf,
    /// WAL directory, if the member runs with --wal-dir
    #[arg(long)]
    wal_dir: Option<PathBuf>,
}

#[derive(Args)]
pub struct Salvage {
    /// The snapshot file to write; it must not exist
    file: PathBuf,
    #[command(flatten)]
    member: MemberFiles,
    /// Skip damaged Raft log entries and apply the intact entries after them. The writes in those
    /// later entries get lower revisions than they originally had. As a result, a transaction that
    /// compares revisions may have a different outcome
    #[arg(long)]
    skip_damaged_entries: bool,
}

#[derive(Args)]
pub struct Discard {
    #[command(flatten)]
    member: MemberFiles,
    /// Confirm that the Raft logs may be truncated. Without this flag, the command only lists the
    /// entries that it would discard
    #[arg(long)]
    accept_data_loss: bool,
}

impl Salvage {
    pub fn run(&self, disk: &Arc<dyn Disk>) -> Result<Exit, Box<dyn Error>> {
        let file = super::absolute(&self.file)?;
        if disk.exists(&file)? {
            return Err(format!("{} exists: choose another file name", file.display()).into());
        }
        // Salvaging uses a temporary store file. Remove any that an interrupted run left behind.
        let scratch = with_suffix(&file, "salvaging");
        let _ = disk.unlink(&scratch);
        let exit = self.save(disk, &file, &scratch);
        let _ = disk.unlink(&scratch);
        exit
    }

    fn save(
        &self,
        disk: &Arc<dyn Disk>,
        file: &Path,
        scratch: &Path,
    ) -> Result<Exit, Box<dyn Error>> {
        let MemberFiles { data_dir, wal_dir } = &self.member;
        let store = data_dir.join("member/snap/db");
        if !disk.exists(&store)? {
            return Err(format!("there is no member data in {}", data_dir.display()).into());
        }
        let wal = match wal_dir {
            Some(dir) => dir.clone(),
            None => boot::last_wal_dir(&**disk, data_dir)
                .ok()
                .flatten()
                .unwrap_or(data_dir.join("member/wal")),
        };
        let at_damaged_entry =
            if self.skip_damaged_entries { AtDamagedEntry::Skip } else { AtDamagedEntry::Stop };
        let (source, missing) = salvage(disk, (&store, &wal), scratch, at_damaged_entry)?;
        let (image, _) = Image::newest_of(std::slice::from_ref(&source))?;
        let mut missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
        missing.extend(
            image
                .missing()
                .iter()
                .map(|it| format!("keyspace {}: everything; {}", it.name, it.reason)),
        );
        // These warnings say that the end of the WAL is unreadable. That part may have held
        // acknowledged writes, so report the warnings as missing data.
        missing.extend(
            source.warnings()?.iter().map(|why| format!("possibly the last writes: {why}")),
        );
        write_image(disk, image, file)?;
        if missing.is_empty() {
            let out = format!("Snapshot saved at {}; nothing is missing\n", file.display());
            return Ok(Exit::print(out));
        }
        let out = missing.iter().map(|line| format!("missing: {line}\n")).collect();
        let err = format!(
            "Error: {} was saved and can be restored, but it is incomplete: see the lines that \
             start with \"missing:\"\n",
            file.display()
        );
        Ok(Exit { code: 1, out, err })
    }
}

impl Discard {
    pub fn run(&self, disk: &Arc<dyn Disk>) -> Result<Exit, Box<dyn Error>> {
        let MemberFiles { data_dir, wal_dir } = &self.member;
        if self.accept_data_loss {
            super::check_owner(data_dir, rustix::process::geteuid().as_raw())?;
        }
        let Some((member, root)) = boot::whose(disk, data_dir, wal_dir.as_deref())? else {
            return Err(format!("there is no member data in {}", data_dir.display()).into());
        };
        let core = CoreConfig::new(member.cluster, member.node, member.incarnation, 1);
        let mut config = BootConfig::new(data_dir, core, Bootstrap::Never);
        config.wal_dir = wal_dir.clone();
        let discarded = discard_damaged_entries(disk, &config, !self.accept_data_loss)?;
        if discarded.is_empty() {
            return Ok(Exit::print(
                "nothing to discard: the Raft log entries that the member needs are intact\n",
            ));
        }
        let verb = if self.accept_data_loss { "discarded" } else { "would discard" };
        let mut out = String::new();
        for it in discarded {
            let (group, first) = (it.first.group, it.first.index);
            let name = match root.catalogue.groups.get(&group) {
                Some(listed) => listed.keyspace.name.clone(),
                None if group == quorate::kv::types::GroupId::ROOT => DEFAULT_KEYSPACE.into(),
                None => format!("with internal ID {group}"),
            };
            let state = match it.commit >= first {
                true => format!(
                    "entries up to index {} were committed, and later entries may also have been \
                     committed",
                    it.commit
                ),
                false => "they may have been committed".into(),
            };
            out +=
                &format!("keyspace {name}: {verb} log entries {first} to {}; {state}\n", it.last);
        }
        if self.accept_data_loss {
            return Ok(Exit::print(out));
        }
        let err = "Error: nothing was discarded, because --accept-data-loss was not given. \
                   Discarding these entries can lose acknowledged writes. Read \
                   docs/recovery/damage.md, and then run the command again with \
                   --accept-data-loss\n";
        Ok(Exit { code: 1, out, err: err.into() })
    }
}
