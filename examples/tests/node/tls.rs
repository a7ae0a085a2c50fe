//! Mutual TLS between members.

use crate::harness::*;
use crate::machine::Shard;
use quorate_engine::{Node, PeerTls, StartError};
use quorate_test_support::ca::{CertificateAuthority, Subject};
use std::net::SocketAddr;

/// Creates a CA called `name`, and one certificate from it that is valid for all of `hosts`.
fn issue(dir: &TempDir, name: &str, hosts: &[String]) -> PeerTls {
    let ca = CertificateAuthority::new(&dir.0, name);
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let pair = ca.issue(&Subject { hosts: &hosts, ..Subject::new(&format!("{name}-member"), 1) });
    PeerTls { cert_file: pair.certificate, key_file: pair.key, ca_file: ca.file }
}

/// Returns the hosts that a certificate for members at `addresses` must name.
fn hosts_of(addresses: &[SocketAddr]) -> Vec<String> {
    let mut hosts = Vec::from_iter(addresses.iter().map(|address| address.ip().to_string()));
    // Outgoing loopback connections come from this address.
    hosts.push("127.0.0.1".into());
    hosts
}

#[tokio::test]
async fn members_replicate_over_tls_and_refuse_another_ca() {
    let (dir, addresses) = (TempDir::new("tls"), [free_address(), free_address(), free_address()]);
    let urls = addresses.map(|address| format!("https://{address}"));
    let hosts = hosts_of(&addresses);
    let (trusted, other) = (issue(&dir, "trusted", &hosts), issue(&dir, "other", &hosts));
    let mut configs = dir.configs(&urls[..2]);
    configs.iter_mut().for_each(|config| config.tls = Some(trusted.clone()));
    let mut nodes = start_all(&configs).await;
    put(&group(&nodes[0], "default").await, "key", "value").await;
    assert_eq!(get(&group(&nodes[1], "default").await, "key").await.unwrap(), "value");

    // The joining member trusts the cluster's CA, but its own certificate is from another one.
    let _ = settle(async || nodes[0].add_learner(&urls[2]).await).await;
    let mut joining = dir.config("joining", &urls[2], &urls[..2]);
    joining.tls = Some(PeerTls { ca_file: trusted.ca_file.clone(), ..other });
    let refused = Node::<Shard>::start(joining.clone()).await.unwrap_err();
    assert!(matches!(&refused, StartError::Join(why) if why.contains("no peer")), "{refused}");

    joining.tls = Some(trusted);
    nodes.push(start(&joining).await);
    assert_eq!(get(&group(&nodes[2], "default").await, "key").await.unwrap(), "value");
    stop_all(nodes).await;
}

#[tokio::test]
async fn a_group_is_recovered_over_tls() {
    let (dir, addresses) = (TempDir::new("tls-recovery"), [(); 3].map(|()| free_address()));
    let mut configs = dir.configs(&addresses.map(|address| format!("https://{address}")));
    let tls = issue(&dir, "trusted", &hosts_of(&addresses));
    configs.iter_mut().for_each(|config| config.tls = Some(tls.clone()));
    let nodes = start_all(&configs).await;
    settle(async || nodes[0].create_group("orders").await).await.unwrap();
    put(&group(&nodes[0], "orders").await, "key", "value").await;

    let (orders, file) = (group(&nodes[1], "orders").await, dir.0.join("orders.backup"));
    settle(async || orders.discard_replica().await).await.unwrap();
    assert_eq!(get(&orders, "key").await.unwrap(), "value");

    orders.export(&file).await.unwrap();
    nodes[1].import_group("copy", &file, "orders").await.unwrap();
    for node in &nodes {
        assert_eq!(get(&group(node, "copy").await, "key").await.unwrap(), "value");
    }
    stop_all(nodes).await;
}
