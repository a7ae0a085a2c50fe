//! A `Server` without sockets or threads, for the simulator. Each client thread is a task of an `Io`,
//! and runs the same code for its connections and for a stop.

use super::{
    ClientThread, Inbound, RequestHandler, Server, ServerOptions, Serves, Spawner, Worker,
    accept_from,
};
use crate::api::rpc_table::Counters;
use quorate_engine::io::{Io, TaskHandle, TaskKind};
use quorate_engine::runtime::shared::lock;
use quorate_engine::tls::AcceptedConnection;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

impl Server {
    /// Like `start`, with one port, whose connections arrive from `port`. `make` also gets the spawner
    /// of the thread whose handler it builds.
    pub(crate) fn start_on<A: RequestHandler>(
        io: &Io,
        port: mpsc::Receiver<AcceptedConnection>,
        options: &ServerOptions,
        shards: &Arc<[Arc<Counters>]>,
        make: &dyn Fn(Arc<Counters>, Spawner) -> A,
    ) -> Server {
        let (workers, inboxes) = Worker::for_each(shards);
        let mut server = Server { threads: Vec::new(), stops: Vec::new(), addresses: Vec::new() };
        let mut port = Some(port);

        for ((counters, worker), inbox) in shards.iter().zip(&workers).zip(inboxes) {
            let tasks = TaskGroup::new(io);
            let answer = make(counters.clone(), tasks.spawner());
            let thread = ClientThread::new(answer, counters, worker, options, io.clock.clone());
            server.stops.push(thread.stop.clone());

            // Only the first thread accepts connections.
            let accepting = TaskGroup::new(io);
            if let Some(port) = port.take() {
                let to_inbound = |accepted| Inbound::Accepted(accepted, Serves::Everything);
                accepting.spawner().spawn(accept_from(port, to_inbound, workers.clone()));
                if let Some(tunnels) = thread.answer.tunnels() {
                    let task = accept_from(tunnels, Inbound::Member, workers.clone());
                    accepting.spawner().spawn(task);
                }
            }

            let (ending, ended) = oneshot::channel();
            let run = async move {
                tasks.spawner().spawn(thread.answer.beside());
                thread.serve_until_stopped(inbox, accepting, tasks.spawner()).await;
                drop(tasks);
                _ = ending.send(());
            };
            io.tasks.spawn("client", TaskKind::Shared, Box::pin(run));
            server.threads.push((None, ended));
        }
        server
    }
}

/// Tasks that are aborted when this value is dropped, like those of a thread's runtime.
struct TaskGroup {
    io: Io,
    /// `None` once the group is dropped.
    running: Arc<Mutex<Option<Vec<TaskHandle>>>>,
}

impl TaskGroup {
    fn new(io: &Io) -> TaskGroup {
        TaskGroup { io: io.clone(), running: Arc::new(Mutex::new(Some(Vec::new()))) }
    }

    fn spawner(&self) -> Spawner {
        let tasks = self.io.tasks.clone();
        let running = self.running.clone();
        Spawner::new(move |task| {
            if let Some(running) = &mut *lock(&running) {
                running.retain(|handle| !handle.is_finished());
                running.push(tasks.spawn("connection", TaskKind::Shared, task));
            }
        })
    }
}

impl Drop for TaskGroup {
    fn drop(&mut self) {
        let running = lock(&self.running).take();
        running.iter().flatten().for_each(TaskHandle::abort);
    }
}
