//! Tests that every entry point of SECURITY.md's table checks the same rights, for as long as it is open.

mod client;
mod credentials;
mod domains;
mod peer_listener;
mod revocation;
mod settings;
mod tenants;

use crate::harness::{Cluster, CommandOutput, Member, free_port};
use crate::keyspaces::tool;
use client::Connection;
use quorate_test_support::ca::{CertificateAuthority, Pair, Subject};
use std::path::PathBuf;

/// A cluster whose first member has every kind of listener. Its usual client URL has no TLS, so that
/// the tests can prepare it without a certificate.
struct Site {
    cluster: Cluster,
    authority: CertificateAuthority,
    /// The client listener that requires a certificate.
    secure: String,
    /// The listener of the keyspace `team`, which requires one too.
    team: String,
    metrics: String,
    trusted_file: PathBuf,
    crl_file: PathBuf,
}

impl Site {
    fn prepare(name: &str, members: usize, flags: &[&str]) -> Site {
        let mut cluster = Cluster::prepare(name, members, &[flags, &["--bcrypt-cost=4"]].concat());
        let dir = cluster.dir.path().to_path_buf();

        let authority = CertificateAuthority::new(&dir, "house");
        let server = authority.issue(&Subject::new("server", 1));
        let (trusted_file, crl_file) = (dir.join("trusted.pem"), dir.join("revoked.crl"));
        std::fs::copy(&authority.file, &trusted_file).expect("copied");
        std::fs::write(&crl_file, authority.revoke(&[])).expect("written");

        let [secure, team, metrics] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
        let first = &mut cluster.members[0];
        let urls = format!("http://{},https://{secure}", first.client());
        first.set_flag("--listen-client-urls", &urls);
        first.args.extend([
            format!("--listen-keyspace-urls=team=https://{team}"),
            format!("--listen-metrics-urls=http://{metrics}"),
            format!("--cert-file={}", server.certificate.display()),
            format!("--key-file={}", server.key.display()),
            format!("--trusted-ca-file={}", trusted_file.display()),
            format!("--client-crl-file={}", crl_file.display()),
        ]);

        Site { cluster, authority, secure, team, metrics, trusted_file, crl_file }
    }

    fn start(mut self) -> Site {
        self.cluster.members.iter_mut().for_each(Member::start);
        self.cluster.wait_ready();
        self
    }

    fn first(&self) -> &Member {
        &self.cluster.members[0]
    }

    fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.first().peer_port)
    }

    fn issue(&self, name: &str, serial: u64) -> Pair {
        self.authority.issue(&Subject::new(name, serial))
    }

    async fn connect(&self, address: &str, own: &Pair) -> Connection {
        Connection::secure(address, &self.authority.file, own).await
    }

    /// Runs `quoratectl` with a certificate.
    fn ctl(&self, address: &str, own: &Pair, args: &[&str]) -> CommandOutput {
        let flags = [
            format!("--endpoints=https://{address}"),
            format!("--cacert={}", self.authority.file.display()),
            format!("--cert={}", own.certificate.display()),
            format!("--key={}", own.key.display()),
        ];
        tool("quoratectl", &[&flags.each_ref().map(String::as_str)[..], args].concat())
    }
}
