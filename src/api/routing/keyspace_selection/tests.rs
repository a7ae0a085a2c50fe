use super::*;
use quorate_kv::types::{Member, NodeId};
use tonic::Code;

type Selected = Result<Option<String>, Code>;

/// A cluster as one of its members sees it.
struct Cluster {
    naming: Naming,
    members: u64,
    hosts: KnownHosts,
    keyspaces: &'static [&'static str],
}

impl Cluster {
    fn with_domain() -> Cluster {
        Cluster {
            naming: Naming::new(Some("kv.example".into()), false),
            hosts: KnownHosts::of(&["http://node1.kv.example:1"], &["kv.example"], &[]),
            ..Cluster::without_domain()
        }
    }

    fn without_domain() -> Cluster {
        Cluster {
            naming: Naming::default(),
            members: 1,
            hosts: KnownHosts::default(),
            keyspaces: &["a", "b"],
        }
    }

    fn select(&self, request: &Request<()>, via: &ConnectionInfo) -> Selected {
        let member = |id| Member { id: NodeId(id), ..Member::default() };
        let mut root = ClusterState::founded((1..=self.members).map(member));
        root.catalogue.newest = GroupId(1 + self.keyspaces.len() as u64);

        let context = Context {
            naming: &self.naming,
            root: &root,
            hosts: &self.hosts,
            listed_hosts: &["b.listed.example".into()],
            exists: &|name| self.keyspaces.contains(&name),
            is_default_user: &|name| ["admin@localhost", "ann@b"].contains(&name),
        };
        Selectors::of(request, via).keyspace(&context).map_err(|status| status.code())
    }

    fn named(&self, host: &str, via: &ConnectionInfo, sent: Option<&str>) -> Selected {
        let mut request = Request::builder().uri("/x").header(header::HOST, host);
        if let Some(sent) = sent {
            request = request.header(KEYSPACE_HEADER, sent);
        }
        self.select(&request.body(()).expect("a request"), via)
    }

    fn by_host(&self, host: &str) -> Selected {
        self.named(host, &ConnectionInfo::default(), None)
    }

    fn by_certificate(&self, name: &str, sent: Option<&str>) -> Selected {
        let via = ConnectionInfo { common_name: Some(name.into()), ..ConnectionInfo::default() };
        self.named("10.0.0.1:1", &via, sent)
    }
}

fn keyspace(name: &str) -> Selected {
    Ok(Some(name.to_string()))
}

#[test]
fn a_host_name_begins_with_the_keyspace() {
    let cluster = Cluster::with_domain();
    assert_eq!(cluster.by_host("team-7.kv.example:2379"), keyspace("team-7"));
    assert_eq!(cluster.by_host("Team-7.node1.KV.example."), keyspace("team-7"));
    for host in ["kv.example:2379", "node1.kv.example", "127.0.0.1:2379", "akv.example", "[::1]:1"]
    {
        assert_eq!(cluster.by_host(host), Ok(None), "{host}");
    }

    assert_eq!(Cluster::without_domain().by_host("a.kv.example"), Ok(None));
}

#[test]
fn a_name_that_may_be_a_tenants_does_not_lead_to_the_default_keyspace() {
    let uninformed = Cluster { members: 3, ..Cluster::without_domain() };
    assert_eq!(uninformed.by_host("a.kv.example"), Err(Code::Unavailable));
    for host in ["etcd.example", "b.listed.example", "a"] {
        assert_eq!(uninformed.by_host(host), Ok(None), "{host}");
    }
    assert_eq!(uninformed.named("a.kv.example", &Default::default(), Some("a")), keyspace("a"));

    let hosts = KnownHosts::of(&[], &[], &["kv.example"]);
    let after_removal = Cluster { hosts, ..Cluster::without_domain() };
    assert_eq!(after_removal.by_host("a.kv.example"), Err(Code::FailedPrecondition));
    for host in ["etcd.kv.example", "a.other.example"] {
        assert_eq!(after_removal.by_host(host), Ok(None), "{host}");
    }
}

#[test]
fn a_certificate_leads_into_its_keyspace_and_no_other() {
    for cluster in [Cluster::with_domain(), Cluster::without_domain()] {
        assert_eq!(cluster.by_certificate("root@a", None), keyspace("a"));
        assert_eq!(cluster.by_certificate("ann@corp.example@a", None), keyspace("a"));
        assert_eq!(cluster.by_certificate("root@deleted", None), keyspace("deleted"));
        for other in ["b", "default", "root@b"] {
            assert_eq!(cluster.by_certificate("root@a", Some(other)), Err(Code::PermissionDenied));
        }
    }
}

#[test]
fn a_name_with_an_at_sign_can_be_an_ordinary_users() {
    let cluster = Cluster::without_domain();
    for name in ["root", "ann@a.example", "admin@localhost"] {
        assert_eq!(cluster.by_certificate(name, None), Ok(None), "{name}");
    }

    assert_eq!(cluster.by_certificate("ann@b", None), Err(Code::FailedPrecondition));
    assert_eq!(cluster.by_certificate("ann@b", Some("b")), keyspace("b"));

    let without_tenants = Cluster { keyspaces: &[], ..Cluster::without_domain() };
    assert_eq!(without_tenants.by_certificate("etcd@node1", None), Ok(None));
}

#[test]
fn an_old_client_names_its_keyspace_among_its_endpoints() {
    let of = |sent: &str| {
        let via = ConnectionInfo::default();
        via.originals.keep("x.kv.example".into(), sent.into()).expect("the first");
        Cluster::with_domain().named("x.kv.example", &via, None)
    };

    for sent in ["http://a.kv.example", "#initially=[a.kv.example:1;https://a.m2.kv.example:1]"] {
        assert_eq!(of(sent), keyspace("a"), "{sent}");
    }
    assert_eq!(of("#initially=[node1.kv.example:1;10.0.0.1:1]"), Ok(None));
    assert_eq!(of("#initially=[a.kv.example:1;b.kv.example:1]"), Err(Code::PermissionDenied));
}

#[test]
fn keyspace_selectors_must_agree() {
    let cluster = Cluster::with_domain();
    let tls = |name: &str| ConnectionInfo { server_name: Some(name.into()), ..Default::default() };
    let port = |name: &str| ConnectionInfo { keyspace: Some(name.into()), ..Default::default() };

    assert_eq!(cluster.named("a.kv.example", &tls("a.kv.example"), Some("a")), keyspace("a"));
    assert_eq!(cluster.named("10.0.0.1:1", &tls("a.kv.example"), None), keyspace("a"));
    assert_eq!(cluster.named("10.0.0.1:1", &port("a"), None), keyspace("a"));

    for (via, sent) in
        [(tls("b.kv.example"), None), (port("b"), None), (ConnectionInfo::default(), Some("b"))]
    {
        assert_eq!(cluster.named("a.kv.example", &via, sent), Err(Code::PermissionDenied));
    }
    for host in ["a b.kv.example", "a.kv.example#", "a.kv.example/x", "a.kv.example:80:80"] {
        assert_eq!(cluster.by_host(host), Err(Code::InvalidArgument), "{host}");
    }

    let two = Request::builder().uri("http://a.kv.example/x").header(header::HOST, "b.kv.example");
    let two = two.body(()).expect("a request");
    assert_eq!(cluster.select(&two, &ConnectionInfo::default()), Err(Code::PermissionDenied));
}
