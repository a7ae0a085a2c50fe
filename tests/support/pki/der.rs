//! A DER writer that validates nothing, so that it can write invalid certificates too.

pub const UTF8: u8 = 0x0c;

pub fn tagged(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = match u16::try_from(contents.len()).expect("a small value").to_be_bytes() {
        [0, low @ ..0x80] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], contents].concat()
}

pub fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    tagged(0x30, &elements.concat())
}

/// Encodes an INTEGER from its two's-complement `bytes`.
pub fn integer(bytes: &[u8]) -> Vec<u8> {
    tagged(2, bytes)
}

pub fn boolean(value: bool) -> Vec<u8> {
    tagged(1, &[if value { 0xff } else { 0 }])
}

pub fn oid(dotted: &str) -> Vec<u8> {
    let mut arcs: Vec<u128> = dotted.split('.').map(|arc| arc.parse().expect("an arc")).collect();
    arcs[1] += 40 * arcs[0];
    let mut bytes = Vec::new();
    for arc in &arcs[1..] {
        let high = (1..19).rev().map(|group| arc >> (7 * group)).filter(|rest| *rest != 0);
        bytes.extend(high.map(|rest| rest as u8 | 0x80));
        bytes.push(*arc as u8 & 0x7f);
    }
    tagged(6, &bytes)
}

pub fn attribute(id: &str, tag: u8, value: &[u8]) -> Vec<u8> {
    sequence(&[oid(id), tagged(tag, value)])
}

pub fn common_name(tag: u8, value: &[u8]) -> Vec<u8> {
    attribute("2.5.4.3", tag, value)
}

/// Encodes an X.509 distinguished name. Each element of `sets` is one of its components, given as a
/// set of encoded attributes.
pub fn name(sets: &[&[Vec<u8>]]) -> Vec<u8> {
    sequence(&sets.iter().map(|set| tagged(0x31, &set.concat())).collect::<Vec<_>>())
}

/// The encoded elements of a constructed value.
pub fn children(der: &[u8]) -> Vec<Vec<u8>> {
    let (mut rest, mut all) = (contents(der), Vec::new());
    while !rest.is_empty() {
        let (element, tail) = rest.split_at(tagged(0, contents(rest)).len());
        all.push(element.to_vec());
        rest = tail;
    }
    all
}

/// The contents of the value that `der` begins with.
pub fn contents(der: &[u8]) -> &[u8] {
    match der[1] {
        0x81 => &der[3..][..usize::from(der[2])],
        0x82 => &der[4..][..usize::from(u16::from_be_bytes([der[2], der[3]]))],
        length => &der[2..][..usize::from(length)],
    }
}
