//! Gives each member one name in a report: `member 0`, after its number in the simulation.
//!
//! The product knows only IDs, which it prints as `NodeId(256)`, as `100` or in decimal. They are
//! replaced in the finished text. In a new message, write an ID as `member {id}` or `{id:?}`.

use quorate_engine::types::NodeId;

/// An ID from this value on is recognized anywhere, because no other number equals it by chance.
const LONG_ID_MIN: u64 = 1 << 32;

/// The phrases in which a short ID (`@`) is not an index or a count. `*` stands for any word.
const PHRASES: &[&str] = &[
    "member @",
    "members @",
    "members * and @",
    "peer @",
    "leader @",
    "vote @",
    "vote for @",
    "vote to @",
    "refuses @",
    "replica on @",
    "directory of @",
    "@ sent",
    "@ was wiped",
    "@ has no state",
    // Raft's notes.
    "append of @",
    "probing @",
    "replicating to @",
    "transfer to @",
    "term * from @",
    "bad * from @",
    "of @ ignored",
    "@ not served",
    "@ is transferring",
    "@ has lost",
    "@ needs a snapshot",
];

/// The number of the member that each ID belongs to.
#[derive(Clone, Debug, Default)]
pub struct MemberNames(Vec<(NodeId, usize)>);

impl MemberNames {
    /// Numbers the members by their position in `ids`.
    pub fn of(ids: &[NodeId]) -> MemberNames {
        MemberNames(ids.iter().copied().zip(0..).collect())
    }

    /// Records that member `m` now has `id`. Its earlier IDs are marked as former from then on.
    pub fn add(&mut self, id: NodeId, m: usize) {
        self.0.retain(|it| it.0 != id);
        self.0.push((id, m));
    }

    /// Returns the name of `id` without the word "member".
    pub(super) fn number(&self, id: NodeId) -> Option<String> {
        let at = self.0.iter().position(|it| it.0 == id)?;
        let m = self.0[at].1;
        let is_former = self.0[at + 1..].iter().any(|it| it.1 == m);
        Some(if is_former { format!("{m} (former)") } else { m.to_string() })
    }

    /// Replaces the members' IDs in `text` with their names.
    pub fn apply(&self, text: &str) -> String {
        let (mut out, mut rest) = (String::new(), text);
        while let Some(start) = rest.find(char::is_alphanumeric) {
            out += &rest[..start];
            rest = &rest[start..];
            let before = &text[..text.len() - rest.len()];
            let end = rest.find(|it: char| !it.is_alphanumeric()).unwrap_or(rest.len());
            let (word, after) = rest.split_at(end);
            let found =
                debug_id(rest).or_else(|| Some((self.bare_id(before, word, after)?, after)));
            let name = found.and_then(|(id, after)| Some((self.name(before, id)?, after)));
            out += name.as_ref().map_or(word, |it| &it.0);
            rest = name.map_or(after, |it| it.1);
        }
        out + rest
    }

    fn name(&self, before: &str, id: NodeId) -> Option<String> {
        match self.number(id) {
            Some(m) if before.ends_with("member ") || before.ends_with("members ") => Some(m),
            Some(m) => Some(format!("member {m}")),
            // `NodeId(0)` would be mistaken for member 0.
            None if id.is_none() => Some("none".to_owned()),
            None => (id.0 >= LONG_ID_MIN).then(|| id.to_string()),
        }
    }

    fn bare_id(&self, before: &str, word: &str, after: &str) -> Option<NodeId> {
        if word == "0" && before.ends_with(" vote ") {
            return Some(NodeId::NONE);
        }
        let (hex, decimal) = (u64::from_str_radix(word, 16).ok(), word.parse().ok());
        self.0.iter().map(|it| it.0).find(|id| match id.0 {
            LONG_ID_MIN.. => [hex, decimal].contains(&Some(id.0)),
            _ => hex == Some(id.0) && PHRASES.iter().any(|it| is_phrase(it, before, after)),
        })
    }
}

/// Parses the `Debug` text of an ID at the start of `text`, and returns what follows it.
fn debug_id(text: &str) -> Option<(NodeId, &str)> {
    let (number, after) = text.strip_prefix("NodeId(")?.split_once(')')?;
    Some((NodeId(number.trim_matches([' ', '\n', ',']).parse().ok()?), after))
}

fn is_phrase(phrase: &str, before: &str, after: &str) -> bool {
    let (head, tail) = phrase.split_once('@').expect("every phrase has an ID");
    let mut words = before.rsplit([' ', '(', '-']);
    after.starts_with(tail)
        && head.rsplit(' ').all(|wanted| words.next().is_some_and(|it| [it, "*"].contains(&wanted)))
}
