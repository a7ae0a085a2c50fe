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
#[cfg_attr(test, derive(Default))]
pub struct MarkerFile {
    path: PathBuf,
    mark: Option<DirectoryMark>,
}

impl MarkerFile {
    /// Names the file at `path` of the member whose directory ID is `of`.
    pub fn new(path: PathBuf, of: Incarnation) -> MarkerFile {
        MarkerFile { path, mark: Some(DirectoryMark::of(of)) }
    }

    /// Names a file that was released without a mark, and whose line is only `CONTENT`. Requiring a mark
    /// would make an upgraded member forget what it has recorded.
    pub(crate) fn unmarked(path: PathBuf) -> MarkerFile {
        MarkerFile { path, mark: None }
    }

    /// Returns the content, which may be empty, or `None` if this member has not written the file.
    pub fn read(&self, disk: &dyn Disk) -> Result<Option<String>, StorageError> {
        let Some(line) = side_file::read(disk, &self.path)? else { return Ok(None) };
        let Some(own_mark) = self.mark else { return Ok(Some(line)) };

        let (mark, content) = line.split_once(' ').unwrap_or((&line, ""));
        let is_own = mark == own_mark.to_string();
        Ok(is_own.then(|| content.to_string()))
    }

    /// Atomically and durably replaces the file.
    pub fn write(&self, disk: &dyn Disk, content: &str) -> Result<(), StorageError> {
        let line = match self.mark {
            None => content.to_string(),
            Some(mark) if content.is_empty() => mark.to_string(),
            Some(mark) => format!("{mark} {content}"),
        };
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

    #[test]
    fn an_unmarked_file_has_only_its_content() {
        let disk = MemDisk::new(1);
        disk.create_dir_all(Path::new("/member")).unwrap();
        let path = Path::new("/member/marker");
        let file = MarkerFile::unmarked(path.into());

        file.write(&disk, "2@7 3@9").unwrap();
        assert_eq!(side_file::read(&disk, path).unwrap().as_deref(), Some("2@7 3@9"));
        assert_eq!(file.read(&disk).unwrap().as_deref(), Some("2@7 3@9"));
    }
}
