//! `#[requires(...)]` makes the test runner report a test as ignored, with the reason, on a machine
//! that lacks something the test needs. A test that returned early would count as passed.
//!
//! `build.rs` lists and detects the requirements. This is a separate package so that installing a
//! tool recompiles only the tests that use the attribute.

use proc_macro::{TokenStream, TokenTree};

/// Each requirement's name, and the reason to ignore its tests if it is not met.
const REQUIREMENTS: &[(&str, Option<&str>)] = include!(concat!(env!("OUT_DIR"), "/found.rs"));

/// Ignores the test unless all named requirements are met, as in `#[requires(etcd, etcdctl)]`. Must
/// be placed above `#[test]` or `#[tokio::test]`.
#[proc_macro_attribute]
pub fn requires(names: TokenStream, test: TokenStream) -> TokenStream {
    let prefix = match missing(names, &test) {
        Ok(reasons) if reasons.is_empty() => return test,
        Ok(reasons) => format!("#[ignore = {:?}]", reasons.join("; ")),
        Err(error) => format!("compile_error!({error:?});"),
    };
    prefix.parse::<TokenStream>().expect("valid tokens").into_iter().chain(test).collect()
}

fn missing(names: TokenStream, test: &TokenStream) -> Result<Vec<&'static str>, String> {
    // `#[test]` must still be among the item's attributes. If it has already been expanded, the
    // `#[ignore]` that this macro adds has no effect.
    if !test.clone().into_iter().any(|token| is_test_attribute(&token)) {
        return Err("#[requires] must stand above #[test]".to_string());
    }
    let mut reasons = Vec::new();
    for name in names.into_iter().map(|token| token.to_string()).filter(|token| token != ",") {
        match REQUIREMENTS.iter().find(|(known, _)| *known == name) {
            Some((_, reason)) => reasons.extend(reason),
            None => return Err(format!("unknown requirement {name}: see tests/requires/build.rs")),
        }
    }
    Ok(reasons)
}

fn is_test_attribute(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };
    group.delimiter() == proc_macro::Delimiter::Bracket
        && group.stream().into_iter().any(|token| token.to_string() == "test")
}
