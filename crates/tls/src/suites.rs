//! Selects TLS versions and cipher suites by their names in Go.

use super::TlsOptions;
use super::handshake::Secp521r1;
use rustls::crypto::{CryptoProvider, ring};
use rustls::{NamedGroup, ProtocolVersion, SupportedCipherSuite, SupportedProtocolVersion};
use std::sync::Arc;

/// Suites that Go supports but rustls does not: those without forward secrecy, or with CBC or RC4.
const WEAK: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Returns the TLS versions that `options` allow, newest first.
pub fn versions(options: &TlsOptions) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let number = |name: &str, otherwise: u16| match name {
        "" => Ok(otherwise),
        "TLS1.2" => Ok(12),
        "TLS1.3" => Ok(13),
        other => Err(format!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)")),
    };
    let (min, max) = (number(&options.min_version, 12)?, number(&options.max_version, 13)?);
    if min > max {
        return Err(format!(
            "min version ({}) is greater than max version ({})",
            options.min_version, options.max_version
        ));
    }
    if min == 13 && !options.cipher_suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_string());
    }
    let all = [(13, &rustls::version::TLS13), (12, &rustls::version::TLS12)];
    Ok(all.into_iter().filter(|(n, _)| (min..=max).contains(n)).map(|(_, v)| v).collect())
}

/// Returns the provider for a client that offers these groups for the key exchange. It has only the first of
/// them that is supported, because the client has sent a key share for that. rustls would choose the
/// strongest, which takes another round trip and several times as long.
pub fn for_client(provider: &Arc<CryptoProvider>, offered: &[NamedGroup]) -> Arc<CryptoProvider> {
    let supported = |name: &NamedGroup| provider.kx_groups.iter().find(|it| it.name() == *name);
    let Some(first) = offered.iter().find_map(supported) else { return provider.clone() };

    let mut narrowed = CryptoProvider::clone(provider);
    narrowed.kx_groups = vec![*first];
    Arc::new(narrowed)
}

/// Builds the crypto provider with the configured cipher suites. As in Go, the list restricts only
/// TLS 1.2, and all TLS 1.3 suites stay enabled.
pub fn provider(options: &TlsOptions) -> Result<Arc<CryptoProvider>, String> {
    #[expect(deprecated, reason = "warns of what it lacks: key exchange after quantum computers")]
    let mut provider = ring::default_provider();
    provider.kx_groups.push(&Secp521r1);
    // As a client, offer the fastest group first, like Go.
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    if options.cipher_suites.is_empty() {
        return Ok(Arc::new(provider));
    }
    let mut chosen: Vec<SupportedCipherSuite> = Vec::new();
    let mut weak = Vec::new();
    for name in &options.cipher_suites {
        match provider.cipher_suites.iter().find(|suite| is_named(suite, name)) {
            Some(suite) => chosen.push(*suite),
            None if WEAK.contains(&name.as_str()) => weak.push(name.as_str()),
            None => return Err(format!("unexpected TLS cipher suite {name:?}")),
        }
    }
    if !weak.is_empty() {
        tracing::warn!(suites = weak.join(","), "ignoring weak cipher suites");
    }
    let is_new = |suite: &SupportedCipherSuite| suite.version().version == ProtocolVersion::TLSv1_3;
    if chosen.iter().all(is_new) {
        let names = options.cipher_suites.join(",");
        if options.max_version == "TLS1.2" {
            return Err(format!("none of the cipher suites {names} is safe to use with TLS1.2"));
        }
        tracing::warn!(suites = names, "no usable TLS 1.2 cipher suite; only TLS 1.3 is offered");
    }
    let others =
        provider.cipher_suites.iter().filter(|suite| is_new(suite) && !chosen.contains(suite));
    let others: Vec<_> = others.copied().collect();
    provider.cipher_suites = others.into_iter().chain(chosen).collect();
    Ok(Arc::new(provider))
}

/// Whether `name` is Go's name for `suite`. The names in rustls differ in two ways: they have
/// `TLS13_` where Go has `TLS_`, and Go allows the ChaCha suites' `_SHA256` suffix to be omitted.
fn is_named(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = format!("{:?}", suite.suite());
    let own = own.replace("TLS13_", "TLS_");
    own == name
        || own.strip_suffix("_SHA256").is_some_and(|own| own.ends_with("POLY1305") && own == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(suites: &[&str]) -> Result<Vec<String>, String> {
        let cipher_suites = suites.iter().map(|name| name.to_string()).collect();
        let provider = provider(&TlsOptions { cipher_suites, ..TlsOptions::default() })?;
        Ok(provider.cipher_suites.iter().map(|suite| format!("{:?}", suite.suite())).collect())
    }

    #[test]
    fn suites_go_by_the_names_of_go() {
        let one = with(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).expect("a good suite");
        assert_eq!(one.len(), 4, "{one:?}");
        assert_eq!(one[3], "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
        for name in
            ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]
        {
            assert_eq!(with(&[name]).expect(name).len(), 4);
        }
        for name in ["TLS_RSA_WITH_AES_128_CBC_SHA", "TLS_AES_128_GCM_SHA256"] {
            assert!(with(&[name]).expect(name).iter().all(|suite| suite.starts_with("TLS13_")));
        }
        assert!(with(&["NONSENSE"]).unwrap_err().contains("unexpected TLS cipher suite"));
    }

    #[test]
    fn a_client_gets_the_first_supported_group_that_it_offers() {
        use NamedGroup::{X25519, X25519MLKEM768, secp256r1, secp384r1, secp521r1};
        let provider = provider(&TlsOptions::default()).expect("the defaults");
        let chosen = |offered: &[NamedGroup]| {
            Vec::from_iter(for_client(&provider, offered).kx_groups.iter().map(|it| it.name()))
        };

        let of_go = [X25519MLKEM768, X25519, secp256r1, secp384r1, secp521r1];
        assert_eq!(chosen(&of_go), [X25519]);
        assert_eq!(chosen(&[secp384r1, X25519]), [secp384r1]);
    }

    #[test]
    fn versions_are_a_range() {
        let of = |min: &str, max: &str| {
            let (min_version, max_version) = (min.to_string(), max.to_string());
            versions(&TlsOptions { min_version, max_version, ..TlsOptions::default() })
                .map(|all| all.len())
        };
        assert_eq!(of("", ""), Ok(2));
        assert_eq!(of("TLS1.3", ""), Ok(1));
        assert_eq!(of("TLS1.2", "TLS1.2"), Ok(1));
        assert!(of("TLS1.3", "TLS1.2").is_err());
        assert!(of("TLS1.0", "").is_err());
    }
}
