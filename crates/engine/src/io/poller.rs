//! One thread's set of sockets to wait for, on Linux's `epoll`.
//!
//! A socket can be in several such sets. Its data then wakes only one of the threads that are waiting, which
//! no other system offers.

#[cfg(target_os = "linux")]
pub(super) use linux::Poller;
#[cfg(not(target_os = "linux"))]
pub(super) use portable::Poller;

#[cfg(target_os = "linux")]
mod linux {
    use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
    use rustix::event::{EventfdFlags, Timespec, eventfd};
    use std::io;
    use std::mem::MaybeUninit;
    use std::os::fd::{BorrowedFd, OwnedFd};
    use std::time::Duration;

    const INTERRUPT_KEY: u64 = u64::MAX;
    /// A member has one socket for each peer. The next wait returns any further events.
    const EVENTS_MAX: usize = 32;

    pub struct Poller {
        epoll: OwnedFd,
        interrupt: OwnedFd,
    }

    impl Poller {
        pub fn new() -> io::Result<Poller> {
            if !crate::io::platform::uses_linux_calls() {
                return Err(io::ErrorKind::Unsupported.into());
            }

            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            let interrupt = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
            // Each write is an edge, so the counter need never be read.
            let flags = EventFlags::IN | EventFlags::ET;
            epoll::add(&epoll, &interrupt, EventData::new_u64(INTERRUPT_KEY), flags)?;
            Ok(Poller { epoll, interrupt })
        }

        /// Adds a socket, which stays in the set until it is closed. Its end wakes all threads.
        pub fn add(&self, socket: BorrowedFd<'_>, key: u64) -> io::Result<()> {
            let flags = EventFlags::IN | EventFlags::ET | EventFlags::EXCLUSIVE;
            Ok(epoll::add(&self.epoll, socket, EventData::new_u64(key), flags)?)
        }

        /// Waits for new data or an interrupt, and appends the keys of the sockets that have data.
        pub fn wait(&self, timeout: Duration, keys: &mut Vec<u64>) {
            let timeout = Timespec::try_from(timeout).expect("the timeout is at most a tick");
            let mut events = [MaybeUninit::<Event>::uninit(); EVENTS_MAX];

            match epoll::wait(&self.epoll, &mut events, Some(&timeout)) {
                Ok((events, _)) => {
                    let reported = events.iter().map(|event| event.data.u64());
                    keys.extend(reported.filter(|key| *key != INTERRUPT_KEY));
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => panic!("epoll_wait has failed: {error}"),
            }
        }

        /// Ends the running wait, or else the next one.
        pub fn interrupt(&self) {
            let written = rustix::io::write(&self.interrupt, &1u64.to_ne_bytes());
            written.expect("the counter has 64 bits");
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod portable {
    use std::io;
    use std::os::fd::BorrowedFd;
    use std::time::Duration;

    pub enum Poller {}

    impl Poller {
        pub fn new() -> io::Result<Poller> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn add(&self, _socket: BorrowedFd<'_>, _key: u64) -> io::Result<()> {
            match *self {}
        }

        pub fn wait(&self, _timeout: Duration, _keys: &mut Vec<u64>) {
            match *self {}
        }

        pub fn interrupt(&self) {
            match *self {}
        }
    }
}
