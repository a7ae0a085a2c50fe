//! Members that share their port with clients, and replicas on members that the application chooses.

use crate::harness::*;
use crate::machine::Shard;
use quorate_engine::{Config, Connections, Error, Node, NodeId, RequestError};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const PEER: u8 = b'P';

fn dial_with_a_marker(config: &mut Config) -> Connections {
    let connections = Connections::new(|address| async move {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        stream.write_u8(PEER).await?;
        Ok(stream)
    });
    config.connections = Some(connections.clone());
    connections
}

async fn route(connections: Connections, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let remote = stream.peer_addr()?;
    match stream.read_u8().await? {
        PEER => connections.accept(stream, remote),
        first => serve_client(first, stream).await?,
    }
    Ok(())
}

async fn serve_client(first: u8, mut stream: TcpStream) -> io::Result<()> {
    stream.write_u8(first + 1).await
}

fn address(config: &Config) -> &str {
    config.url.trim_start_matches("http://")
}

#[tokio::test]
async fn members_and_clients_share_a_port() {
    let (dir, urls) = (TempDir::new("connections"), [(); 3].map(|()| free_url()));
    let mut configs = dir.configs(&urls[..2]);
    configs.push(dir.config("joins", &urls[2], &urls[..2]));
    for config in &mut configs {
        let connections = dial_with_a_marker(config);
        let listener = TcpListener::bind(address(config)).await.unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(route(connections.clone(), stream));
            }
        });
    }
    let mut nodes = start_all(&configs[..2]).await;
    put(nodes[0].default_group(), "key", "value").await;
    let mut client = TcpStream::connect(address(&configs[0])).await.unwrap();
    client.write_u8(1).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 2);

    nodes[1].shutdown().await.unwrap();
    nodes[1] = start(&configs[1]).await;
    settle(async || nodes[0].add_learner(&urls[2]).await).await.unwrap();
    let mut wrong = configs[2].clone();
    wrong.connections = configs[0].connections.clone();
    let error = Node::<Shard>::start(wrong).await.unwrap_err().to_string();
    assert!(error.contains("another member uses"), "{error}");
    nodes.push(start(&configs[2]).await);
    assert_eq!(get(nodes[2].default_group(), "key").await.unwrap(), "value");
    stop_all(nodes).await;
}

async fn hosts(node: &Node<Shard>) -> Vec<NodeId> {
    settle(async || node.hosts("placed").await).await.unwrap().iter().map(|it| it.id).collect()
}

#[tokio::test]
async fn replicas_follow_pins_and_zones() {
    let (dir, urls) = (TempDir::new("pins"), [(); 3].map(|()| free_url()));
    let mut nodes = start_all(&dir.configs(&urls)).await;
    nodes.sort_by_key(Node::id);
    let (node, ids) = (&nodes[0], [0, 1, 2].map(|at| nodes[at].id()));
    for (id, zone) in ids.into_iter().zip(["east", "east", "west"]) {
        settle(async || node.set_zone(id, zone).await).await.unwrap();
    }
    settle(async || node.create_placed_group("placed", 2).await).await.unwrap();
    let kept = settle(async || nodes[2].group("placed").await?.read_indexed().await).await.unwrap();
    assert!(!kept.is_detached());
    for (name, pins, error) in [
        ("default", &ids[..1], Error::GroupEverywhere),
        ("placed", &[], Error::BadReplicaCount),
        ("placed", &[NodeId(7)], Error::MemberNotFound),
    ] {
        assert_eq!(
            settle(async || node.pin_group(name, pins).await).await,
            Err(RequestError::Engine(error))
        );
    }
    settle(async || node.pin_group("placed", &ids[..2]).await).await.unwrap();
    WAIT.until_async("the replica has left", async || kept.is_detached()).await;
    assert_eq!(hosts(node).await, ids[..2]);
    settle(async || node.set_replicas("placed", 2).await).await.unwrap();
    WAIT.until_async("both zones have one", async || hosts(node).await.contains(&ids[2])).await;
    stop_all(nodes).await;
}
