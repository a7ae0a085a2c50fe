//! The DNS domains under which clients address groups by name. Each member publishes the one that it
//! is configured with, and all members honour all of them.
//!
//! A domain that no member has any more is remembered, because clients may still use its names.

use super::row;
use crate::codec::encoding::{Encoding, Fixed64, List, Text};
use crate::codec::{DecodeError, Reader};
use crate::types::{NodeId, StorageError};
use bytes::{Bytes, BytesMut};
use quorate_storage::btree::Tree;

pub(super) const DOMAINS: u8 = b'D';

type Record = List<(Fixed64, Text), 9>;

/// Every domain that was ever published, oldest first, with its member. That is `NodeId::NONE` once
/// the member has given the domain up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Domains(Vec<(NodeId, String)>);

impl Domains {
    /// Returns each domain with the ID of its member, which need not be in the cluster any more.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.0.iter().map(|(id, domain)| (*id, domain.as_str()))
    }

    /// Returns the domain that `member` has published.
    pub fn of(&self, member: NodeId) -> Option<&str> {
        self.iter().find_map(|(id, domain)| (id == member).then_some(domain))
    }

    pub(super) fn publish(
        &mut self,
        tree: &mut Tree,
        member: NodeId,
        domain: Option<String>,
    ) -> Result<(), StorageError> {
        if let Some(at) = self.0.iter().position(|(id, _)| *id == member) {
            let (_, given_up) = self.0.remove(at);
            if self.iter().all(|(_, other)| other != given_up) {
                self.0.insert(at, (NodeId::NONE, given_up));
            }
        }

        if let Some(domain) = domain {
            self.0.retain(|(id, other)| !id.is_none() || *other != domain);
            self.0.push((member, domain));
        }

        let mut bytes = BytesMut::new();
        Record::put(&self.0, &mut bytes);
        tree.put(&row(DOMAINS, 0), bytes.freeze(), true)?;
        Ok(())
    }

    pub(super) fn decode(record: &Bytes) -> Result<Domains, DecodeError> {
        Record::read(&mut Reader::new(record), "the members' domains").map(Domains)
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::{ClusterState, ROOT_TREE};
    use crate::types::{ClusterCommand, GroupId, LogIndex, Member, NodeId};
    use quorate_storage::btree::{Store, TreeKind};

    #[test]
    fn a_domain_that_is_given_up_is_remembered_once_and_survives_a_restart() {
        let mut tree = Store::in_memory().tree(GroupId::ROOT, TreeKind(ROOT_TREE));
        let member = |id| Member { id: NodeId(id), ..Member::default() };
        let mut root = ClusterState::founded([1, 2].map(member));

        for (id, domain, expected) in [
            (1, Some("a"), &[(1, "a")][..]),
            (2, Some("a"), &[(1, "a"), (2, "a")]),
            (1, Some("b"), &[(2, "a"), (1, "b")]),
            (2, None, &[(0, "a"), (1, "b")]),
            (1, Some("a"), &[(0, "b"), (1, "a")]),
        ] {
            let domain = domain.map(String::from);
            let command = ClusterCommand::PublishDomain { id: NodeId(id), domain };
            root.run(&mut tree, LogIndex(2), command).expect("no disk").expect("accepted");

            let domains: Vec<_> = root.domains.iter().map(|(id, domain)| (id.0, domain)).collect();
            assert_eq!(domains, expected);
            assert_eq!(ClusterState::load(&tree).expect("no disk").domains, root.domains);
        }
    }
}
