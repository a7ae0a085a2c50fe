//! Certificate chains, key files, subjects and TLS flags, given to etcd and to Quorate.

use super::pki::chains::{self, Chain, Form};
use super::pki::files;
use super::pki::probe::{self, Server};
use super::{Etcd, Outcome, Trial, compare, prng};
use crate::harness::quorate;
use quorate_requires::requires;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Number of generated inputs, each of which combines two entries of `chains::forms`.
const COMBINATIONS: usize = 150;

/// Runs `attempt` with the server binary of each etcd release and of Quorate.
pub fn on_servers<'a>(
    releases: impl IntoIterator<Item = &'a Etcd>,
    attempt: impl Fn(&Path) -> Result<String, String>,
) -> Trial {
    let outcome = |binary: &Path| attempt(binary).map_or_else(Outcome::Refused, Outcome::Accepted);
    let etcd = releases.into_iter().map(|release| outcome(&release.server)).collect();
    Trial { etcd, quorate: outcome(quorate()) }
}

/// The component that verifies a certificate chain.
#[derive(Clone, Copy, Debug)]
enum Verifier {
    ClientPort,
    PeerPort,
    Tool,
}

fn combinations(forms: &[Form]) -> Vec<Form> {
    let mut prng = prng();
    let mut pick = || forms[prng.below(forms.len() as u64) as usize].clone();
    let combine = |_| {
        let (first, second) = (pick(), pick());
        let name = format!("{} + {}", first.name, second.name);
        let change = Arc::new(move |chain: &mut Chain| {
            (first.change)(chain);
            (second.change)(chain);
        });
        Form { name, change, ..first }
    };
    (0..COMBINATIONS).map(combine).collect()
}

#[requires(etcd_35, openssl)]
#[test]
fn chains() {
    let releases = Etcd::releases();
    let table = chains::forms();
    let mut forms = Vec::new();
    let mut add = |form: &Form, verifier| {
        forms.push((format!("{verifier:?}: {}", form.name), (form.clone(), verifier)));
    };
    for form in &table {
        add(form, Verifier::ClientPort);
        add(form, Verifier::PeerPort);
        let chain = form.chain();
        if chain.allowed_hostname.is_none() && chain.revocations.is_none() {
            add(form, Verifier::Tool);
        }
    }
    combinations(&table).iter().for_each(|form| add(form, Verifier::ClientPort));

    compare("certificates", forms, 30, |(form, verifier)| {
        let chain = form.chain();
        let issued = chain.issue();
        let prefix = match verifier {
            Verifier::ClientPort => "",
            Verifier::PeerPort => "peer-",
            Verifier::Tool => return on_tools(&releases, &issued),
        };
        on_servers(&releases, |binary| Server::with_tls(binary, prefix).try_chain(&chain, &issued))
    });
}

fn on_tools(releases: &[Etcd], issued: &chains::Issued) -> Trial {
    let outcome = |tool: &dyn Fn(&str) -> Command| {
        let is_accepted = probe::tool_accepts(issued, |address, trusted| {
            let mut command = tool(address);
            command.arg("--cacert").arg(trusted);
            command
        });
        if is_accepted { Outcome::Accepted(String::new()) } else { Outcome::Refused(String::new()) }
    };
    let etcdctl = |release: &Etcd| {
        outcome(&|address| {
            let mut command = Command::new(release.tool("etcdctl"));
            command.env_clear().args(["--dial-timeout=30s", "--command-timeout=30s"]);
            command.arg(format!("--endpoints=https://{address}"));
            command
        })
    };
    Trial { etcd: releases.iter().map(etcdctl).collect(), quorate: outcome(&probe::ctl) }
}

#[requires(etcd_35, openssl)]
#[test]
fn key_files() {
    let releases = Etcd::releases();
    let forms = files::forms().into_iter().map(|form| (form.name.clone(), form)).collect();
    compare("key files", forms, 6, |form: &files::Form| {
        let files = form.files();
        on_servers(&releases, |binary| {
            let mut server = Server::with_tls(binary, "");
            server.try_files(&files).or_else(|error| {
                // Tell a refused CA file from a refused client by whether the server process keeps
                // running. The result of `openssl s_client` is not reliable for this, because with
                // TLS 1.3 it does not always notice that it was refused.
                let keeps_running = files.trusted.is_some()
                    && server.member.is_running()
                    && server.member.exits_within(Duration::from_secs(2)).is_none();
                if keeps_running { Ok("refuses the client".to_string()) } else { Err(error) }
            })
        })
    });
}

#[requires(etcd_35, openssl)]
#[test]
fn users() {
    let releases = Etcd::releases();
    let forms = files::subjects().into_iter().map(|(name, der, _)| (name.to_string(), der));
    compare("subjects", forms.collect(), 2, |subject: &Vec<u8>| {
        on_servers(&releases, |binary| Ok(Server::with_tls(binary, "").user_of(subject)))
    });
}

#[requires(etcd_35, openssl)]
#[test]
fn protocol_options() {
    let releases = Etcd::releases();
    // Each input is a server flag and options for `openssl s_client`.
    let forms = [
        ("--tls-min-version=TLS1.3", ""),
        ("--tls-max-version=TLS1.2", ""),
        ("--tls-min-version=TLS1.1", ""),
        ("--cipher-suites=TLS_AES_128_GCM_SHA256", ""),
        ("--cipher-suites=TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", ""),
        ("--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", ""),
        ("--cipher-suites=TLS_RSA_WITH_RC4_128_SHA,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", ""),
        ("--cipher-suites=NONSENSE", ""),
        ("", "-cipher ECDHE-ECDSA-AES128-SHA"),
        ("", "-groups P-521"),
        ("", "-groups P-384:P-256"),
        ("", "-groups X448"),
        ("", "-sigalgs ECDSA+SHA384"),
        ("", "-servername a_b.test"),
        ("", "-servername 127.0.0.1"),
    ];
    let forms = forms.map(|form| (format!("{}{}", form.0, form.1), form));
    compare("TLS options", forms.to_vec(), 3, |(flag, options)| {
        on_servers(&releases, |binary| {
            let mut server = Server::with_tls(binary, "");
            server.member.args.extend(flag.split_whitespace().map(str::to_string));
            server.start()?;
            server.openssl_versions(options).ok_or_else(|| "no handshake".to_string())
        })
    });
}
