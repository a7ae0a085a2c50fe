use super::*;
use crate::io::tokio_backend::{self, TokioNet};
use crate::io::{Net, until};
use bytes::{Bytes, BytesMut};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{self, JoinHandle};
use tokio::sync::mpsc;

const PATIENCE: Duration = Duration::from_secs(30);

/// Three reading threads, and a lent future that reports what it reads and answers a question mark.
struct Rig {
    sender: TcpStream,
    /// The bytes of each read, which are empty at the end, and whether one of the threads made it.
    reads: mpsc::UnboundedReceiver<(BytesMut, bool)>,
    task: tokio::task::JoinHandle<()>,
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Rig {
    /// Returns `None` on the portable fallback.
    async fn start(silence: Duration) -> Option<Rig> {
        let (readers, each) = Readers::new(3)?;
        let mut listener = TokioNet.listen("127.0.0.1:0".into()).await.unwrap();
        let sender = TcpStream::connect(listener.local_addr()).unwrap();
        let mut connection = listener.accept().await.unwrap();

        let (report, reads) = mpsc::unbounded_channel();
        let clock = tokio_backend::io(Handle::current()).clock;
        let reading = async move {
            loop {
                let mut bytes = BytesMut::new();
                let read = connection.reader.read(&mut bytes);
                let Some(len) = until(&*clock, clock.now() + silence, read).await else { return };
                if bytes == "?" {
                    connection.writer.write_all(Bytes::from("!")).await.unwrap();
                }

                report.send((bytes, thread::current().name() == Some("reader"))).unwrap();
                if len.unwrap() == 0 {
                    return;
                }
            }
        };
        let task = tokio::spawn(async move { readers.lend(Box::pin(reading)).await });
        tokio::task::yield_now().await;

        let is_over = Arc::new(AtomicBool::new(false));
        let threads = each.into_iter().map(|reader| spawn(reader, is_over.clone())).collect();
        Some(Rig { sender, reads, task, is_over, threads })
    }

    async fn next_read(&mut self) -> (BytesMut, bool) {
        tokio::time::timeout(PATIENCE, self.reads.recv()).await.unwrap().unwrap()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

fn spawn(mut reader: Reader, is_over: Arc<AtomicBool>) -> JoinHandle<()> {
    let work = async move {
        while !is_over.load(Relaxed) {
            reader.block(std::future::pending(), Duration::from_millis(20));
            reader.read(false);
        }
    };
    thread::Builder::new().name("reader".into()).spawn(|| parked::run(Box::pin(work))).unwrap()
}

#[tokio::test]
async fn an_idle_thread_reads_and_answers() {
    let Some(mut rig) = Rig::start(PATIENCE).await else { return };

    rig.sender.write_all(b"?").unwrap();
    assert_eq!(rig.next_read().await, ("?".into(), true));

    let mut answer = [0];
    rig.sender.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"!");
}

#[tokio::test]
async fn a_long_stream_arrives_whole_and_so_does_its_end() {
    let Some(mut rig) = Rig::start(PATIENCE).await else { return };
    let sent: Vec<u8> = (0..3_000_001).map(|at| (at % 61) as u8).collect();

    let (mut sender, bytes) = (rig.sender.try_clone().unwrap(), sent.clone());
    thread::spawn(move || {
        sender.write_all(&bytes).unwrap();
        sender.shutdown(std::net::Shutdown::Write).unwrap();
    });

    let mut received = Vec::new();
    while let (bytes, _) = rig.next_read().await
        && !bytes.is_empty()
    {
        received.extend_from_slice(&bytes);
    }
    assert!(received == sent);
    (&mut rig.task).await.unwrap();
}

#[tokio::test]
async fn an_end_that_arrives_with_the_last_data_is_noticed() {
    let Some(mut rig) = Rig::start(PATIENCE).await else { return };

    // The cork keeps the data back, so that one segment carries both.
    rustix::net::sockopt::set_tcp_cork(&rig.sender, true).unwrap();
    rig.sender.write_all(b"last").unwrap();
    rig.sender.shutdown(std::net::Shutdown::Write).unwrap();

    assert_eq!(rig.next_read().await.0, "last");
    assert_eq!(rig.next_read().await.0, "");
}

#[tokio::test]
async fn a_timer_that_a_thread_has_set_wakes_the_task() {
    let Some(mut rig) = Rig::start(Duration::from_millis(300)).await else { return };

    rig.sender.write_all(b"once").unwrap();
    tokio::time::timeout(PATIENCE, &mut rig.task).await.unwrap().unwrap();
}

#[tokio::test]
async fn the_socket_closes_with_the_task() {
    let Some(mut rig) = Rig::start(PATIENCE).await else { return };

    rig.task.abort();
    assert!((&mut rig.task).await.unwrap_err().is_cancelled());
    assert_eq!(rig.sender.read(&mut [0]).unwrap(), 0);
}
