//! A thread that works on a value that the core task lends to it.

use crate::io::{TaskHandle, TaskKind, Tasks};
use crate::runtime::mailbox::Mailbox;
use std::sync::Arc;

/// The core task's end of a helper. The thread exits when this is dropped.
pub(super) struct Helper<T> {
    /// `None` tells the thread to exit.
    lent: Arc<Mailbox<Option<T>>>,
    returned: Arc<Mailbox<T>>,
    is_working: bool,
}

impl<T: Send + 'static> Helper<T> {
    /// Starts a thread that calls `work` on each value, and adds it to `handles`.
    pub fn spawn(
        tasks: &dyn Tasks,
        name: &'static str,
        handles: &mut Vec<TaskHandle>,
        work: impl Fn(&mut T) + Send + 'static,
    ) -> Helper<T> {
        let helper = Helper { lent: Arc::default(), returned: Arc::default(), is_working: false };
        let (lent, returned) = (helper.lent.clone(), helper.returned.clone());
        let run = async move {
            while let Some(mut value) = lent.first().await {
                work(&mut value);
                returned.send(value);
            }
        };
        handles.push(tasks.spawn(name, TaskKind::Dedicated, Box::pin(run)));
        helper
    }

    pub fn lend(&mut self, value: T) {
        assert!(!std::mem::replace(&mut self.is_working, true), "a helper gets a second value");
        self.lent.send(Some(value));
    }

    /// Waits for the lent value, if there is one.
    pub async fn take_back(&mut self) -> Option<T> {
        match std::mem::take(&mut self.is_working) {
            true => Some(self.returned.first().await),
            false => None,
        }
    }
}

impl<T> Drop for Helper<T> {
    fn drop(&mut self) {
        self.lent.send(None);
    }
}
