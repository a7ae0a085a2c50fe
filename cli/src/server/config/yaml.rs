//! Parses the first document of a YAML file into a tree, within fixed limits of time and memory.
//!
//! The dialect is etcd's: YAML 1.1 in UTF-8 or UTF-16, with merge keys. The last of duplicate keys
//! wins. Scalars are kept as text, because their type depends on the setting.

mod events;

use base64::Engine as _;
use events::{Event, Parser};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum file size. For comparison, etcd's sample file is 4 kB, including its comments.
pub const FILE_BYTES_MAX: usize = 1 << 20;
const DEPTH_MAX: usize = 100;
/// Maximum number of nodes in a document with every alias expanded. `TEXT_BYTES_MAX` limits the
/// expanded document's text in the same way.
const NODES_MAX: usize = 50_000;
const TEXT_BYTES_MAX: usize = 4 << 20;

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

    // A byte order mark overrides UTF-8, and is removed.
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        return Err(format!("the file is not valid {}: save it as UTF-8", encoding.name()));
    }
    // The usual cause is UTF-16 without a byte order mark.
    if text.contains('\0') {
        return Err("the file contains a NUL character: save it as UTF-8".into());
    }

    let text: String = text.split_inclusive(['\n', '\r']).map(tidied).collect();
    let mut parser = Parser::new(&text);
    let mut tree = Builder::default();
    loop {
        match parser.next_event()? {
            Event::Start => {}
            Event::Scalar { anchor, tag, text, is_plain } => {
                tree.scalar(anchor, tag.as_deref(), text, is_plain)?;
            }
            Event::Alias { anchor } => tree.alias(&anchor)?,
            Event::Open { anchor, is_map } => tree.open(anchor, is_map)?,
            Event::Close => tree.close()?,
            Event::End => return Ok(tree.finish()),
        }
    }
}

/// Rids a line of the invisible characters that libyaml refuses although they mean nothing: tabs in
/// a blank line, before a comment or after a list's dash, and control characters in a comment line.
fn tidied(line: &str) -> String {
    let content = line.trim_start_matches([' ', '\t']);
    let indentation = &line[..line.len() - content.len()];

    if content.is_empty() || content.starts_with(['#', '\r', '\n']) {
        let is_refused = |c: char| c.is_control() && !matches!(c, '\t' | '\r' | '\n' | '\u{85}');
        return indentation.replace('\t', "") + &content.replace(is_refused, "");
    }

    // A tab that indents a setting remains an error, because its width is unknown.
    let value = content.trim_start_matches(['-', ' ', '\t']);
    let dashes = content[..content.len() - value.len()].replace('\t', " ");
    format!("{indentation}{dashes}{value}")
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
    fn count(&mut self, nodes: usize, bytes: usize, depth: usize) -> Result<(), String> {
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
        Err(format!("the file exceeds the limit of {exceeded}"))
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

    fn alias(&mut self, anchor: &str) -> Result<(), String> {
        let unknown = || {
            format!(
                "the YAML alias *{anchor} is undefined at this point: the value with the anchor \
                 &{anchor} must end before the alias is used"
            )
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
    ) -> Result<(), String> {
        let bytes = text.len();
        self.count(1, bytes, 0)?;

        let is_null = matches!(&text[..], "" | "~" | "null" | "Null" | "NULL");
        let node = match tag.map(|tag| tag.strip_prefix("tag:yaml.org,2002:").unwrap_or("")) {
            None if is_plain && is_null => Node::Null,
            None if is_plain => Node::Plain(text),
            Some("null") if is_null => Node::Null,
            Some("int" | "float" | "bool" | "merge") => Node::Plain(text),
            Some("null") => {
                return Err(format!(
                    "the value {text} has the YAML tag !!null, but is not null: remove the tag"
                ));
            }
            Some("binary") => {
                let bytes =
                    base64::engine::general_purpose::STANDARD.decode(text.replace('\n', ""));
                let text = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok());
                let why = "a value with the YAML tag !!binary is not base64-encoded text";
                Node::Text(text.ok_or(why)?)
            }
            _ => Node::Text(text),
        };

        self.add(anchor, Measured { node: Rc::new(node), nodes: 1, bytes, depth: 0 });
        Ok(())
    }

    fn open(&mut self, anchor: Option<String>, is_map: bool) -> Result<(), String> {
        self.count(1, 0, 1)?;
        self.open.push(Open { anchor, is_map, children: Vec::new() });
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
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
fn map(children: &[Rc<Node>]) -> Result<BTreeMap<String, Rc<Node>>, String> {
    let mut map = BTreeMap::new();
    for [key, value] in children.as_chunks().0 {
        match &**key {
            Node::Plain(key) if key == "<<" => merge(&mut map, value)?,
            Node::Plain(key) | Node::Text(key) => drop(map.insert(key.clone(), value.clone())),
            // This YAML key is a null, a list or a map, so it cannot be the name of a setting.
            // Store the entry under the key `""`, which matches no setting.
            _ => drop(map.insert(String::new(), value.clone())),
        }
    }
    Ok(map)
}

fn merge(map: &mut BTreeMap<String, Rc<Node>>, value: &Rc<Node>) -> Result<(), String> {
    let sources = match &**value {
        Node::List(sources) => sources,
        _ => std::slice::from_ref(value),
    };

    for source in sources.iter().rev() {
        match &**source {
            Node::Map(source) => map.extend(source.clone()),
            Node::Null => {}
            _ => return Err("the YAML merge key << needs a map or a list of maps".into()),
        }
    }
    Ok(())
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
    fn files_are_read_as_people_save_them() {
        for text in [
            &b"\xef\xbb\xbfa: x"[..],
            b"\xff\xfea\0:\0 \0x\0",
            b"\xfe\xff\0a\0:\0 \0x",
            b"a:\tx\r\n",
            b"a: y\na: x",
            b"a: |\n  x",
            b"a: y\n<<: [{a: x}, {a: z}]",
            b"b: &c-d x\na: *c-d",
            b"a: 'x'#comment",
            b"a: x\r\n\t\r\n\t# comment\r\nb: y",
            b"b:\n-\ty\na: x",
            b"b: [\n\ty,\n]\na: x",
            b"{\n\t\"a\":\t\"x\"\n}",
            b"# \x1b\ra: x",
            b"b: [!c, d]\na: x",
            b"a: x\n---\n[",
        ] {
            assert_eq!(value_of_a(text), "x", "{}", text.escape_ascii());
        }
        assert_eq!(value_of_a(b"a: |\n  x\n# end"), "x\n");
    }

    #[test]
    fn an_error_names_its_cause() {
        for (text, cause) in [
            (&b"a: \xe9"[..], "not valid UTF-8"),
            (b"\xff\xfea\0:", "not valid UTF-16LE"),
            (b"a\0:\0 \0x\0", "NUL character"),
            (b"a: x\nb: \x1b", "line 2: control characters"),
            (b"a:\n\tb: x", "line 2 column 1"),
            (b"a: \"x\\", "line 1 column"),
            (b"a: &b.c x", "while scanning an anchor"),
            (b"a: &b [*b]", "*b is undefined"),
        ] {
            let error = parse(text).expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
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
