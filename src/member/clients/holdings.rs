//! Who holds a keyspace's watchers or leases.

use bytes::Bytes;
use quorate_kv::types::audit::Author;
use std::collections::BTreeMap;

/// A count for each identity and port.
#[derive(Debug, Default)]
pub(crate) struct Holdings(BTreeMap<Bytes, BTreeMap<u16, u64>>);

impl Holdings {
    pub fn add(&mut self, author: &Author, count: u64) {
        let ports = self.0.entry(author.identity.clone()).or_default();
        *ports.entry(author.port).or_default() += count;
    }

    pub fn iter(&self) -> impl Iterator<Item = (Author, u64)> {
        self.0.iter().flat_map(|(identity, ports)| {
            ports
                .iter()
                .map(|(port, count)| (Author { identity: identity.clone(), port: *port }, *count))
        })
    }

    /// Returns whether somebody else holds more than twice as many: another identity, or one connection
    /// that has most of those of the author's own.
    pub fn is_modest(&self, author: &Author) -> bool {
        let total = |ports: &BTreeMap<u16, u64>| ports.values().sum::<u64>();
        let own = self.0.get(&author.identity);
        let of_identity = own.map_or(0, total);
        if self.0.values().any(|ports| total(ports) > 2 * of_identity) {
            return true;
        }

        let of_connection = own.and_then(|ports| ports.get(&author.port)).copied().unwrap_or(0);
        let most = own.and_then(|ports| ports.values().copied().max()).unwrap_or(0);
        2 * most > of_identity && most > 2 * of_connection
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_have_not_used_up_the_limit_are_modest() {
        let author = |name: &'static str, port| Author { identity: name.into(), port };

        let mut one_leaks = Holdings::default();
        one_leaks.add(&author("a", 1), 99);
        one_leaks.add(&author("a", 2), 1);
        let clients = [author("a", 1), author("a", 2), author("a", 3), author("b", 1)];
        assert_eq!(clients.each_ref().map(|it| one_leaks.is_modest(it)), [false, true, true, true]);

        let mut reconnects = Holdings::default();
        (10..110).for_each(|port| reconnects.add(&author("a", port), 1));
        assert_eq!(clients.map(|it| reconnects.is_modest(&it)), [false, false, false, true]);
    }
}
