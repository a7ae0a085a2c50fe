//! Constants of the bbolt format, and the encoding of page headers and meta pages.

/// Page size of the files that `Writer` produces. `Reader` takes the size from the meta page.
pub(super) const PAGE_BYTES: usize = 4096;

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;

pub(super) const PAGE_HEADER_BYTES: usize = 16;
/// Size of an element, in both leaf and branch pages.
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BUCKET_BYTES: usize = 16;
/// Length of the checksummed part of a meta page, which directly follows the page header.
pub(super) const META_SUMMED_BYTES: usize = 56;
pub(super) const META_BYTES: usize = META_SUMMED_BYTES + 8;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREE_LIST: u16 = 0x10;
/// Element flag that marks the value as a bucket.
pub(super) const IS_BUCKET: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageHeader {
    pub id: u64,
    pub flags: u16,
    pub count: u16,
    /// Number of additional pages that this page extends over.
    pub overflow: u32,
}

impl PageHeader {
    pub fn encode(&self) -> [u8; PAGE_HEADER_BYTES] {
        let mut out = [0; PAGE_HEADER_BYTES];
        out[..8].copy_from_slice(&self.id.to_le_bytes());
        out[8..10].copy_from_slice(&self.flags.to_le_bytes());
        out[10..12].copy_from_slice(&self.count.to_le_bytes());
        out[12..].copy_from_slice(&self.overflow.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8; PAGE_HEADER_BYTES]) -> PageHeader {
        PageHeader {
            id: u64_at(bytes, 0),
            flags: u16::from_le_bytes([bytes[8], bytes[9]]),
            count: u16::from_le_bytes([bytes[10], bytes[11]]),
            overflow: u32_at(bytes, 12),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub page_bytes: u32,
    /// ID of the top page of the root bucket, which is the tree that lists all other buckets.
    pub root: u64,
    pub free_list: u64,
    /// Number of pages in use. Any later pages in the file are unused.
    pub pages: u64,
    pub txid: u64,
}

impl Meta {
    pub fn encode(&self) -> [u8; META_BYTES] {
        let mut out = [0; META_BYTES];
        out[..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&VERSION.to_le_bytes());
        out[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        // Bytes 12..16 (flags) and 24..32 (the root bucket's sequence number) stay 0.
        out[16..24].copy_from_slice(&self.root.to_le_bytes());
        out[32..40].copy_from_slice(&self.free_list.to_le_bytes());
        out[40..48].copy_from_slice(&self.pages.to_le_bytes());
        out[48..56].copy_from_slice(&self.txid.to_le_bytes());

        let sum = fnv1a(&out[..META_SUMMED_BYTES]);
        out[META_SUMMED_BYTES..].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes a meta page. Returns `None` if its magic, version or checksum is wrong.
    pub fn decode(bytes: &[u8; META_BYTES]) -> Option<Meta> {
        let is_valid = u32_at(bytes, 0) == MAGIC
            && u32_at(bytes, 4) == VERSION
            && u64_at(bytes, META_SUMMED_BYTES) == fnv1a(&bytes[..META_SUMMED_BYTES]);
        is_valid.then(|| Meta::unchecked(bytes))
    }

    /// Decodes the fields of a meta page without validating it.
    pub fn unchecked(bytes: &[u8]) -> Meta {
        Meta {
            page_bytes: u32_at(bytes, 8),
            root: u64_at(bytes, 16),
            free_list: u64_at(bytes, 32),
            pages: u64_at(bytes, 40),
            txid: u64_at(bytes, 48),
        }
    }
}

/// Whether a file that begins with `head` has bbolt's magic number.
pub fn is_bbolt(head: &[u8]) -> bool {
    head.get(PAGE_HEADER_BYTES..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

/// The 64-bit Fowler-Noll-Vo hash, variant 1a.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
