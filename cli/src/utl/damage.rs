//! The `salvage` and `discard-damaged-entries` commands, for damage that no peer can repair.

use super::snapshot::write_image;
use crate::client::password;
use crate::common::terminal::one_line;
use crate::{Exit, with_suffix};
use clap::Args;
use quorate::backup::Image;
use quorate::kv::BootConfig;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::member::lost_writes::{DiscardError, discard_damaged_entries};
use quorate::member::restore::{AtDamagedEntry, RestoreSource as _, SalvagePaths, salvage_all};
use quorate_engine::boot::{self, Bootstrap};
use quorate_engine::core::config::CoreConfig;
use quorate_engine::io::Disk;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Args)]
pub struct Salvage {
    /// The snapshot file to write; it must not exist
    file: PathBuf,
    /// Data directory of a stopped member. Repeat the flag to combine the intact data of several
    /// members of one cluster
    #[arg(long, required = true)]
    data_dir: Vec<PathBuf>,
    /// WAL directory, if the member runs with --wal-dir. Give one for each --data-dir, in the same
    /// order, or none
    #[arg(long)]
    wal_dir: Vec<PathBuf>,
    /// Skip damaged Raft log entries and apply the intact entries after them. The writes in those
    /// later entries get lower revisions than they originally had. As a result, a transaction that
    /// compares revisions may have a different outcome
    #[arg(long)]
    skip_damaged_entries: bool,
}

#[derive(Args)]
pub struct Discard {
    /// Data directory of the stopped member
    #[arg(long)]
    data_dir: PathBuf,
    /// WAL directory, if the member runs with --wal-dir
    #[arg(long)]
    wal_dir: Option<PathBuf>,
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
        let paths = self.paths(&**disk, &file)?;

        // Salvaging uses temporary store files. Remove any that an interrupted run left behind.
        let clean_up = || paths.iter().for_each(|paths| _ = disk.unlink(&paths.scratch));
        clean_up();
        let exit = self.save(disk, &file, &paths);
        clean_up();
        exit
    }

    fn paths(&self, disk: &dyn Disk, file: &Path) -> Result<Vec<SalvagePaths>, Box<dyn Error>> {
        if ![0, self.data_dir.len()].contains(&self.wal_dir.len()) {
            return Err("give one --wal-dir for each --data-dir, in the same order, or none".into());
        }

        let mut paths = Vec::new();
        for (at, data_dir) in self.data_dir.iter().enumerate() {
            if self.data_dir[..at].contains(data_dir) {
                return Err(format!("--data-dir names {} twice", data_dir.display()).into());
            }
            let store = data_dir.join("member/snap/db");
            if !disk.exists(&store)? {
                return Err(format!("there is no member data in {}", data_dir.display()).into());
            }

            let recorded = || boot::last_wal_dir(disk, data_dir).ok().flatten();
            let wal_dir = self.wal_dir.get(at).cloned().or_else(recorded);
            let wal_dir = wal_dir.unwrap_or(data_dir.join("member/wal"));

            let scratch = with_suffix(file, &format!("salvaging-{at}"));
            paths.push(SalvagePaths { store, wal_dir, scratch });
        }
        Ok(paths)
    }

    fn save(
        &self,
        disk: &Arc<dyn Disk>,
        file: &Path,
        paths: &[SalvagePaths],
    ) -> Result<Exit, Box<dyn Error>> {
        let at_damaged_entry =
            if self.skip_damaged_entries { AtDamagedEntry::Skip } else { AtDamagedEntry::Stop };
        let mut salvaged = salvage_all(disk, paths, at_damaged_entry)?;

        let root_password = password::generate()?;
        salvaged.set_root_password(&password::hash(&root_password)?)?;

        let (image, origins) = Image::newest_of(&salvaged.sources)?;
        let missing = salvaged.missing(&origins);
        let has_new_password = missing.iter().any(|missing| missing.is_of_default_users());
        let mut missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
        missing.extend(image.missing().iter().map(|missing_keyspace| {
            format!("keyspace {}: everything; {}", missing_keyspace.name, missing_keyspace.reason)
        }));

        // These warnings say that the end of the WAL is unreadable. That part may have held
        // acknowledged writes, so report the warnings as missing data.
        for source in &salvaged.sources {
            missing.extend(
                source.warnings()?.iter().map(|why| format!("possibly the last writes: {why}")),
            );
        }

        eprint!("{}", super::backup_file::warnings(&image.warnings(), &[]));
        write_image(disk, image, file)?;
        if missing.is_empty() {
            let out = format!("Snapshot saved at {}; nothing is missing\n", file.display());
            return Ok(Exit::print(out));
        }

        let mut out: String =
            missing.iter().map(|line| format!("missing: {}\n", one_line(line))).collect();
        if has_new_password {
            out += &format!("new password of root in the default keyspace: {root_password}\n");
        }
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
        let Discard { data_dir, wal_dir, .. } = self;
        if self.accept_data_loss {
            super::check_owner(data_dir, rustix::process::geteuid().as_raw())?;
        }
        let Some((member, root)) = boot::whose(disk, data_dir, wal_dir.as_deref())? else {
            return Err(format!("there is no member data in {}", data_dir.display()).into());
        };

        let core = CoreConfig::new(member.cluster, member.node, member.incarnation, 1);
        let mut config = BootConfig::new(data_dir, core, Bootstrap::Never);
        config.wal_dir = wal_dir.clone();

        let discarded =
            discard_damaged_entries(disk, &config, !self.accept_data_loss).map_err(|error| {
                match error {
                    DiscardError::Boot(error) => quorate::startup::explain(&error),
                    DiscardError::CannotSkip => error.to_string(),
                }
            })?;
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
            let state = if it.commit >= first {
                format!(
                    "entries up to index {} were committed, and later entries may also have been \
                     committed",
                    it.commit
                )
            } else {
                "they may have been committed".into()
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
