//! A store of the application's own, whose content shows the time of each command and each migration.

use super::ledger::{Ledger, Numbers};
use crate::isolation::lock;
use quorate_engine::{
    Context, LogIndex, OpenContext, Records, Restorer, Sessions, StoreDir, StoreError, StoreMachine,
};

/// The number that a migration appends, before its time.
const MIGRATED: u64 = u64::MAX;

pub struct TimedLedger<const VERSION: u32> {
    ledger: Ledger,
    now_ms: u64,
}

impl<const VERSION: u32> StoreMachine for TimedLedger<VERSION> {
    type Command = u64;
    type Reply = u64;
    type View = Numbers;

    const VERSION: u32 = VERSION;
    const USES_TIME: bool = true;
    const BATCHES: bool = true;
    const SESSIONS: Sessions<u64> = Sessions::ON;

    /// Checks `OpenContext::version`, by which a real store would choose its schema.
    fn open(context: &OpenContext, dir: &StoreDir) -> Result<(Self, LogIndex), StoreError> {
        let (ledger, index) = Ledger::open(context, dir)?;
        let version = 1 + u32::from(lock(&ledger.view()).contains(&MIGRATED));
        if version != context.version {
            return Err(format!(
                "a store of version {version} is opened as version {}",
                context.version
            )
            .into());
        }
        Ok((TimedLedger { ledger, now_ms: 0 }, index))
    }

    fn advance(&mut self, now_ms: u64) -> Result<(), StoreError> {
        self.now_ms = now_ms;
        Ok(())
    }

    fn apply(&mut self, digit: u64) -> Result<u64, StoreError> {
        self.ledger.apply(self.now_ms * 10 + digit)
    }

    fn migrate(&mut self, _: u32) -> Result<(), StoreError> {
        self.ledger.apply(MIGRATED)?;
        self.ledger.apply(self.now_ms).map(drop)
    }

    fn commit(&mut self, index: LogIndex) -> Result<(), StoreError> {
        self.ledger.commit(index)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.ledger.sync()
    }

    fn state_hash(&self) -> u64 {
        self.ledger.state_hash()
    }

    fn view(&self) -> Numbers {
        self.ledger.view()
    }

    fn snapshot(&mut self) -> Result<Records, StoreError> {
        self.ledger.snapshot()
    }

    fn restore(values: &Context, dir: &StoreDir) -> Result<Box<dyn Restorer>, StoreError> {
        Ledger::restore(values, dir)
    }
}
