//! A state machine with a store of its own: an append-only file of numbers.

use quorate_engine::{
    Context, LogIndex, OpenContext, Records, Restorer, Sessions, StoreDir, StoreError, StoreFile,
    StoreMachine, decode, encode,
};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};

/// A mistake that the simulator must find.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Bug {
    #[default]
    None,
    SyncDoesNothing,
    /// The index is synced in a second file, and the numbers are not.
    SyncsOnlyItsIndex,
    SnapshotSeesLaterCommits,
    RestoreIsNotSynced,
    CommitsIndexFirst,
}

/// The committed numbers.
pub type Numbers = Arc<Mutex<Vec<u64>>>;

pub struct Ledger {
    file: Arc<dyn StoreFile>,
    index_file: Arc<dyn StoreFile>,
    end: u64,
    numbers: Numbers,
    uncommitted: Vec<u64>,
    bug: Bug,
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish().to_le_bytes()
}

/// A log index, and the numbers that were added.
type Commit = (u64, Vec<u64>);

/// Returns the first commit in `bytes`, and the bytes after it.
fn first_commit(bytes: &[u8]) -> Option<(Commit, &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (_, rest) = rest.split_first_chunk().filter(|(sum, _)| **sum == checksum(body))?;
    Some((decode(body).ok()?, rest))
}

impl Ledger {
    fn load(values: &Context, dir: &StoreDir) -> Result<(Ledger, LogIndex), StoreError> {
        let (file, index_file) = (dir.open("numbers")?, dir.open("index")?);
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let (mut rest, mut numbers, mut applied) = (&bytes[..], Vec::new(), 0);
        while let Some(((index, more), after)) = first_commit(rest) {
            (applied, rest) = (index, after);
            numbers.extend(more);
        }
        let end = (bytes.len() - rest.len()) as u64;
        if !rest.is_empty() {
            // Otherwise a later write could complete a torn commit, or expose one behind it.
            file.set_len(end)?;
            file.sync_data()?;
        }
        let (bug, mut index) = (values.get().copied().unwrap_or_default(), [0; 8]);
        if bug == Bug::SyncsOnlyItsIndex && index_file.read_at(&mut index, 0)? == 8 {
            applied = u64::from_le_bytes(index);
        }
        let (numbers, uncommitted) = (Arc::new(Mutex::new(numbers)), Vec::new());
        Ok((Ledger { file, index_file, end, numbers, uncommitted, bug }, LogIndex(applied)))
    }
}

impl StoreMachine for Ledger {
    type Command = u64;
    /// The number's position.
    type Reply = u64;
    type View = Numbers;

    const SESSIONS: Sessions<u64> = Sessions::ON;

    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Ledger, LogIndex), StoreError> {
        Ledger::load(&context.values, dir)
    }

    fn apply(&mut self, number: u64) -> Result<u64, StoreError> {
        self.uncommitted.push(number);
        Ok((self.numbers.lock().unwrap().len() + self.uncommitted.len()) as u64)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        let early = (self.bug == Bug::CommitsIndexFirst).then_some(&[][..]);
        for numbers in early.into_iter().chain([&self.uncommitted[..]]) {
            let body = encode(&(index.0, numbers));
            self.file.write_at(
                &[&(body.len() as u32).to_le_bytes(), &body, &checksum(&body)],
                self.end,
            )?;
            self.end += body.len() as u64 + 12;
        }
        if self.bug == Bug::SyncsOnlyItsIndex {
            self.index_file.write_at(&[&index.0.to_le_bytes()], 0)?;
        }
        self.numbers.lock().unwrap().append(&mut self.uncommitted);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        match self.bug {
            Bug::SyncDoesNothing => Ok(()),
            Bug::SyncsOnlyItsIndex => Ok(self.index_file.sync_data()?),
            _ => Ok(self.file.sync_data()?),
        }
    }

    fn state_hash(&self) -> u64 {
        let numbers = self.numbers.lock().unwrap();
        numbers.iter().chain(&self.uncommitted).fold(1, |hash, it| hash.rotate_left(7) ^ it)
    }

    fn view(&self) -> Numbers {
        self.numbers.clone()
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        let (numbers, is_late) = (self.numbers.clone(), self.bug == Bug::SnapshotSeesLaterCommits);
        let count = if is_late { usize::MAX } else { numbers.lock().unwrap().len() };
        let record = move |at| numbers.lock().unwrap().get(at).map(|number| Ok(encode(number)));
        Ok(Box::new((0..count).map_while(record)))
    }

    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ok(Box::new(Ledger::load(values, dir)?.0))
    }
}

impl Restorer for Ledger {
    fn push(&mut self, record: &[u8]) -> Result<(), StoreError> {
        self.apply(decode(record)?).map(drop)
    }

    fn finish(mut self: Box<Self>, index: LogIndex) -> Result<(), StoreError> {
        self.commit(index)?;
        if self.bug == Bug::RestoreIsNotSynced { Ok(()) } else { self.sync() }
    }
}
