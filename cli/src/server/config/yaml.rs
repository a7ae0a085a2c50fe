//! Parses the first document of a YAML file into a tree, within fixed limits of time and memory.
//!
//! The dialect is etcd's: YAML 1.1 in UTF-8 or UTF-16, with merge keys. The last of duplicate keys
//! wins. Scalars are kept as text, because their type depends on the setting.

use base64::Engine as _;
use libyaml_safer::{EventData, ScalarStyle};
use std::collections::BTreeMap;
use std::panic;
use std::rc::Rc;

/// Maximum file size. For comparison, etcd's sample file is 4 kB, including its comments.
pub const FILE_BYTES_MAX: usize = 1 << 20;
const DEPTH_MAX: usize = 100;
/// Maximum number of nodes in a document with every alias expanded. `TEXT_BYTES_MAX` limits the
/// expanded document's text in the same way.
const NODES_MAX: usize = 50_000;
const TEXT_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a file that is retried with the YAML 1.2 parser after a YAML 1.1 syntax error.
/// The limit is low because that parser can use about 200 bytes of memory per input byte inside
/// `[...]` or `{...}`.
const YAML_1_2_BYTES_MAX: usize = 128 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum Node {
    Null,
    /// A scalar without quotes, which may be a number or a boolean.
    Plain(String),
    /// A scalar that is always a string, even if it looks like a number or a boolean.
    Text(String),
    List(Vec<Rc<Node>>),
    Map(BTreeMap<String, Rc<Node>>),
}

/// Parses a YAML file. Returns `Node::Null` if the file has no document.
pub fn parse(bytes: &[u8]) -> Result<Rc<Node>, String> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!("the file is larger than the limit of {FILE_BYTES_MAX} bytes"));
    }
    let text = decode(bytes)?;
    let outcome = match parse_1_1(&text) {
        // Retry as YAML 1.2, which allows some syntax that 1.1 does not, such as dots in anchor
        // names.
        Err(Error::Syntax(why)) if text.len() <= YAML_1_2_BYTES_MAX => {
            parse_1_2(&text).map_err(|_| Error::Syntax(why))
        }
        outcome => outcome,
    };
    outcome.map_err(|(Error::Syntax(why) | Error::Content(why))| why)
}

/// Decodes UTF-8 or UTF-16, depending on the byte order mark, and removes the mark.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = bytes.as_chunks();
        let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>());
        text.ok().filter(|_| odd.is_empty()).ok_or("the file is not valid UTF-16")
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            format!("byte {} is not valid UTF-8", error.utf8_error().valid_up_to())
        })?,
    };
    if text.contains('\0') {
        return Err("the file contains a NUL character: save it as UTF-8".into());
    }
    Ok(text.trim_start_matches('\u{feff}').to_string())
}

enum Error {
    Syntax(String),
    /// An error other than a syntax error, such as an exceeded size limit. The file is not retried
    /// with the YAML 1.2 parser, because that would not help.
    Content(String),
}

fn parse_1_1(text: &str) -> Result<Rc<Node>, Error> {
    // The parser panics on a tag that is followed by a comma (`[!a, b]`). Catch that panic, and
    // silence its message with an empty panic hook. The hook is global, but no other thread has
    // started yet, so it hides no other panic.
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let outcome = panic::catch_unwind(|| build_1_1(text));
    panic::set_hook(hook);
    outcome.unwrap_or_else(|_| Err(Error::Syntax("the file is not valid YAML".into())))
}

fn build_1_1(text: &str) -> Result<Rc<Node>, Error> {
    // The parser needs a line break after a block scalar, so append one if the file has no final
    // line break. If that line break ends up in a scalar's value, the code below removes it.
    let is_last_line_open = !text.rsplit('\n').next().unwrap_or_default().trim().is_empty();
    let input = format!("{text}{}", if text.ends_with('\n') { "" } else { "\n" });
    let mut parser = libyaml_safer::Parser::new();
    parser.set_input(input.as_bytes());
    let mut tree = Builder::default();
    loop {
        let event = parser.parse().map_err(|error| Error::Syntax(error.to_string()))?;
        match event.data {
            EventData::StreamStart { .. } | EventData::DocumentStart { .. } => {}
            EventData::DocumentEnd { .. } | EventData::StreamEnd => return Ok(tree.finish()),
            EventData::Alias { anchor } => tree.alias(&anchor)?,
            EventData::Scalar { anchor, tag, mut value, style, .. } => {
                let is_last = is_last_line_open && event.end_mark.index > text.len() as u64;
                if is_last && value.ends_with('\n') {
                    value.pop();
                }
                tree.scalar(anchor, tag.as_deref(), value, style == ScalarStyle::Plain)?;
            }
            EventData::SequenceStart { anchor, .. } => tree.open(anchor, false)?,
            EventData::MappingStart { anchor, .. } => tree.open(anchor, true)?,
            EventData::SequenceEnd | EventData::MappingEnd => tree.close()?,
        }
    }
}

fn parse_1_2(text: &str) -> Result<Rc<Node>, Error> {
    use yaml_rust2::parser::{Event, Parser};
    use yaml_rust2::scanner::TScalarStyle;
    let name = |anchor: usize| (anchor > 0).then(|| anchor.to_string());
    let (mut parser, mut tree) = (Parser::new_from_str(text), Builder::default());
    loop {
        match parser.next_token().map_err(|error| Error::Syntax(error.to_string()))?.0 {
            Event::Nothing | Event::StreamStart | Event::DocumentStart => {}
            Event::DocumentEnd | Event::StreamEnd => return Ok(tree.finish()),
            Event::Alias(anchor) => tree.alias(&anchor.to_string())?,
            Event::Scalar(value, style, anchor, tag) => {
                let tag = tag.map(|tag| tag.handle + &tag.suffix);
                tree.scalar(name(anchor), tag.as_deref(), value, style == TScalarStyle::Plain)?;
            }
            Event::SequenceStart(anchor, _) => tree.open(name(anchor), false)?,
            Event::MappingStart(anchor, _) => tree.open(name(anchor), true)?,
            Event::SequenceEnd | Event::MappingEnd => tree.close()?,
        }
    }
}

/// A node, with the size and depth that it would have with its aliases expanded.
#[derive(Clone)]
struct Measured {
    node: Rc<Node>,
    nodes: usize,
    bytes: usize,
    depth: usize,
}

/// A list or map whose end has not been read yet.
struct Open {
    anchor: Option<String>,
    is_map: bool,
    /// The children read so far. In a map, keys and values alternate.
    children: Vec<Measured>,
}

/// Builds the tree of nodes from parser events, without recursion. An alias is stored as a shared
/// reference to its anchor's node, but counts towards the size limits as if it were a full copy.
#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: BTreeMap<String, Measured>,
    root: Option<Rc<Node>>,
    nodes: usize,
    bytes: usize,
}

impl Builder {
    fn count(&mut self, nodes: usize, bytes: usize, depth: usize) -> Result<(), Error> {
        self.nodes += nodes;
        self.bytes += bytes;
        let exceeded = if self.open.len() + depth > DEPTH_MAX {
            format!("{DEPTH_MAX} levels of nesting")
        } else if self.nodes > NODES_MAX {
            format!("{NODES_MAX} keys and values (counted after expanding YAML aliases)")
        } else if self.bytes > TEXT_BYTES_MAX {
            format!("{TEXT_BYTES_MAX} bytes of text (counted after expanding YAML aliases)")
        } else {
            return Ok(());
        };
        Err(Error::Content(format!("the file exceeds the limit of {exceeded}")))
    }

    fn add(&mut self, anchor: Option<String>, value: Measured) {
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            Some(parent) => parent.children.push(value),
            None => self.root = Some(value.node),
        }
    }

    fn alias(&mut self, anchor: &str) -> Result<(), Error> {
        let unknown = || {
            Error::Content(format!(
                "the YAML alias *{anchor} is undefined at this point: the value with the anchor \
                 &{anchor} must end before the alias is used"
            ))
        };
        let value = self.anchors.get(anchor).ok_or_else(unknown)?.clone();
        self.count(value.nodes, value.bytes, value.depth)?;
        self.add(None, value);
        Ok(())
    }

    fn scalar(
        &mut self,
        anchor: Option<String>,
        tag: Option<&str>,
        text: String,
        is_plain: bool,
    ) -> Result<(), Error> {
        let bytes = text.len();
        self.count(1, bytes, 0)?;
        let is_null = matches!(&text[..], "" | "~" | "null" | "Null" | "NULL");
        let node = match tag.map(|tag| tag.strip_prefix("tag:yaml.org,2002:").unwrap_or("")) {
            None if is_plain && is_null => Node::Null,
            None if is_plain => Node::Plain(text),
            Some("null") if is_null => Node::Null,
            Some("int" | "float" | "bool" | "merge") => Node::Plain(text),
            Some("null") => {
                return Err(Error::Content(format!(
                    "the value {text} has the YAML tag !!null, but is not null: remove the tag"
                )));
            }
            Some("binary") => {
                let bytes =
                    base64::engine::general_purpose::STANDARD.decode(text.replace('\n', ""));
                let text = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok());
                let invalid = || {
                    Error::Content(
                        "a value with the YAML tag !!binary is not base64-encoded text".into(),
                    )
                };
                Node::Text(text.ok_or_else(invalid)?)
            }
            _ => Node::Text(text),
        };
        self.add(anchor, Measured { node: Rc::new(node), nodes: 1, bytes, depth: 0 });
        Ok(())
    }

    fn open(&mut self, anchor: Option<String>, is_map: bool) -> Result<(), Error> {
        self.count(1, 0, 1)?;
        self.open.push(Open { anchor, is_map, children: Vec::new() });
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        let Open { anchor, is_map, children } = self.open.pop().expect("the parser pairs events");
        let nodes = 1 + children.iter().map(|child| child.nodes).sum::<usize>();
        let bytes = children.iter().map(|child| child.bytes).sum();
        let depth = 1 + children.iter().map(|child| child.depth).max().unwrap_or(0);
        if children.iter().any(|child| matches!(&*child.node, Node::Plain(key) if key == "<<")) {
            // A merge key (`<<`) copies another map's entries into this map. Nested merges copy the
            // same entries repeatedly. To limit that work, count this map's contents towards the
            // size limits a second time.
            self.count(nodes, bytes, 0)?;
        }
        let children: Vec<Rc<Node>> = children.into_iter().map(|child| child.node).collect();
        let node = if is_map { Node::Map(map(&children)?) } else { Node::List(children) };
        self.add(anchor, Measured { node: Rc::new(node), nodes, bytes, depth });
        Ok(())
    }

    fn finish(self) -> Rc<Node> {
        self.root.unwrap_or_else(|| Rc::new(Node::Null))
    }
}

/// Builds a map from alternating keys and values. As in etcd, a merge key (`<<`) overrides the keys
/// before it. If it merges several maps, the first one takes priority.
fn map(children: &[Rc<Node>]) -> Result<BTreeMap<String, Rc<Node>>, Error> {
    let mut map = BTreeMap::new();
    for [key, value] in children.as_chunks().0 {
        match &**key {
            Node::Plain(key) if key == "<<" => {
                let sources = match &**value {
                    Node::List(sources) => sources,
                    _ => std::slice::from_ref(value),
                };
                for source in sources.iter().rev() {
                    match &**source {
                        Node::Map(source) => map.extend(source.clone()),
                        Node::Null => {}
                        _ => {
                            return Err(Error::Content(
                                "the YAML merge key << needs a map or a list of maps".into(),
                            ));
                        }
                    }
                }
            }
            Node::Plain(key) | Node::Text(key) => drop(map.insert(key.clone(), value.clone())),
            // This YAML key is a null, a list or a map, so it cannot be the name of a setting.
            // Store the entry under the key `""`, which matches no setting.
            _ => drop(map.insert(String::new(), value.clone())),
        }
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_raft::types::prng::Prng;

    fn value_of_a(text: &[u8]) -> String {
        let root = parse(text).expect("valid");
        let Node::Map(map) = &*root else { panic!("{root:?}") };
        let (Node::Plain(text) | Node::Text(text)) = &*map["a"] else { panic!("{root:?}") };
        text.clone()
    }

    #[test]
    fn encodings_and_both_versions_of_the_syntax() {
        for text in [
            &b"\xef\xbb\xbfa: x"[..],
            b"\xff\xfea\0:\0 \0x\0",
            b"\xfe\xff\0a\0:\0 \0x",
            b"a:\tx\r\n",
            b"a: y\na: x",
            b"a: |\n  x",
            b"a: y\n<<: [{a: x}, {a: z}]",
            b"b: &c.d x\na: *c.d",
            b"b: [!c, d]\na: x",
            b"a: x\n---\n[",
        ] {
            assert_eq!(value_of_a(text), "x", "{}", text.escape_ascii());
        }
        assert_eq!(value_of_a(b"a: |\n  x\n# end"), "x\n");
    }

    #[test]
    fn each_limit_is_named() {
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(50));
        let mut aliases = "a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_string();
        let mut chain = "a0: &a0 x\n".to_string();
        for level in 1..150 {
            let below = format!("*a{},", level - 1);
            aliases += &format!("a{level}: &a{level} [{}]\n", below.repeat(9));
            chain += &format!("a{level}: &a{level} [{below}]\n");
        }
        for (text, limit) in [
            ("#".repeat(FILE_BYTES_MAX + 1), "1048576 bytes"),
            ("- ".repeat(10_000), "100 levels"),
            ("[".repeat(10_000), "100 levels"),
            (chain, "100 levels"),
            (aliases, "50000 keys"),
            (long, "4194304 bytes"),
        ] {
            let error = parse(text.as_bytes()).expect_err(limit);
            assert!(error.contains(limit), "{error}");
        }
    }

    #[test]
    fn no_text_panics() {
        let parts: Vec<&str> =
            "a|: |\n| |- |[|]|{|}|,|&a |*a|!|!!int |\"|'|\\|>|#|? |<<|%|---|\t|é"
                .split('|')
                .collect();
        let mut prng = Prng::new(1);
        for _ in 0..5_000 {
            let length = prng.below(10);
            let text: String =
                (0..length).map(|_| parts[prng.below(parts.len() as u64) as usize]).collect();
            assert!(parse(text.as_bytes()).err().is_none_or(|why| !why.is_empty()), "{text:?}");
        }
    }
}
