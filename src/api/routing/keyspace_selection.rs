//! Determines which keyspace a request is for. Clients that know nothing about keyspaces select one
//! by the host name or the port that they connect to, or by their certificate.
//!
//! ```text
//! team-7.kv.example:2379      the first label of a name under a keyspace domain
//! kv.example, 10.0.0.1, ...   the default keyspace, as is a member's own host name
//! CN=root@team-7              team-7, and no other keyspace
//! ```
//!
//! Quorate's tools send the keyspace in a metadata header, which needs no DNS name. If a request
//! selects a keyspace in several ways, they must all agree. A request that may be a tenant's never
//! falls through to the default keyspace. A keyspace name is an address, not a credential: each
//! keyspace enforces its own permissions.

use super::known_hosts::{KnownHosts, first_label, normalize};
use super::naming::Naming;
use crate::api::connection::server::ConnectionInfo;
use core::net::Ipv4Addr;
use quorate_engine::cluster::state::ClusterState;
use quorate_etcd_api::grpc::headers;
use quorate_kv::types::GroupId;
use quorate_kv::types::keyspace::is_keyspace_name;
use tonic::Status;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{Request, header};

pub use quorate_etcd_api::KEYSPACE_HEADER;
pub use quorate_etcd_api::follower::connection::AS_ROOT_OF;

/// The form of `KEYSPACE_HEADER` in requests to the JSON gateway.
const GATEWAY_KEYSPACE_HEADER: &str = "grpc-metadata-quorate-keyspace";

/// The ways in which one request may select a keyspace.
#[derive(Clone, Debug)]
pub struct Selectors {
    port: Option<String>,
    headers: Vec<String>,
    /// The host names that could be under a domain.
    hosts: Vec<String>,
    /// A malformed host name.
    invalid_host: Option<String>,
    /// The certificate's common name, if it has the form `USER@KEYSPACE`.
    common_name: Option<String>,
}

/// What host names and certificates mean in the cluster's current state.
pub struct Context<'a> {
    pub naming: &'a Naming,
    pub root: &'a ClusterState,
    pub hosts: &'a KnownHosts,
    /// The entries of `--host-whitelist`, with which an operator vouches for a name.
    pub listed_hosts: &'a [String],
    /// Returns whether a named keyspace exists.
    pub exists: &'a dyn Fn(&str) -> bool,
    /// Returns whether the default keyspace has a user of this name.
    pub is_default_user: &'a dyn Fn(&str) -> bool,
}

impl Selectors {
    pub fn of<B>(request: &Request<B>, via: &ConnectionInfo) -> Selectors {
        let headers = request.headers();
        let sent = headers::values(headers, KEYSPACE_HEADER)
            .chain(headers::values(headers, GATEWAY_KEYSPACE_HEADER));
        let common_name = via.common_name.as_ref().filter(|name| keyspace_in(name).is_some());

        let mut selectors = Selectors {
            port: via.keyspace.clone(),
            headers: sent.map(|value| String::from_utf8_lossy(value.as_bytes()).into()).collect(),
            hosts: Vec::new(),
            invalid_host: None,
            common_name: common_name.cloned(),
        };

        if let Some(name) = &via.server_name {
            selectors.add_host(name);
        }
        if let Some(authority) = request.uri().authority() {
            selectors.add_authority(authority, via);
        }
        for value in headers.get_all(header::HOST).iter().filter(|value| !value.is_empty()) {
            match Authority::try_from(value.as_bytes()) {
                Ok(authority) => selectors.add_authority(&authority, via),
                Err(_) => {
                    selectors.invalid_host = Some(String::from_utf8_lossy(value.as_bytes()).into());
                }
            }
        }
        selectors
    }

    fn add_authority(&mut self, authority: &Authority, via: &ConnectionInfo) {
        // Old clients send a URL or a list of endpoints as `:authority`, which `authority_rewriter`
        // replaces. The keyspace is then in the original value.
        let originals = via.originals.of(authority.as_str());
        if originals.is_empty() {
            return self.add_host(authority.host());
        }

        let is_between = |c: char| !c.is_ascii_alphanumeric() && !"-._".contains(c);
        for host in originals.iter().flat_map(|original| original.split(is_between)) {
            self.add_host(host);
        }
    }

    fn add_host(&mut self, host: &str) {
        if host.contains('.') && host.parse::<Ipv4Addr>().is_err() {
            self.hosts.push(normalize(host));
        }
    }

    /// Returns whether the selection depends on the cluster's state. If not, `explicit` suffices.
    pub fn needs_context(&self) -> bool {
        !self.hosts.is_empty() || self.invalid_host.is_some() || self.common_name.is_some()
    }

    /// Returns the keyspace that the port or a header selects, if any.
    pub fn explicit(&self) -> Result<Option<String>, Status> {
        self.agree(std::iter::empty())
    }

    /// Returns the keyspace that the request selects, if any.
    pub fn keyspace(&self, context: &Context<'_>) -> Result<Option<String>, Status> {
        if let Some(host) = self.invalid_host.as_ref().filter(|_| context.hosts.has_domain()) {
            let why = format!("quorate: invalid host name {host:?} in the request");
            return Err(Status::invalid_argument(why));
        }

        let by_hosts = self.hosts.iter().filter_map(|host| context.hosts.keyspace(host));
        let common_name = self.common_name.as_deref();
        let by_certificate = common_name.and_then(|name| context.tenant_of(name));

        if self.agree(by_hosts.clone())?.is_none() {
            match common_name.zip(by_certificate) {
                Some((name, keyspace)) => context.check_certificate_alone(name, keyspace)?,
                None => self.hosts.iter().try_for_each(|host| context.check_default_host(host))?,
            }
        }
        self.agree(by_hosts.chain(by_certificate))
    }

    /// Returns the keyspace that the port, the headers and `others` all name.
    fn agree<'a>(
        &'a self,
        others: impl Iterator<Item = &'a str>,
    ) -> Result<Option<String>, Status> {
        let mut names = self.port.iter().chain(&self.headers).map(String::as_str).chain(others);
        let Some(name) = names.next() else { return Ok(None) };
        let Some(other) = names.find(|other| *other != name) else {
            return Ok(Some(name.to_string()));
        };

        // The client has not sent the name of the port's keyspace, and need not learn it.
        let name =
            if self.port.is_some() { "that of the port".into() } else { format!("{name:?}") };
        Err(Status::permission_denied(format!(
            "quorate: the request names two keyspaces, {name} and {other:?}; make sure that the \
             port, the quorate-keyspace header, the host name and the client certificate do not \
             select different keyspaces"
        )))
    }
}

/// Returns the part of a common name after the `@`, if it could be a keyspace's name. That of an
/// e-mail address cannot, because it has a dot.
fn keyspace_in(common_name: &str) -> Option<&str> {
    common_name.rsplit_once('@').map(|(_, name)| name).filter(|name| is_keyspace_name(name))
}

impl Context<'_> {
    /// Returns the only keyspace that a certificate may reach, if it is a tenant's.
    ///
    /// The keyspace need not exist: a deleted tenant's certificate must not open the others. But a
    /// name such as `etcd@node1` is an ordinary one where there have never been tenants, or if the
    /// default keyspace has that user.
    fn tenant_of<'a>(&self, common_name: &'a str) -> Option<&'a str> {
        let keyspace = keyspace_in(common_name)?;
        let expects_tenants = self.root.catalogue.newest > GroupId::ROOT
            || self.hosts.has_domain()
            || self.naming.has_keyspace_ports;

        let is_tenant =
            (self.exists)(keyspace) || expects_tenants && !(self.is_default_user)(common_name);
        is_tenant.then_some(keyspace)
    }

    /// Checks that a certificate leaves no doubt about its keyspace, when nothing else selects one.
    fn check_certificate_alone(&self, common_name: &str, keyspace: &str) -> Result<(), Status> {
        if !(self.is_default_user)(common_name) {
            return Ok(());
        }

        Err(Status::failed_precondition(format!(
            "quorate: the client certificate {common_name:?} names both a user of the default \
             keyspace and a user of keyspace {keyspace:?}. For the default keyspace, use a \
             certificate with another name. For {keyspace:?}, delete the default keyspace's user"
        )))
    }

    /// Checks that `host`, which selects no keyspace here, is not one at which a tenant expects its own.
    fn check_default_host(&self, host: &str) -> Result<(), Status> {
        let former_domain = self.hosts.former_domain(host);
        if former_domain.is_none() && !self.naming.may_lack_domain(self.root) {
            return Ok(());
        }

        let is_vouched_for = self.hosts.is_member(host)
            || self.hosts.is_in_domain(host)
            || self.listed_hosts.iter().any(|listed| listed.eq_ignore_ascii_case(host));
        if is_vouched_for || !(self.exists)(first_label(host)) {
            return Ok(());
        }

        let remedy = "If the name is meant for the default keyspace, list it in --host-whitelist";
        Err(match former_domain {
            Some(domain) => Status::failed_precondition(format!(
                "quorate: the host name {host:?} no longer selects a keyspace, because no member \
                 has --keyspace-domain={domain}. Restore that flag, or select the keyspace in \
                 another way. {remedy}"
            )),
            None => Status::unavailable(format!(
                "quorate: the host name {host:?} may select a keyspace, but this member has not \
                 learnt the cluster's domain yet. Start it with the other members' \
                 --keyspace-domain. {remedy}"
            )),
        })
    }
}

#[cfg(test)]
mod tests;
