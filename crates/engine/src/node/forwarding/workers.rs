//! Threads for other members' calls that run the application's code or read the disk. Neither may delay
//! the runtime that sends this member's heartbeats.

use crate::io::{Io, TaskKind};
use crate::types::Error;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, mpsc, oneshot};

type Job = Box<dyn FnOnce() + Send>;

/// The threads start with the first job, and end when this is dropped.
pub(super) struct Workers {
    count: usize,
    jobs: OnceLock<mpsc::UnboundedSender<Job>>,
}

impl Workers {
    pub fn new(count: usize) -> Workers {
        Workers { count, jobs: OnceLock::new() }
    }

    /// The caller must limit the number of jobs that wait.
    pub async fn run<T: Send + 'static>(
        &self,
        io: &Io,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                _ = sender.send(work());
            }
        };

        _ = self.jobs.get_or_init(|| self.start(io)).send(Box::new(job));
        receiver.await.map_err(|_| Error::TooManyRequests)
    }

    fn start(&self, io: &Io) -> mpsc::UnboundedSender<Job> {
        let (jobs, queue) = mpsc::unbounded_channel::<Job>();
        let queue = Arc::new(Mutex::new(queue));

        for _ in 0..self.count {
            let queue = queue.clone();
            let task = async move {
                loop {
                    let Some(job) = queue.lock().await.recv().await else { return };
                    job();
                }
            };
            io.tasks.spawn("forwarded", TaskKind::Dedicated, Box::pin(task));
        }
        jobs
    }
}
