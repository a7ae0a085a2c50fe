//! The contents of one in-memory file, stored as copy-on-write pages that its copies share.
//!
//! Sharing makes it almost free to keep a file's synced contents next to its current ones, and to
//! fork a disk. Pages of zeros are not stored.

use std::sync::Arc;

/// Size of the pages that copies of a file share. It equals the size in which a real kernel writes
/// back dirty data, so that `MemDisk` can simulate a failed sync page by page.
pub const PAGE_BYTES: usize = 4096;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// One version of a file's contents. Cloning it is cheap.
#[derive(Clone, Debug, Default)]
pub struct Image {
    /// A page that is `None` or past the end of the vector reads as zeros. All bytes beyond `len`
    /// are zero.
    pages: Arc<Vec<Option<Arc<[u8; PAGE_BYTES]>>>>,
    len: u64,
}

impl Image {
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Reads into `buf` from `offset`, up to the end of the file. Returns the number of bytes read.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> usize {
        let available = self.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let mut done = 0;
        while done < available {
            let (page, at) = split(offset + done as u64);
            let n = (PAGE_BYTES - at).min(available - done);
            match self.pages.get(page) {
                Some(Some(bytes)) => buf[done..done + n].copy_from_slice(&bytes[at..at + n]),
                _ => buf[done..done + n].fill(0),
            }
            done += n;
        }
        available
    }

    /// Writes `bytes` at `offset`, growing the file if needed.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        let pages = Arc::make_mut(&mut self.pages);
        let mut done = 0;
        while done < bytes.len() {
            let (page, at) = split(offset + done as u64);
            let n = (PAGE_BYTES - at).min(bytes.len() - done);
            let part = &bytes[done..done + n];
            done += n;

            // A missing page already reads as zeros.
            if pages.get(page).is_none_or(Option::is_none) && *part == ZEROS[..n] {
                continue;
            }
            if page >= pages.len() {
                pages.resize(page + 1, None);
            }
            if n == PAGE_BYTES {
                pages[page] = Arc::<[u8]>::from(part).try_into().ok();
            } else {
                let bytes = pages[page].get_or_insert_with(|| Arc::new(ZEROS));
                Arc::make_mut(bytes)[at..at + n].copy_from_slice(part);
            }
        }
        self.len = self.len.max(offset + bytes.len() as u64);
    }

    /// Truncates the file or extends it with zeros.
    pub fn set_len(&mut self, len: u64) {
        let (page, at) = split(len);
        let pages = Arc::make_mut(&mut self.pages);
        pages.truncate(if at == 0 { page } else { page + 1 });
        if let Some(Some(bytes)) = pages.get_mut(page)
            && bytes[at..].iter().any(|b| *b != 0)
        {
            Arc::make_mut(bytes)[at..].fill(0);
        }
        self.len = len;
    }

    /// Copies the pages of `from` that cover `offset..offset + len` into this image, by sharing
    /// them. The length is unchanged, so the caller must finish with `set_len`.
    pub fn share_pages(&mut self, from: &Image, offset: u64, len: u64) {
        if len == 0 {
            return;
        }
        let (first, last) = (split(offset).0, split(offset + len - 1).0);
        let pages = Arc::make_mut(&mut self.pages);
        for page in first..=last {
            match from.pages.get(page) {
                Some(shared @ Some(_)) => {
                    if page >= pages.len() {
                        pages.resize(page + 1, None);
                    }
                    pages[page].clone_from(shared);
                }
                _ if page < pages.len() => pages[page] = None,
                _ => {}
            }
        }
    }
}

fn split(offset: u64) -> (usize, usize) {
    ((offset / PAGE_BYTES as u64) as usize, (offset % PAGE_BYTES as u64) as usize)
}
