//! Side files whose content is true of only one member.
//!
//! A data directory can be reused for a new member, which must not inherit what an earlier one has
//! recorded. So the file's line begins with the member's `DirectoryMark`, and a file with another
//! mark counts as missing.

use super::side_file;
use crate::io::Disk;
use crate::transport::DirectoryMark;
use crate::types::{Incarnation, StorageError};
use std::path::PathBuf;

/// A file with the line `MARK` or `MARK CONTENT`.
#[derive(Debug)]
pub(crate) struct MarkerFile {
    path: PathBuf,
    mark: DirectoryMark,
}

impl MarkerFile {
    /// Names the file at `path` of the member whose directory ID is `of`.
    pub fn new(path: PathBuf, of: Incarnation) -> MarkerFile {
        MarkerFile { path, mark: DirectoryMark::of(of) }
    }

    /// Returns the content, which may be empty, or `None` if this member has not written the file.
    pub fn read(&self, disk: &dyn Disk) -> Result<Option<String>, StorageError> {
        let Some(line) = side_file::read(disk, &self.path)? else { return Ok(None) };

        let (mark, content) = line.split_once(' ').unwrap_or((&line, ""));
        let is_own = mark == self.mark.to_string();
        Ok(is_own.then(|| content.to_string()))
    }

    /// Atomically and durably replaces the file.
    pub fn write(&self, disk: &dyn Disk, content: &str) -> Result<(), StorageError> {
        let mark = self.mark;
        let line = if content.is_empty() { mark.to_string() } else { format!("{mark} {content}") };
        side_file::set(disk, &self.path, Some(&line))
    }

    /// Durably removes the file, whichever member has written it.
    pub fn remove(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        side_file::set(disk, &self.path, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::MemDisk;
    use std::path::Path;

    #[test]
    fn only_the_member_that_wrote_a_marker_reads_it() {
        let disk = MemDisk::new(1);
        disk.create_dir_all(Path::new("/member")).unwrap();
        let path = Path::new("/member/marker");
        let own = MarkerFile::new(path.into(), Incarnation(1));
        let other = MarkerFile::new(path.into(), Incarnation(2));
        let mark = DirectoryMark::of(Incarnation(1));

        for (content, line) in [("", format!("{mark}")), ("3 4", format!("{mark} 3 4"))] {
            own.write(&disk, content).unwrap();
            assert_eq!(side_file::read(&disk, path).unwrap(), Some(line));
            assert_eq!(own.read(&disk).unwrap().as_deref(), Some(content));
            assert_eq!(other.read(&disk).unwrap(), None);
        }

        other.remove(&disk).unwrap();
        assert_eq!(own.read(&disk).unwrap(), None);
    }
}
