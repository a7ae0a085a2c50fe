//! Checks refused starts and restores: exactly the invalid input is refused, and a refusal changes no file.

use crate::checkers::invariants::control::control;
use quorate_dst::ensure;
use quorate_dst::kit::raft::Checked;
use quorate_engine::io::MemDisk;
use quorate_engine::io::{Disk, OpenMode};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

/// The contents of all files on a disk.
#[derive(PartialEq, Eq)]
pub struct Files(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Files {
    pub fn of(disk: &MemDisk) -> Files {
        Files(disk.files().into_iter().map(|path| (path.clone(), disk.contents(path))).collect())
    }
}

pub fn is_unchanged(what: &str, before: &Files, disk: &MemDisk) -> Checked {
    let after = Files::of(disk);
    let differs = |path: &&PathBuf| before.0.get(*path) != after.0.get(*path);
    let changed: Vec<&PathBuf> = before.0.keys().chain(after.0.keys()).filter(differs).collect();
    ensure!(changed.is_empty(), "refusal-destroys", "{what} failed, but changed {changed:?}");
    Ok(())
}

pub fn is_usable(what: &str, is_accepted: bool, error: &dyn Debug) -> Checked {
    ensure!(is_accepted, "operator-refused", "{what} was refused: {error:?}");
    Ok(())
}

/// Checks that there is an `error`, and that it contains `cause`.
pub fn is_refused(what: &str, error: Option<String>, cause: &str) -> Checked {
    ensure!(
        error.as_ref().is_some_and(|error| error.contains(cause)),
        "mistake-accepted",
        "{what} must fail with {cause:?}, but its error is {error:?}"
    );
    Ok(())
}

/// Checker self-tests.
pub fn self_check() {
    for wrong in [None, Some("no store")] {
        control("mistake-accepted", |corrupt| {
            let error = if corrupt { wrong } else { Some("there is no WAL") };
            is_refused("a start", error.map(str::to_owned), "no WAL")
        });
    }
    control("operator-refused", |corrupt| is_usable("a snapshot", !corrupt, &()));
    control("refusal-destroys", |corrupt| {
        let disk = MemDisk::new(1);
        let file = Disk::open(&disk, Path::new("/db"), OpenMode::CreateNew);
        file.and_then(|file| file.write_at(&[b"precious"], 0)).expect("this disk has no faults");
        let before = Files::of(&disk);
        disk.overwrite("/db", 0, if corrupt { b"P" } else { b"p" });
        is_unchanged("a start", &before, &disk)
    });
}
