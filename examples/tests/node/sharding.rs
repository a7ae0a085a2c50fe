//! Requests to groups on other members, commands between groups, and backups of all groups at one moment.

use crate::harness::*;
use crate::post::{Command, Counts, Post, ReadCounts};
use crate::{accounts, accounts_service, forwarder, simulated_accounts};
use futures_util::{StreamExt, future, stream};
use quorate_engine::{Config, Group, InMemory, Node, NodeId, RequestError, SessionId, Term};
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::mpsc;

type Member = Node<InMemory<Post>>;
type Shard = Group<InMemory<Post>>;

const TTL: Duration = Duration::from_secs(600);

fn configs(dir: &TempDir, members: usize) -> Vec<Config> {
    dir.configs(&Vec::from_iter((0..members).map(|_| free_url())))
}

async fn shard(node: &Member, name: &str) -> Shard {
    settle(async || node.group(name).await).await.unwrap()
}

async fn create(node: &Member, name: &str) -> Shard {
    settle(async || node.create_group(name).await).await.unwrap();
    shard(node, name).await
}

/// Creates a group on exactly these members, or moves it there.
async fn place(node: &Member, name: &str, members: &[NodeId]) {
    if node.group(name).await.is_err() {
        settle(async || node.create_placed_group(name, members.len() as u64).await).await.unwrap();
    }
    settle(async || node.pin_group(name, members).await).await.unwrap();

    WAIT.until_async("the group has moved", async || {
        let hosts = node.hosts(name).await.ok()?;
        (hosts.len() == members.len() && hosts.iter().all(|it| members.contains(&it.id)))
            .then_some(())
    })
    .await;
}

async fn counts(group: &Shard) -> Counts {
    settle(async || group.query(ReadCounts).await).await.unwrap()
}

async fn propose(group: &Shard, command: Command) -> u64 {
    settle(async || group.propose(command.clone()).await).await.unwrap()
}

async fn until_received(group: &Shard, from: &str, number: u64) -> Counts {
    let has_all = async || Some(counts(group).await).filter(|it| it.received_from(from) == number);
    WAIT.until_async(&format!("number {number} of {from} has arrived"), has_all).await
}

async fn until_outboxes_are_empty(node: &Member) {
    let is_empty =
        async || node.status().await.ok()?.groups.iter().all(|it| it.outbox == 0).then_some(());
    WAIT.until_async("the outboxes are empty", is_empty).await;
}

#[tokio::test]
async fn a_member_without_a_replica_serves_a_group_through_a_move_and_a_stop() {
    let dir = TempDir::new("routing");
    let mut nodes: Vec<Member> = start_all_of(&configs(&dir, 4)).await;
    let ids = Vec::from_iter(nodes.iter().map(Node::id));
    place(&nodes[0], "far", &ids[1..2]).await;

    let far = shard(&nodes[0], "far").await;
    assert_eq!(propose(&far, Command::receive("client", 1)).await, 1);
    assert!(matches!(far.read().await, Err(RequestError::NotHosted { .. })));
    let too_large =
        Command::Receive { from: "client".into(), number: 2, padding: " ".repeat(2 << 20) };
    assert_eq!(far.propose(too_large).await, Err(quorate_engine::Error::RequestTooLarge.into()));

    let session = settle(async || far.open_session(TTL).await).await.unwrap();
    let (last, is_done) = (Cell::new(1), Cell::new(false));
    let write = async {
        while !is_done.get() {
            let number = last.get() + 1;
            let once = async || {
                far.propose_once(session, number, Command::receive("client", number)).await
            };
            assert_eq!(settle(once).await, Ok(number));
            assert_eq!(counts(&far).await.received_from("client"), number);
            last.set(number);
        }
    };
    let disturb = async {
        place(&nodes[0], "far", &ids[..1]).await;
        place(&nodes[0], "far", &ids[1..]).await;
        nodes[1].shutdown().await.unwrap();
        is_done.set(true);
    };
    tokio::join!(write, disturb);

    let used = settle(async || far.propose_once(session, 1, Command::Mark(1)).await).await;
    assert_eq!(used, Err(RequestError::SequenceUsed { latest: last.get() }));
    assert_eq!(counts(&far).await.surprises, 0);

    settle(async || nodes[0].delete_group("far").await).await.unwrap();
    assert_eq!(far.query(ReadCounts).await, Err(quorate_engine::Error::GroupNotFound.into()));
    nodes.remove(1);
    stop_all(nodes).await;
}

async fn produce(
    log: &Shard,
    session: SessionId,
    commands: Vec<Command>,
) -> Result<(), RequestError> {
    let sends = (1..).zip(commands).map(|(sequence, command)| async move {
        loop {
            match log.propose_in_order(session, sequence, command.clone()).await {
                Err(error) if error.is_transient() => {
                    tokio::time::sleep(Duration::from_millis(100)).await
                }
                result => return result,
            }
        }
    });
    let mut replies = stream::iter(sends).buffered(256);
    while let Some(reply) = replies.next().await {
        reply?;
    }
    Ok(())
}

#[tokio::test]
async fn a_session_applies_its_commands_in_order_however_they_arrive() {
    let dir = TempDir::new("in-order");
    let nodes: Vec<Member> = start_all_of(&configs(&dir, 3)).await;
    place(&nodes[0], "log", &[nodes[1].id(), nodes[2].id()]).await;
    let handles = future::join_all(nodes.iter().map(|node| shard(node, "log"))).await;

    // Backwards, and through all members.
    let session = settle(async || handles[0].open_session(TTL).await).await.unwrap();
    let send = async |number: u64| {
        let (log, command) = (&handles[number as usize % 3], Command::receive("a", number));
        settle(async || log.propose_in_order(session, number, command.clone()).await).await
    };
    let replies = future::join_all((1..=6).rev().map(send)).await;
    assert_eq!(replies, [6, 5, 4, 3, 2, 1].map(Ok));

    assert_eq!(send(2).await, Ok(2));
    let other = handles[1].propose_in_order(session, 2, Command::Mark(2)).await;
    assert_eq!(other, Err(RequestError::SequenceUsed { latest: 6 }));

    let session = settle(async || handles[0].open_session(TTL).await).await.unwrap();
    let commands = (1..=1_000).map(|number| Command::receive("b", number)).collect();
    produce(&handles[0], session, commands).await.unwrap();
    let forgotten = handles[0].propose_in_order(session, 1, Command::receive("b", 1)).await;
    assert_eq!(forgotten, Err(RequestError::SequenceUsed { latest: 1_000 }));

    let counts = counts(&handles[0]).await;
    assert_eq!(
        (counts.received_from("a"), counts.received_from("b"), counts.surprises),
        (6, 1_000, 0)
    );
    stop_all(nodes).await;
}

async fn sweep(group: Shard, term: Term, events: &mpsc::UnboundedSender<(Option<NodeId>, Term)>) {
    // Closed once the task is dropped.
    let _running = events.clone();
    events.send((group.leader(), term)).unwrap();
    future::pending().await
}

#[tokio::test]
async fn a_task_follows_the_leader_to_a_member_that_had_no_replica() {
    let dir = TempDir::new("leading");
    let nodes: Vec<Member> = start_all_of(&configs(&dir, 2)).await;
    place(&nodes[0], "jobs", &[nodes[0].id()]).await;
    shard(&nodes[1], "jobs").await;

    let (events, mut started) = mpsc::unbounded_channel();
    let lead = async |node: &Member| {
        node.while_leading("jobs", |group, term| sweep(group, term, &events)).await?;
        Ok::<(), RequestError>(())
    };
    let operate = async {
        let (leader, first) = started.recv().await.unwrap();
        assert_eq!(leader, Some(nodes[0].id()));

        place(&nodes[0], "jobs", &[nodes[1].id()]).await;
        let second = loop {
            match started.recv().await.unwrap() {
                (leader, term) if leader == Some(nodes[1].id()) => break term,
                _ => {}
            }
        };
        assert!(second > first);
        WAIT.until_async("one task runs", async || (events.strong_count() == 2).then_some(()))
            .await;
        settle(async || nodes[0].delete_group("jobs").await).await.unwrap();
    };

    let (first, second, ()) = tokio::join!(lead(&nodes[0]), lead(&nodes[1]), operate);
    let deleted = Err(quorate_engine::Error::GroupNotFound.into());
    assert_eq!((first, second, events.strong_count()), (deleted.clone(), deleted, 1));
    stop_all(nodes).await;
}

#[tokio::test]
async fn a_full_outbox_refuses_commands_until_its_receiver_exists() {
    let dir = TempDir::new("outbox");
    let configs = configs(&dir, 1);
    let node: Member = start_all_of(&configs).await.remove(0);
    let sender = create(&node, "sender").await;
    assert_eq!(propose(&sender, Command::send("No Name")).await, 0);

    let mut sent = 0;
    let refusal = loop {
        match sender.propose(Command::Send { to: "late".into(), padding: 1 << 20 }).await {
            Ok(number) => sent = number,
            Err(error) => break error,
        }
        assert!(sent < 10, "the outbox has no limit");
    };
    assert_eq!(refusal, RequestError::OutboxFull { receiver: "late".into() });

    node.shutdown().await.unwrap();
    let node: Member = start_all_of(&configs).await.remove(0);
    let late = create(&node, "late").await;
    assert_eq!(until_received(&late, "sender", sent).await.surprises, 0);
    assert_eq!(propose(&shard(&node, "sender").await, Command::send("late")).await, sent + 1);
    stop_all([node]).await;
}

#[tokio::test]
async fn a_leader_warns_of_messages_that_wait_for_an_initial_member() {
    let dir = TempDir::new("held");
    let configs = configs(&dir, 3);
    let log = configs[0].data_dir.with_extension("log");
    let start = async |config: &Config| Member::start(config.clone()).await.unwrap();
    let mut nodes = future::join_all(configs[..2].iter().map(start)).await;
    let file = std::fs::File::create(&log).unwrap();
    tracing_subscriber::fmt().with_writer(file).init();

    let (sender, receiver) = (create(&nodes[0], "sender").await, create(&nodes[0], "b").await);
    let sent = propose(&sender, Command::send("b")).await;
    let text = "commands between groups wait until every initial member has started";
    let is_logged = async || std::fs::read_to_string(&log).unwrap().contains(text);
    WAIT.until_async("the warning is logged", is_logged).await;

    nodes.extend(start_all_of(&configs[2..]).await);
    until_received(&receiver, "sender", sent).await;
    stop_all(nodes).await;
}

#[tokio::test]
async fn messages_survive_the_replacement_of_either_group() {
    let dir = TempDir::new("replaced");
    let node: Member = start_all_of(&configs(&dir, 1)).await.remove(0);
    let (a_file, b_file) = (dir.0.join("a"), dir.0.join("b"));

    // The copy of the sender still has the first message.
    let a = create(&node, "a").await;
    propose(&a, Command::send("b")).await;
    a.export(&a_file).await.unwrap();
    let b = create(&node, "b").await;
    until_received(&b, "a", 1).await;

    node.replace_group("a", &a_file, "a").await.unwrap();
    let a = shard(&node, "a").await;
    propose(&a, Command::send("b")).await;
    assert_eq!(until_received(&b, "a", 2).await.surprises, 0);

    // The copy of the receiver lacks a message that the sender has forgotten.
    b.export(&b_file).await.unwrap();
    propose(&a, Command::send("b")).await;
    until_received(&b, "a", 3).await;
    until_outboxes_are_empty(&node).await;
    node.replace_group("b", &b_file, "b").await.unwrap();
    propose(&a, Command::send("b")).await;
    let b = shard(&node, "b").await;
    assert_eq!(until_received(&b, "a", 4).await.surprises, 1);

    // A new group of the same name counts from 1 again.
    node.delete_group("a").await.unwrap();
    propose(&create(&node, "a").await, Command::send("b")).await;
    until_received(&b, "a", 1).await;
    stop_all([node]).await;
}

async fn restore<M: quorate_dst::Machine>(
    dir: &TempDir,
    backup: &std::path::Path,
    name: &str,
) -> Node<M> {
    let url = [free_url()];
    let config = dir.config(name, &url[0], &url);
    Node::<M>::restore(&config, &[backup]).unwrap();
    start_all_of(&[config]).await.remove(0)
}

#[tokio::test]
async fn a_backup_under_load_has_no_effect_without_its_cause() {
    const NAMES: [&str; 4] = ["first", "second", "third", "fourth"];
    let dir = TempDir::new("cut");
    let nodes: Vec<Member> = start_all_of(&configs(&dir, 2)).await;
    let mut groups = Vec::new();
    for (at, name) in NAMES.into_iter().enumerate() {
        place(&nodes[0], name, &[nodes[at % 2].id()]).await;
        groups.push(shard(&nodes[1], name).await);
    }

    // Each number goes through the groups in turn, so none can have it before the previous one.
    let is_done = Cell::new(false);
    let mark = async {
        for number in (1..).take_while(|_| !is_done.get()) {
            for group in &groups {
                propose(group, Command::Mark(number)).await;
            }
        }
    };
    let send = async |(from, group): (usize, &Shard)| {
        while !is_done.get() {
            propose(group, Command::send(NAMES[(from + 1) % 4])).await;
        }
    };
    let file = dir.0.join("backup");
    let save = async {
        WAIT.until_async("the load runs", async || {
            (counts(&groups[3]).await.mark > 5).then_some(())
        })
        .await;
        nodes[0].backup(&file).await.unwrap();
        is_done.set(true);
    };
    tokio::join!(mark, future::join_all(groups.iter().enumerate().map(send)), save);
    stop_all(nodes).await;

    let node: Member = restore(&dir, &file, "restored").await;
    let groups = future::join_all(NAMES.map(|name| shard(&node, name))).await;
    let saved = future::join_all(groups.iter().map(counts)).await;
    let marks = Vec::from_iter(saved.iter().map(|it| it.mark));
    assert!(
        marks.is_sorted_by(|a, b| a >= b) && marks[0] <= marks[3] + 1 && marks[3] > 5,
        "{marks:?}"
    );

    for (from, to) in (0..4).map(|from| (from, (from + 1) % 4)) {
        let sent = saved[from].sent_to(NAMES[to]);
        assert_eq!(until_received(&groups[to], NAMES[from], sent).await.surprises, 0);
    }
    stop_all([node]).await;
}

#[tokio::test]
async fn the_accounts_keep_their_total_in_a_backup_under_load() {
    let dir = TempDir::new("accounts");
    let nodes: Vec<Node<InMemory<accounts::Accounts>>> = start_all_of(&configs(&dir, 4)).await;
    let open = async |node: &Node<_>| {
        let opened = async || accounts_service::Service::open(node).await.ok();
        WAIT.until_async("the shards exist", opened).await
    };
    let service = open(&nodes[0]).await;
    for account in 0..16 {
        WAIT.until_async("a read", async || service.answer(&format!("get {account}")).await.ok())
            .await;
        assert_eq!(service.answer(&format!("deposit {account} 1000")).await.unwrap(), 1_000);
    }

    let (transfers, is_done) = (Cell::new(0), Cell::new(false));
    let transfer = async |from: u64| {
        while !is_done.get() {
            let to = transfers.replace(transfers.get() + 1) % 16;
            _ = service.answer(&format!("transfer {from} {to} 3")).await;
        }
    };
    let file = dir.0.join("backup");
    let save = async {
        WAIT.until_async("the load runs", async || (transfers.get() > 200).then_some(())).await;
        nodes[1].backup(&file).await.unwrap();
        is_done.set(true);
    };
    tokio::join!(future::join_all((0..16).map(transfer)), save);
    stop_all(nodes).await;

    let configs = Vec::from_iter(configs(&dir, 3).into_iter().map(|mut config| {
        config.data_dir.push("restored");
        Node::<InMemory<accounts::Accounts>>::restore(&config, &[&file]).unwrap();
        config
    }));
    let nodes = start_all_of(&configs).await;
    let service = open(&nodes[0]).await;
    WAIT.until_async("all transfers have arrived", async || {
        let statuses = future::try_join_all(nodes.iter().map(Node::status)).await.ok()?;
        statuses.iter().flat_map(|it| &it.groups).all(|it| it.outbox == 0).then_some(())
    })
    .await;
    assert_eq!(
        WAIT.until_async("a total", async || service.answer("total").await.ok()).await,
        16_000
    );
    stop_all(nodes).await;
}

#[test]
fn the_simulated_accounts_keep_their_total() {
    let summary = simulated_accounts::simulation::<false>().seeds(0..6).run();
    assert!(summary.reached("managed/message-sent") > 0);
}

#[test]
fn the_simulator_finds_money_that_is_lost_between_groups() {
    let simulation =
        simulated_accounts::simulation::<true>().seeds(0..1).shrink_for(Duration::ZERO);
    let failure = simulation.check().unwrap_err().to_string();
    assert!(failure.contains("\"the total holds\" does not hold"), "{failure}");
}

#[test]
fn a_simulated_store_of_its_own_loses_no_message_in_a_crash() {
    forwarder::simulation().groups(3).seeds(0..6).run();
}
