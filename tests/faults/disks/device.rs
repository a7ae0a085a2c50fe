//! A disk image with unreadable sectors, served through FUSE so that a loop device can use it.

use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::{Arc, Mutex};

pub const SECTOR: u64 = 512;
const WRITE_BYTES_MAX: u32 = 128 << 10;
/// Size of `fuse_in_header`, and also of `fuse_write_in`.
const HEADER_BYTES: usize = 40;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const FOPEN_DIRECT_IO: u32 = 1;

pub struct Device {
    pub image: File,
    /// Reads of these sectors fail until they are overwritten.
    pub bad_sectors: Mutex<BTreeSet<u64>>,
}

impl Device {
    /// Serves the file `image` at the existing file `target`, until that is unmounted.
    pub fn mount(image: &str, target: &str) -> Arc<Device> {
        let open = |path| File::options().read(true).write(true).open(path).expect(path);
        let fuse = open("/dev/fuse");
        let device = Arc::new(Device { image: open(image), bad_sectors: Mutex::default() });
        let status = Command::new("mount")
            .args([
                "-inc",
                "-t",
                "fuse",
                "-o",
                "fd=0,rootmode=100000,user_id=0,group_id=0,allow_other",
                "device",
                target,
            ])
            .stdin(fuse.try_clone().expect("a descriptor"))
            .status();
        assert!(status.expect("mount is installed").success(), "cannot mount FUSE");
        let served = device.clone();
        std::thread::spawn(move || served.serve(fuse));
        device
    }

    fn serve(&self, mut fuse: File) {
        let mut request = vec![0; 2 * WRITE_BYTES_MAX as usize];
        while let Ok(length) = fuse.read(&mut request) {
            let opcode = word(&request, 4);
            if matches!(opcode, FORGET | INTERRUPT) {
                continue;
            }
            let (code, body) = match self.answer(opcode, &request[HEADER_BYTES..length]) {
                Ok(body) => (0, body),
                Err(error) => (-error.raw_os_error(), Vec::new()),
            };
            let head = encode(&[16 + body.len() as u32, code as u32], 8);
            // The kernel refuses the reply to a request that it has given up.
            let _ = fuse.write_all(&[&head, &request[8..16], &body].concat());
        }
    }

    fn answer(&self, opcode: u32, body: &[u8]) -> Result<Vec<u8>, Errno> {
        match opcode {
            INIT => Ok(encode(&[7, 31, 0, 0, 0, WRITE_BYTES_MAX], 64)),
            OPEN => Ok(encode(&[0, 0, FOPEN_DIRECT_IO], 16)),
            GETATTR => {
                let (mut words, bytes) = ([0; 21], self.image.metadata().expect("a file").len());
                // The inode number, size, mode and link count in `fuse_attr_out`.
                (words[4], words[6], words[19], words[20]) = (1, bytes as u32, 0o100_600, 1);
                Ok(encode(&words, 104))
            }
            READ | WRITE => {
                let (offset, length) = (u64::from(word(body, 8)), word(body, 16));
                let sectors = offset / SECTOR..(offset + u64::from(length)).div_ceil(SECTOR);
                let mut bad = self.bad_sectors.lock().expect("no holder panics");
                if opcode == WRITE {
                    bad.retain(|sector| !sectors.contains(sector));
                    self.image.write_all_at(&body[HEADER_BYTES..], offset).or(Err(Errno::IO))?;
                    return Ok(encode(&[length], 8));
                }
                let mut data = vec![0; length as usize];
                self.image.read_exact_at(&mut data, offset).or(Err(Errno::IO))?;
                bad.range(sectors).next().map_or(Ok(data), |_| Err(Errno::IO))
            }
            _ => Err(Errno::NOSYS),
        }
    }
}

/// Reads 32 bits. That is enough for offsets too, because the image is smaller than 4 GiB.
fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("a complete request"))
}

/// Returns a structure of `size` bytes that begins with `words`, and is zero otherwise.
fn encode(words: &[u32], size: usize) -> Vec<u8> {
    words.iter().flat_map(|it| it.to_le_bytes()).chain(std::iter::repeat(0)).take(size).collect()
}
