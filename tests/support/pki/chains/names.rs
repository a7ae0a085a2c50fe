//! Certificate chain test cases that vary subjects, alternative names and name constraints.

use super::super::ALT_NAMES;
use super::super::der::{UTF8, attribute, common_name, name, oid, sequence, tagged};
use super::{OK, Table};

const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;

pub fn add(table: &mut Table) {
    subjects(table);
    alternative_names(table);
    host_names(table);
    constraints(table);
}

fn subjects(table: &mut Table) {
    for (label, tag, value, refusal) in [
        ("a PrintableString with * and &", 0x13, &b"*.a&b"[..], OK),
        ("a PrintableString with _", 0x13, b"a_b", "not a valid PrintableString"),
        ("an invalid UTF8String", UTF8, b"\xff", "not a valid UTF8String"),
        ("an IA5String", 0x16, b"a@b", OK),
        ("a NumericString", 0x12, b"1 2", OK),
        ("a BMPString of odd length", 0x1e, b"\0a\0", "not a valid BMPString"),
        ("a UniversalString", 0x1c, b"\0\0\0a", "unsupported ASN.1 type 28"),
        ("200 characters", UTF8, &[b'a'; 200], OK),
    ] {
        table.add(&format!("subject with {label}"), refusal, move |it| {
            it.leaf.subject = name(&[&[common_name(tag, value)]]);
        });
    }
    table.add(
        "subject with a malformed attribute after its CN",
        "subject is not valid DER",
        |it| {
            let names = [b"root", b"user"].map(|it| [common_name(UTF8, it)]);
            it.leaf.subject = name(&[&names[0], &[sequence(&[])], &names[1]]);
        },
    );
    table.add("subject with an unsorted set", OK, |it| {
        it.root.subject =
            name(&[&[attribute("2.5.4.10", UTF8, b"long name"), common_name(UTF8, b"a")]]);
    });
    table.add("empty subject", OK, |it| it.leaf.subject = name(&[]));
    table.add("leaf with the subject of its issuer", OK, |it| {
        it.leaf.subject = it.root.subject.clone()
    });
    table.add("issuer in another string type", "unknown authority", |it| {
        it.leaf.issuer = Some(name(&[&[common_name(0x13, b"root")]]));
    });
}

fn alternative_names(table: &mut Table) {
    let mapped = [&[0; 10][..], &[0xff, 0xff, 127, 0, 0, 1]].concat();
    let other_name = tagged(0xa0, &[oid("1.2.3"), tagged(0xa0, &tagged(UTF8, b"x"))].concat());
    for (label, value, refusal) in [
        ("localhost", tagged(DNS, b"localhost"), OK),
        ("10.1.2.3", tagged(IP, &[10, 1, 2, 3]), OK),
        ("127.0.0.1 mapped to IPv6", tagged(IP, &mapped), OK),
        ("of five address bytes", tagged(IP, &[127, 0, 0, 1, 0]), "IP address of 5 bytes"),
        ("that is not ASCII", tagged(DNS, "é.test".as_bytes()), "not ASCII"),
        ("a SPIFFE URI", tagged(URI, b"spiffe://cluster.test/ns/a"), OK),
        ("a URI with an empty label", tagged(URI, b"https://a..test/"), "is not a URI"),
        ("an email address", tagged(EMAIL, b"a@b.test"), OK),
        ("of another kind", other_name, "unhandled critical extension"),
    ] {
        table.add(&format!("critical alternative name {label}"), refusal, move |it| {
            it.leaf.set(ALT_NAMES, true, sequence(std::slice::from_ref(&value)));
        });
    }
    table.add("no alternative names", OK, |it| it.leaf.remove(ALT_NAMES));
    table.add("empty list of alternative names", OK, |it| {
        it.leaf.set(ALT_NAMES, false, sequence(&[]))
    });
    table.add("irregular DNS names beside the address", OK, |it| {
        let mut names = [&b""[..], b"a b", b"a:2379", b"*"].map(|it| tagged(DNS, it)).to_vec();
        names.push(tagged(IP, &[127, 0, 0, 1]));
        it.leaf.set(ALT_NAMES, false, sequence(&names));
    });
}

fn host_names(table: &mut Table) {
    const NO: &str = "the name in the certificate is not allowed";
    for (pattern, host, refusal) in [
        ("a.test", "A.Test", OK),
        ("a.test", "a.test.", OK),
        ("a.test.", "a.test", NO),
        ("*.test", "a.test", OK),
        ("*.b.test", "a.b.test", OK),
        ("*.b.test", "b.test", NO),
        ("*.b.test", "a.a.b.test", NO),
        ("a*.b.test", "ab.b.test", NO),
        ("a.*.test", "a.b.test", NO),
        ("*.b.test", "*.b.test", OK),
        ("*", "a", NO),
        ("a_b.test", "a_b.test", OK),
        ("a-.1", "a-.1", OK),
        ("10.1.2.3", "10.1.2.3", NO),
        ("a.test", "[127.0.0.1]", OK),
        ("a.test", "leaf", NO),
    ] {
        table.add(&format!("name {pattern} for host {host}"), refusal, move |it| {
            let names = [tagged(IP, &[127, 0, 0, 1]), tagged(DNS, pattern.as_bytes())];
            it.leaf.set(ALT_NAMES, false, sequence(&names));
            it.allowed_hostname = Some(host);
        });
    }
}

fn constraints(table: &mut Table) {
    const NAME_CONSTRAINTS: &str = "2.5.29.30";
    let value = |is_permitted: bool, base: Vec<u8>| {
        sequence(&[tagged(if is_permitted { 0xa0 } else { 0xa1 }, &sequence(&[base]))])
    };
    // `is_inside` is whether the constraint's subtree covers all of `name`, and `overlaps` whether
    // it covers any of it. They differ for a wildcard name.
    for (tag, subtree, name, is_inside, overlaps) in [
        (DNS, &b"b.test"[..], &b"b.test"[..], true, true),
        (DNS, b"b.test", b"A.B.test", true, true),
        (DNS, b"b.test", b"ab.test", false, false),
        (DNS, b".b.test", b"b.test", false, false),
        (DNS, b".b.test", b"*.b.test", true, true),
        (DNS, b"a.b.test", b"*.b.test", false, true),
        (DNS, b"", b"a.test", true, true),
        (IP, &[127, 0, 0, 0, 255, 0, 0, 0], &[127, 9, 9, 9], true, true),
        (IP, &[10, 0, 0, 0, 255, 0, 0, 0], &[11, 0, 0, 1], false, false),
        (EMAIL, b"b.test", b"a@b.test", true, true),
        (EMAIL, b"a@b.test", b"A@b.test", false, false),
        (URI, b".b.test", b"spiffe://a.b.test:1/x", true, true),
        (URI, b"b.test", b"spiffe://b.test@c.test/b.test", false, false),
    ] {
        for (verb, is_permitted, refusal) in [
            ("permits", true, if is_inside { OK } else { "do not permit" }),
            ("excludes", false, if overlaps { "exclude" } else { OK }),
        ] {
            let label = format!(
                "root {verb} '{}', leaf has {}",
                subtree.escape_ascii(),
                name.escape_ascii()
            );
            table.add(&label, refusal, move |it| {
                it.root.set(NAME_CONSTRAINTS, true, value(is_permitted, tagged(tag, subtree)));
                it.leaf.set(
                    ALT_NAMES,
                    false,
                    sequence(&[tagged(IP, &[127, 0, 0, 1]), tagged(tag, name)]),
                );
            });
        }
    }
    table.add("intermediate that does not permit localhost", "do not permit", move |it| {
        it.intermediate(0).set(NAME_CONSTRAINTS, false, value(true, tagged(DNS, b"test")));
    });
    table.add("root that excludes a name of an intermediate", "exclude", move |it| {
        it.root.set(NAME_CONSTRAINTS, true, value(false, tagged(DNS, b"test")));
        it.intermediate(0).set(ALT_NAMES, false, sequence(&[tagged(DNS, b"a.test")]));
    });
    table.add("name constraints and a URI without a host", "cannot be applied", move |it| {
        it.root.set(NAME_CONSTRAINTS, true, value(true, tagged(DNS, b"test")));
        it.leaf.set(ALT_NAMES, false, sequence(&[tagged(URI, b"urn:a:b")]));
    });
    let directory = || tagged(0xa4, &name(&[&[common_name(UTF8, b"other")]]));
    for (label, is_critical, base, refusal) in [
        ("critical directory", true, directory(), "unhandled critical extension"),
        ("plain directory", false, directory(), OK),
        ("gapped mask", true, tagged(IP, &[127, 0, 0, 0, 255, 0, 255, 0]), "is invalid"),
        ("trailing dot", true, tagged(DNS, b"localhost."), "is invalid"),
        ("missing", false, Vec::new(), "is invalid"),
    ] {
        table.add(&format!("root with a {label} name constraint"), refusal, move |it| {
            it.root.set(NAME_CONSTRAINTS, is_critical, value(true, base.clone()));
        });
    }
}
