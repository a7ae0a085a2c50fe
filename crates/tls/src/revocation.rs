//! The revocation lists of one file, which may hold a list from each of several CAs.

use crate::pem::Pem;
use crate::x509::{Certificate, RevocationList};

const LABEL: &str = "X509 CRL";

#[derive(Clone, Debug, Default)]
pub struct Revocations(Vec<RevocationList>);

impl Revocations {
    /// Parses PEM blocks or concatenated DER. A list that cannot be read fails the whole file,
    /// because skipping it would admit the certificates that it revokes.
    pub fn parse(bytes: &[u8]) -> Result<Revocations, String> {
        let pem = Pem::parse(bytes);
        if pem.has_misplaced_marker || pem.damaged.iter().any(|label| label == LABEL) {
            return Err(pem.missing("intact revocation list"));
        }

        let blocks = pem.blocks.iter().filter(|block| block.label == LABEL);
        let mut parts: Vec<&[u8]> = blocks.map(|block| &block.der[..]).collect();
        if parts.is_empty() {
            parts.push(bytes);
        } else if RevocationList::parse(bytes).is_ok() {
            return Err("the file mixes revocation lists in DER and in PEM".to_string());
        }

        let mut lists = Vec::new();
        for mut der in parts {
            loop {
                let (list, rest) = RevocationList::parse(der)?;
                lists.push(list);
                der = rest.trim_ascii_start();
                if der.is_empty() {
                    break;
                }
            }
        }
        Ok(Revocations(lists))
    }

    /// Returns whether `certificate` is revoked.
    ///
    /// Two CAs can use the same serial number, so only the lists of the certificate's issuer count.
    /// If there is none, all lists do, as etcd ignores the issuer of its one list.
    pub fn contains(&self, certificate: &Certificate) -> bool {
        let is_own = |list: &RevocationList| list.issuer == certificate.issuer.der;
        let has_own = self.0.iter().any(is_own);

        let mut lists = self.0.iter().filter(|list| !has_own || is_own(list));
        lists.any(|list| list.serials.contains(&certificate.serial))
    }
}
