//! Sessions, time, and waiting for changes.

use crate::harness::*;
use crate::queue::Reply;
use crate::queue::v1::{Command, Queue};
use quorate_engine::{Error, Group, InMemory, LogIndex, RequestError, SessionId};
use std::time::Duration;

pub type Jobs = Group<InMemory<Queue>>;

const HOUR: Duration = Duration::from_secs(3_600);

pub async fn propose_once(
    jobs: &Jobs,
    session: SessionId,
    sequence: u64,
    command: Command,
) -> Result<Reply, RequestError> {
    loop {
        match jobs.propose_once(session, sequence, command.clone()).await {
            Err(error) if error.is_transient() => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}

async fn wait_for_job(jobs: &Jobs) -> Result<(), RequestError> {
    let mut watch = jobs.watch();
    while jobs.stale_read().await?.read(|queue| queue.jobs.len() == queue.leases.len()) {
        watch.changed().await?;
    }
    Ok(())
}

async fn follow(jobs: &Jobs, seen: &mut Vec<Command>, count: usize) -> Result<(), RequestError> {
    let index = jobs.read().await?.read_indexed(|_queue, index| index);
    let mut commands = jobs.commands_after(index);
    while seen.len() < count {
        let (_index, command) = commands.next().await?;
        seen.push(command);
    }
    Ok(())
}

fn push(job: &str) -> Command {
    Command::Push(job.into())
}

async fn open_session(jobs: &Jobs, ttl: Duration) -> SessionId {
    settle(async || jobs.open_session(ttl).await).await.unwrap()
}

#[tokio::test]
async fn a_session_applies_a_command_once_through_any_member_until_it_expires() {
    let (dir, urls) = (TempDir::new("sessions"), [(); 3].map(|()| free_url()));
    let nodes = start_all_of::<InMemory<Queue>>(&dir.configs(&urls)).await;
    let [a, b, c] = [0, 1, 2].map(|at| nodes[at].default_group());
    let session = open_session(a, HOUR).await;
    for jobs in [a, b, c] {
        assert_eq!(propose_once(jobs, session, 1, push("x")).await, Ok(Reply::Pushed(1)));
    }
    assert_eq!(propose_once(b, session, 5, push("y")).await, Ok(Reply::Pushed(2)));
    let used = Err(RequestError::SequenceUsed { latest: 5 });
    assert_eq!(propose_once(c, session, 1, push("x")).await, used);
    assert_eq!(propose_once(c, session, 5, push("another")).await, used);
    let mut commands = c.commands_after(LogIndex::ZERO);
    assert_eq!(commands.next().await.unwrap().1, push("x"));
    assert_eq!(commands.next().await.unwrap().1, push("y"), "the retries are left out");

    // No client sends anything, so only the leader's timer can advance the time.
    let brief = open_session(a, Duration::from_secs(1)).await;
    let opened_ms = settle(async || a.read_indexed().await).await.unwrap().time_ms();
    WAIT.until_async("the session expires", async || {
        (a.stale_read_indexed().await.ok()?.time_ms() > opened_ms).then_some(())
    })
    .await;
    assert_eq!(propose_once(a, brief, 1, push("z")).await, Err(RequestError::SessionExpired));

    stop_all(nodes).await;
    let nodes = start_all_of::<InMemory<Queue>>(&dir.configs(&urls)).await;
    let jobs = nodes[0].default_group();
    assert_eq!(propose_once(jobs, session, 5, push("y")).await, Ok(Reply::Pushed(2)));
    stop_all(nodes).await;
}

#[tokio::test]
async fn a_watch_sees_commands_timeouts_and_the_end_of_an_evicted_group() {
    let (dir, urls) = (TempDir::new("watch"), [free_url()]);
    let mut configs = dir.configs(&urls);
    configs[0].evict_after = Duration::from_millis(10);
    let node = start_all_of::<InMemory<Queue>>(&configs).await.remove(0);
    settle(async || node.create_group("jobs").await).await.unwrap();
    let jobs = settle(async || node.group("jobs").await).await.unwrap();
    let (session, mut seen) = (open_session(&jobs, HOUR).await, Vec::new());
    let claim = Command::Claim { lease_ms: 2_500 };
    let produce = async {
        // Long enough for a checkpoint and an eviction.
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        propose_once(&jobs, session, 1, push("x")).await.unwrap();
    };
    let consume = async {
        wait_for_job(&jobs).await.unwrap();
        propose_once(&jobs, open_session(&jobs, HOUR).await, 1, claim.clone()).await.unwrap()
    };
    let (followed, (), claimed) = tokio::join!(follow(&jobs, &mut seen, 2), produce, consume);
    assert_eq!(followed, Ok(()));
    assert_eq!((seen, claimed), (vec![push("x"), claim], Reply::Claimed(Some((1, "x".into())))));
    // The lease ends without any command.
    wait_for_job(&jobs).await.unwrap();

    // A read after a change sees that change.
    let mut watch = jobs.watch();
    for sequence in 2..100 {
        let read = async { (watch.changed().await, jobs.stale_read_indexed().await) };
        let ((index, view), _) =
            tokio::join!(read, propose_once(&jobs, session, sequence, push("")));
        assert!(view.unwrap().index() >= index.unwrap());
    }
    let ended = async { while watch.changed().await.is_ok() {} };
    assert_eq!(tokio::join!(ended, node.delete_group("jobs")).1, Ok(()));
    assert_eq!(watch.changed().await, Err(Error::GroupNotFound.into()));

    let mut watch = node.default_group().watch();
    let ended = async { while watch.changed().await.is_ok() {} };
    tokio::join!(ended, node.shutdown()).1.unwrap();
    assert_eq!(watch.changed().await, Err(Error::Stopped.into()));
}

#[tokio::test]
async fn a_kept_view_says_when_it_is_detached_and_the_retained_log_has_a_size() {
    let (dir, urls) = (TempDir::new("kept"), [free_url()]);
    let mut configs = dir.configs(&urls);
    configs[0].evict_after = Duration::from_millis(500);
    configs[0].log_retention_bytes = 100_000;
    let node = start_all_of::<InMemory<Queue>>(&configs).await.remove(0);
    settle(async || node.create_group("jobs").await).await.unwrap();
    let jobs = settle(async || node.group("jobs").await).await.unwrap();
    let job = push(&"x".repeat(20_000));
    for _ in 0..20 {
        settle(async || jobs.propose(job.clone()).await).await.unwrap();
    }
    let kept = settle(async || jobs.read().await).await.unwrap();
    assert!(!node.stale_read().await.unwrap().is_detached());
    WAIT.until_async("the group is evicted", async || kept.is_detached()).await;
    let last = kept.read_indexed(|_, index| index.0);
    let is_trimmed =
        async || (node.status().await.ok()?.groups[1].trimmed.0 >= last - 5).then_some(());
    WAIT.until_async("the log is trimmed", is_trimmed).await;
    assert_eq!(jobs.commands_after(LogIndex(last - 3)).next().await.unwrap().1, job);
    stop_all([node]).await;
}
