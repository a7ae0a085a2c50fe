//! The file in which `audit` keeps how far it has printed each keyspace.

use crate::ctl::{CommandResult, Failure, IO};
use crate::with_suffix;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The last printed revision and event.
pub type Position = (i64, u64);

#[derive(Default)]
pub struct Cursor {
    /// The file, and a lock against a second command.
    file: Option<(PathBuf, File)>,
    /// By the cluster ID of the keyspace, in hexadecimal. A name may be reused.
    positions: RefCell<BTreeMap<String, Position>>,
    is_unsaved: Cell<bool>,
}

fn failure(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(IO, format!("cannot use the cursor {}: {error}", path.display()))
}

impl Cursor {
    pub fn open(path: Option<&Path>) -> Result<Cursor, Failure> {
        let Some(path) = path else { return Ok(Cursor::default()) };

        let lock = File::create(with_suffix(path, "lock")).map_err(|error| failure(path, error))?;
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            return Err(failure(path, "another command is using it"));
        }

        let positions = match fs::read(path) {
            Ok(text) if text.is_empty() => BTreeMap::new(),
            Ok(text) => serde_json::from_slice(&text)
                .map_err(|_| failure(path, "`audit` has not written it"))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(failure(path, error)),
        };
        let file = Some((path.to_path_buf(), lock));
        Ok(Cursor { file, positions: positions.into(), is_unsaved: false.into() })
    }

    pub fn get(&self, cluster_id: u64) -> Option<Position> {
        self.positions.borrow().get(&format!("{cluster_id:x}")).copied()
    }

    /// The lines up to `position` must have been written.
    pub fn set(&self, cluster_id: u64, position: Position) {
        self.positions.borrow_mut().insert(format!("{cluster_id:x}"), position);
        self.is_unsaved.set(true);
    }

    pub fn save(&self) -> CommandResult {
        let Some((path, _)) = self.file.as_ref().filter(|_| self.is_unsaved.take()) else {
            return Ok(());
        };

        // The cursor must not survive a power failure that its lines do not. A pipe has nothing to sync.
        match rustix::fs::fdatasync(io::stdout()) {
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(io::Error::from(error).into()),
        }

        let write = || {
            let partial = with_suffix(path, "part");
            let mut file = File::create(&partial)?;
            file.write_all(&serde_json::to_vec(&*self.positions.borrow())?)?;
            file.sync_data()?;
            fs::rename(&partial, path)
        };
        write().map_err(|error: io::Error| failure(path, error))
    }
}
