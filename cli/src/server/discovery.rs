//! Discovers the initial members when `--initial-cluster` is not given: from DNS SRV records
//! (`--discovery-srv`), or from a running etcd in which every member registers
//! (`--discovery-endpoints`).
//!
//! Only a member without data runs discovery. The result replaces `--initial-cluster`, and no other
//! code depends on where the list came from. The records and keys have etcd's format, so both etcd
//! and Quorate members can read them.

use super::config::discovery::Discovery;
use super::config::{Config, parse_cluster};
use crate::client::connection::Connection;
use crate::client::text;
use crate::common::dns_srv::{records, resolver};
use hickory_resolver::TokioResolver;
use quorate::api::proto::etcdserverpb::kv_client::KvClient;
use quorate::api::proto::etcdserverpb::request_op::Request;
use quorate::api::proto::etcdserverpb::response_op::Response;
use quorate::api::proto::{etcdserverpb as pb, mvccpb};
use quorate::startup::{InitialMember, Names, joined};
use quorate_engine::cluster::membership;
use quorate_engine::io::Io;
use quorate_engine::types::url::Url;
use std::borrow::Cow;
use std::time::Duration;

/// Interval between polls for newly registered members, and between retries when the discovery
/// service does not respond. It begins once a request has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns `config` with the discovered members as its `initial_cluster`, or unchanged if discovery
/// is not configured. Called only for a member that has no data yet.
pub async fn discover_members<'a>(config: &'a Config, io: &Io) -> Result<Cow<'a, Config>, String> {
    let Some(discovery) = &config.discovery else { return Ok(Cow::Borrowed(config)) };
    let found = match discovery {
        Discovery::Dns { domain, service } => {
            discover_by_dns(config, &resolver()?, domain, service, io).await?
        }
        Discovery::Registry { connection, token } => {
            Registry { connection, token, io }.join(config).await?
        }
    };

    for member in &found {
        tracing::info!(
            node = member.name,
            urls = joined(&member.peer_urls),
            "discovered an initial member"
        );
    }
    Ok(Cow::Owned(Config { initial_cluster: found, ..config.clone() }))
}

async fn discover_by_dns(
    config: &Config,
    resolver: &TokioResolver,
    domain: &str,
    service: &str,
    io: &Io,
) -> Result<Vec<InitialMember>, String> {
    let urls = records(resolver, "etcd-server", domain, service).await?;

    let mut names = Names::default();
    names.learn(urls.iter().chain(&config.advertise_peer_urls).collect(), io).await;
    let is_own = |url: &Url| {
        let url = std::slice::from_ref(url);
        config.advertise_peer_urls.iter().any(|own| names.same(url, std::slice::from_ref(own)))
    };
    if !urls.iter().any(is_own) {
        return Err(format!(
            "cannot find local etcd member \"{}\" in SRV records: the records list {}, but \
             --initial-advertise-peer-urls={}",
            config.name,
            joined(&urls),
            joined(&config.advertise_peer_urls)
        ));
    }

    // SRV records carry no member names, so the other members are named after their `host:port`.
    let name = |url: &Url| if is_own(url) { config.name.clone() } else { url.authority() };
    Ok(urls
        .iter()
        .map(|url| InitialMember { name: name(url), peer_urls: vec![url.clone()] })
        .collect())
}

/// A client of the etcd discovery service. Each member writes `name=URL` under its member ID. The
/// first N members to register form the cluster, where N is the value of the key `_config/size`.
struct Registry<'a> {
    connection: &'a Connection,
    token: &'a str,
    io: &'a Io,
}

impl Registry<'_> {
    async fn join(&self, config: &Config) -> Result<Vec<InitialMember>, String> {
        let prefix = format!("/_etcd/registry/{}", self.token);
        let size = self.cluster_size(&prefix).await?;

        let urls: Vec<String> = config.advertise_peer_urls.iter().map(Url::to_string).collect();
        let id = membership::member_id(&urls, self.token, None);
        let own_key = format!("{prefix}/members/{:x}", id.0);
        let own =
            urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");

        let mut has_logged = false;
        loop {
            // '0' is the byte after '/', so this range covers all keys under `members/`.
            let mut found =
                self.read(&format!("{prefix}/members/"), &format!("{prefix}/members0")).await;
            found.sort_by_key(|pair| pair.create_revision);
            found.truncate(size);

            let is_registered = found.iter().any(|pair| pair.key == own_key.as_bytes());
            if !is_registered {
                if found.len() == size {
                    return Err(format!(
                        "discovery: cluster is full: {size} other members have already registered \
                         under the discovery prefix {prefix}"
                    ));
                }
                self.write(&own_key, &own).await;
                continue;
            }

            if found.len() == size {
                let texts = found.iter().map(|pair| String::from_utf8_lossy(&pair.value));
                let all = texts.collect::<Vec<_>>().join(",");
                return parse_cluster(&all)
                    .map_err(|error| format!("discovery: invalid peer URL: {error}"));
            }

            if !has_logged {
                has_logged = true;
                tracing::info!(
                    size,
                    "found-peers" = found.len(),
                    "waiting for peers from discovery service"
                );
            }
            self.wait().await;
        }
    }

    async fn cluster_size(&self, prefix: &str) -> Result<usize, String> {
        let size_key = format!("{prefix}/_config/size");
        let found = self.read(&size_key, "").await;
        let size = found.first().ok_or_else(|| {
            format!(
                "discovery: size key not found: write the number of initial members to the key \
                 {size_key} in the discovery service"
            )
        })?;

        let size = std::str::from_utf8(&size.value).ok().and_then(|text| text.trim().parse().ok());
        size.filter(|size| *size > 0).ok_or_else(|| {
            format!(
                "discovery: size key is bad: {size_key} must hold the number of initial members \
                 (at least 1)"
            )
        })
    }

    async fn read(&self, key: &str, range_end: &str) -> Vec<mvccpb::KeyValue> {
        let key = key.to_string().into();
        let range_end = range_end.to_string().into();
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        match self.send(Request::RequestRange(range)).await {
            Some(Response::ResponseRange(response)) => response.kvs,
            _ => Vec::new(),
        }
    }

    async fn write(&self, key: &str, value: &str) {
        let key = key.to_string().into();
        let value = value.to_string().into();
        self.send(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })).await;
    }

    /// Sends a request to each endpoint in turn until one responds. Retries forever, because the
    /// new cluster may start before its discovery service.
    async fn send(&self, request: Request) -> Option<Response> {
        let success = vec![pb::RequestOp { request: Some(request) }];
        let txn = pb::TxnRequest { success, ..Default::default() };

        let mut last_error = String::new();
        loop {
            for endpoint in &self.connection.endpoints {
                let answer = match self.connection.channel(endpoint).await {
                    Ok(channel) => KvClient::new(channel).txn(txn.clone()).await.map_err(text),
                    Err(failure) => Err(failure.text),
                };
                match answer {
                    Ok(answer) => return answer.into_inner().responses.pop()?.response,
                    Err(error) if error != last_error => {
                        tracing::warn!(endpoint, error, "retry connecting to discovery service");
                        last_error = error;
                    }
                    Err(_) => {}
                }
            }
            self.wait().await;
        }
    }

    async fn wait(&self) {
        self.io.clock.sleep_until(self.io.clock.now() + POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::config::tests::config;
    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
    use hickory_resolver::proto::rr::{Name, RData, Record, rdata::SRV};
    use quorate_engine::io::tokio_backend;
    use std::net::{IpAddr, Ipv4Addr, UdpSocket};

    /// Starts a DNS server with two SRV records for `_etcd-server-one._tcp.example.com`, and
    /// returns its port.
    fn name_server() -> u16 {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let port = socket.local_addr().expect("it has one").port();
        std::thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut bytes) {
                let request = Message::from_vec(&bytes[..len]).expect("a question");
                let query = request.queries[0].clone();
                let mut response = Message::response(request.metadata.id, OpCode::Query);
                match query.name().to_utf8() == "_etcd-server-one._tcp.example.com." {
                    true => {
                        for port in [2381, 2380] {
                            let host = Name::from_ascii("localhost.").expect("a name");
                            let srv = RData::SRV(SRV::new(0, 0, port, host));
                            response.add_answer(Record::from_rdata(query.name().clone(), 1, srv));
                        }
                    }
                    false => response.metadata.response_code = ResponseCode::NXDomain,
                }
                response.add_query(query);
                socket.send_to(&response.to_vec().expect("it fits"), from).expect("sent");
            }
        });
        port
    }

    #[tokio::test]
    async fn the_domain_names_the_first_members() {
        let mut connection = ConnectionConfig::udp();
        connection.port = name_server();
        let server = NameServerConfig::new(IpAddr::V4(Ipv4Addr::LOCALHOST), true, vec![connection]);
        let servers = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let provider = TokioRuntimeProvider::default();
        let resolver =
            TokioResolver::builder_with_config(servers, provider).build().expect("valid");
        let io = tokio_backend::io(tokio::runtime::Handle::current());
        let args = ["--name=me", "--discovery-srv=example.com", "--discovery-srv-name=one"];
        let found = async |more: &[&str], service| {
            let config = config(&[&args[..], more].concat()).expect("valid");
            discover_by_dns(&config, &resolver, "example.com", service, &io).await
        };
        let advertise = "--initial-advertise-peer-urls=http://127.0.0.1:2381";
        let members = found(&[advertise], "one").await.expect("there are records");
        let names: Vec<(&str, String)> =
            members.iter().map(|m| (m.name.as_str(), joined(&m.peer_urls))).collect();
        let (other, own) = ("http://localhost:2380", "http://localhost:2381");
        assert_eq!(names, [("localhost:2380", other.to_owned()), ("me", own.to_owned())]);
        let unlisted = found(&["--initial-advertise-peer-urls=http://127.0.0.1:7"], "one").await;
        let error = unlisted.expect_err("nobody is there");
        assert!(error.contains("cannot find local etcd member \"me\" in SRV records"), "{error}");
        let error = found(&[advertise], "").await.expect_err("no records");
        assert!(error.contains("querying DNS SRV records for _etcd-server-ssl._tcp"), "{error}");
    }

    #[test]
    fn bootstrap_and_discovery_flags_are_exclusive() {
        let both = ["--discovery-srv=a", "--initial-cluster=default=http://localhost:2380"];
        let error = |args: &[&str]| config(args).expect_err("wrong").to_string();
        assert!(error(&both).contains("multiple discovery"));
        let half = error(&["--discovery-token=t"]);
        assert!(half.contains("both --discovery-token and --discovery-endpoints"));
        let whole = ["--discovery-token=t", "--discovery-endpoints=http://a:1,http://b:1"];
        let config = config(&whole).expect("valid");
        // The discovery token replaces `--initial-cluster-token`.
        assert_eq!(config.cluster_token, "t");
        assert!(matches!(config.discovery, Some(Discovery::Registry { .. })));
    }
}
