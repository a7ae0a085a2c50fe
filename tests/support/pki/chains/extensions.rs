//! Certificate chain test cases that vary the X.509 extensions, except those about names.

use super::super::der::{boolean, integer, oid, sequence, tagged};
use super::super::{BASIC_CONSTRAINTS, Spec};
use super::{OK, Table};

const POLICIES: &str = "2.5.29.32";
const ANY_POLICY: &str = "2.5.29.32.0";
const POLICY_CONSTRAINTS: &str = "2.5.29.36";

pub fn add(table: &mut Table) {
    usages(table);
    criticality(table);
    policies(table);
}

fn usages(table: &mut Table) {
    let not_ca = ["is not a CA", "is not a CA", OK];
    table.everywhere("no basic constraints", not_ca, |it| it.remove(BASIC_CONSTRAINTS));
    table.everywhere("CA:FALSE", not_ca, |it| it.set(BASIC_CONSTRAINTS, true, sequence(&[])));
    table.everywhere("an explicit CA:FALSE", not_ca, |it| {
        it.set(BASIC_CONSTRAINTS, false, sequence(&[boolean(false)]));
    });
    table.everywhere("CA:TRUE and path length 300", [OK; 3], |it| {
        it.set(BASIC_CONSTRAINTS, false, sequence(&[boolean(true), integer(&[1, 44])]));
    });
    let no_signing = ["keyCertSign", "keyCertSign", OK];
    for (name, bits, refusals) in [
        ("digitalSignature", &[7, 0x80][..], no_signing),
        ("keyEncipherment", &[5, 0x20], no_signing),
        ("keyCertSign", &[2, 0x04], [OK; 3]),
        ("of all nine bits", &[7, 0xff, 0x80], [OK; 3]),
        ("without bits", &[0], [OK; 3]),
    ] {
        let change = move |it: &mut Spec| it.set("2.5.29.15", true, tagged(3, bits));
        table.everywhere(&format!("key usage {name}"), refusals, change);
    }
    for (name, ids, refusal) in [
        ("serverAuth", &["1.3.6.1.5.5.7.3.1"][..], "does not include clientAuth"),
        ("clientAuth", &["1.3.6.1.5.5.7.3.2"], OK),
        ("any", &["2.5.29.37.0"], OK),
        ("unknown", &["1.2.3.4"], "does not include clientAuth"),
        ("without entries", &[], OK),
    ] {
        table.everywhere(&format!("extended key usage {name}"), [refusal; 3], move |it| {
            it.set("2.5.29.37", true, sequence(&ids.iter().map(|id| oid(id)).collect::<Vec<_>>()));
        });
    }
}

fn criticality(table: &mut Table) {
    const UNHANDLED: &str = "unhandled critical extension";
    const FORBIDDEN: &str = "must not be marked critical";
    table.everywhere("an unknown critical extension", [UNHANDLED; 3], |it| {
        it.set("1.2.3.4", true, tagged(5, b""));
    });
    table.everywhere("an extension twice", ["twice"; 3], |it| {
        it.extensions.extend([("1.2.3.5", false, Vec::new()), ("1.2.3.5", false, Vec::new())]);
    });
    let url = || tagged(0x86, b"http://ca.test/");
    let point = sequence(&[sequence(&[tagged(0xa0, &tagged(0xa0, &url()))])]);
    let access = sequence(&[sequence(&[oid("1.3.6.1.5.5.7.48.1"), url()])]);
    for (name, id, value, refusal) in [
        ("subject key identifier", "2.5.29.14", tagged(4, b"id"), FORBIDDEN),
        ("authority key identifier", "2.5.29.35", sequence(&[tagged(0x80, b"id")]), FORBIDDEN),
        ("authority information access", "1.3.6.1.5.5.7.1.1", access, FORBIDDEN),
        ("CRL distribution points", "2.5.29.31", point, OK),
        ("certificate policies", POLICIES, sequence(&[sequence(&[oid("1.2.3")])]), OK),
        ("issuer alternative name", "2.5.29.18", sequence(&[url()]), UNHANDLED),
        ("Netscape type", "2.16.840.1.113730.1.1", tagged(3, &[6, 0xc0]), UNHANDLED),
    ] {
        for (adjective, is_critical, refusal) in [("critical", true, refusal), ("plain", false, OK)]
        {
            let value = value.clone();
            table.add(&format!("leaf with {adjective} {name}"), refusal, move |it| {
                it.leaf.set(id, is_critical, value.clone());
            });
        }
    }
    for id in ["2.5.29.14", "2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.37"] {
        table.add(&format!("leaf with a malformed {id}"), "extension is invalid", move |it| {
            it.leaf.set(id, false, tagged(5, b""));
        });
    }
    table.add("key identifiers that do not match", OK, |it| {
        it.root.set("2.5.29.14", false, tagged(4, b"one"));
        it.leaf.set("2.5.29.35", false, sequence(&[tagged(0x80, b"two")]));
    });
}

fn policies(table: &mut Table) {
    const UNSATISFIED: &str = "policy constraints";
    fn assert_policy(spec: &mut Spec, id: &str) {
        spec.set(POLICIES, false, sequence(&[sequence(&[oid(id)])]));
    }
    fn mapping() -> Vec<u8> {
        sequence(&[sequence(&[oid("1.2.3"), oid("1.2.4")])])
    }
    table.add("leaf with a policy twice", "twice", |it| {
        it.leaf.set(POLICIES, false, sequence(&vec![sequence(&[oid("1.2.3")]); 2]));
    });
    table.add("leaf with a policy named by a UUID", OK, |it| {
        assert_policy(&mut it.leaf, "2.25.329800735698586629295641978511506172918");
    });
    for (skip, of_ca, of_leaf, refusal) in [
        (0, "1.2.3", "1.2.3", OK),
        (0, "1.2.3", "1.2.4", UNSATISFIED),
        (1, "1.2.3", "1.2.4", UNSATISFIED),
        (2, "1.2.3", "1.2.4", OK),
        (0, ANY_POLICY, "1.2.4", OK),
        (0, "1.2.3", ANY_POLICY, OK),
    ] {
        let name = format!("policy {of_ca} required after {skip}, leaf with {of_leaf}");
        table.add(&name, refusal, move |it| {
            it.intermediate(0).set(POLICY_CONSTRAINTS, true, sequence(&[tagged(0x80, &[skip])]));
            assert_policy(it.intermediate(0), of_ca);
            assert_policy(&mut it.leaf, of_leaf);
        });
    }
    table.add("anyPolicy inhibited", UNSATISFIED, |it| {
        it.intermediate(0).set(POLICY_CONSTRAINTS, true, sequence(&[tagged(0x80, &[0])]));
        it.intermediate(0).set("2.5.29.54", true, integer(&[0]));
        assert_policy(it.intermediate(0), "1.2.3");
        assert_policy(&mut it.leaf, ANY_POLICY);
    });
    for (skip, refusal) in [(0, UNSATISFIED), (1, OK)] {
        table.add(&format!("policy mapping inhibited after {skip}"), refusal, move |it| {
            let limits = sequence(&[tagged(0x80, &[0]), tagged(0x81, &[skip])]);
            it.intermediate(0).set(POLICY_CONSTRAINTS, true, limits);
            assert_policy(it.intermediate(0), "1.2.3");
            assert_policy(it.intermediate(1), "1.2.3");
            it.intermediate(1).set("2.5.29.33", true, mapping());
            assert_policy(&mut it.leaf, "1.2.4");
        });
    }
}
