//! A single member on a file system of its own, whose device can be damaged.

use super::device::{Device, SECTOR};
use crate::cluster::RECOVERY_TIMEOUT;
use quorate_raft::types::prng::Prng;
use quorate_test_support::process::{Process, Signal};
use quorate_test_support::wait::{self, Wait};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

pub const STORE: &str = "disk/data/member/snap/db";
pub const WAL: &str = "disk/data/member/wal/*.wal";
pub const KEYS: usize = 40;
const VALUE_BYTES: usize = 100_000;
const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

pub struct Host {
    dir: String,
    device: Arc<Device>,
    member: Option<Process>,
}

/// Returns the value of a key, which is stored as it is because it cannot be compressed.
fn value(key: usize) -> Vec<u8> {
    let mut prng = Prng::new(key as u64);
    let noise = (0..VALUE_BYTES / 8).flat_map(|_| prng.next_u64().to_le_bytes());
    format!("value-{key}-").bytes().chain(noise).collect()
}

impl Host {
    pub fn new(dir: String, file_system: &str) -> Host {
        let blocks = if file_system == "ext4" { "-b 4096" } else { "" };
        crate::cluster::shell(&format!(
            "mkdir -p '{dir}/disk'; cd '{dir}'; touch device; truncate -s 320M image
             mkfs.{file_system} -q {blocks} image"
        ));
        let device = Device::mount(&format!("{dir}/image"), &format!("{dir}/device"));
        let host = Host { dir, device, member: None };
        host.run(&format!("mount -t {file_system} -o loop device disk"));
        host
    }

    /// Runs a script in the host's directory, with the program under test as `$Q`.
    pub fn try_run(&self, script: &str) -> Output {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.dir).env("Q", QUORATE).env("LC_ALL", "C");
        command.output().expect("there is a shell")
    }

    pub fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Repeats a script until it succeeds.
    pub fn wait_for(&self, script: &str) {
        Wait::within(RECOVERY_TIMEOUT).every_ms(200).until(script, || {
            wait::require(self.try_run(script).status.success(), || self.run("tail -3 log"))
        });
    }

    /// Starts the member with the default URLs, which are also those of `$Q ctl`.
    pub fn start(&mut self) {
        let mut command = Command::new(QUORATE);
        command.args(["--data-dir=disk/data", "--scrub-bytes-per-second=100000000"]);
        command.current_dir(&self.dir);

        self.member = Some(Process::spawn_logged(&mut command, &Path::new(&self.dir).join("log")));
        self.wait_for("$Q ctl get health");
    }

    /// Stops the member, which must still be running.
    pub fn stop(&mut self, signal: Signal) {
        let mut member = self.member.take().expect("the member was started");
        let status = member.exit_status();
        assert!(status.is_none(), "the member has stopped: {}", self.run("tail -3 log"));

        member.signal(signal);
        wait::until("the member exits", || member.exit_status());
    }

    /// Puts every key, and waits until the store file has them.
    pub fn load(&self) {
        for key in 0..KEYS {
            std::fs::write(format!("{}/value", self.dir), value(key)).expect("a scratch file");
            self.run(&format!("$Q ctl put k{key:02} < value"));
        }
        self.wait_for(&format!("grep -q value-{}- {STORE}", KEYS - 1));
        // This returns after a checkpoint.
        self.run("$Q ctl defrag");
    }

    pub fn assert_has_every_key(&self) {
        let expected: Vec<u8> =
            (0..KEYS).flat_map(|key| [value(key), vec![b'\n']].concat()).collect();
        let output = self.try_run("$Q ctl get k --prefix --print-value-only");
        assert!(output.stdout == expected, "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the device's sectors that lie `skip` bytes after the starts of a key's value in
    /// `files`. This leaves the files in the page cache.
    fn sectors_of(&self, files: &str, key: usize, skip: u64) -> Vec<u64> {
        let sector = |found: &str| {
            let (file, rest) = found.split_once(':')?;
            let wanted = (rest.split_once(':')?.0.parse::<u64>().ok()? + skip) / SECTOR;
            // Each extent is printed as `N: [FIRST..LAST]: START..END`.
            self.run(&format!("xfs_io -r -c fsync -c fiemap {file}")).lines().skip(1).find_map(
                |line| {
                    let numbers: Vec<u64> =
                        line.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse).collect();
                    let [_, first, last, start, _] = numbers[..] else { return None };
                    (first..=last).contains(&wanted).then(|| start + wanted - first)
                },
            )
        };
        let found = self.run(&format!("grep -Habo value-{key}- {files}"));
        found.lines().map(|line| sector(line).expect("an allocated block")).collect()
    }

    pub fn corrupt(&self, files: &str, key: usize) {
        for sector in self.sectors_of(files, key, 50_000) {
            self.device.image.write_all_at(b"damage", sector * SECTOR).expect("the image");
        }
    }

    pub fn make_unreadable(&self, files: &str, key: usize, skip: u64) {
        let sectors = self.sectors_of(files, key, skip);
        self.device.bad_sectors.lock().expect("no holder panics").extend(sectors);
    }

    /// Drops the member's files from the page cache.
    pub fn evict(&self) {
        self.run(&format!(
            "for f in {STORE} {WAL}; do sync $f; dd if=$f iflag=nocache count=0; done"
        ));
    }

    pub fn fill_disk(&self) {
        self.run(
            "touch disk/filler
             for size in 16M 1M 64K 4K; do
                 while fallocate -o $(stat -c %s disk/filler) -l $size disk/filler; do :; done
             done",
        );
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The disk is busy while the member runs.
        self.member = None;
        self.try_run("umount disk; umount -l device");
    }
}
