//! Parses the list of mutants (deliberate bugs), and inserts them into the source.
//!
//! Each mutant has a `find` text, which is the code that it replaces. That text must occur exactly
//! once in its file, ignoring whitespace. The texts of two mutants must not overlap, because all
//! mutants go into one copy of the source tree, each behind a run-time switch.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;
use std::path::Path;

/// The mutants that were chosen to test the simulator's checks.
pub const LISTED: &str = "list.txt";
/// The mutants that were written without knowledge of those checks.
pub const BLIND: &str = "blind.txt";
/// Like `BLIND`, but each is a race or a wrong order.
pub const RACES: &str = "races.txt";
/// Like `BLIND`, but half only slow down or fail requests, and half are in rarely used code.
pub const SERVICE: &str = "service.txt";
/// Like `BLIND`, but most do harm only together with a second event.
pub const CONJUNCTIONS: &str = "conjunctions.txt";
/// Each adds a round trip or a sync to a request.
pub const COSTS: &str = "costs.txt";
/// The faults that real processes have shown before the simulator did.
pub const REGRESSIONS: &str = "regressions.txt";
/// The lists that `compare` can measure.
pub const COMPARED: [&str; 6] = [BLIND, RACES, SERVICE, CONJUNCTIONS, COSTS, REGRESSIONS];

/// One deliberate bug, from a list or from `generate`.
#[derive(Clone, Debug, Default)]
pub struct Mutant {
    pub name: String,
    pub area: String,
    pub file: String,
    pub find: String,
    /// The bytes of the file to replace. Generated mutants have this instead of `find`.
    pub at: Option<Range<usize>>,
    pub replace: String,
    pub why: String,
    /// The invariants that should detect the mutant.
    pub by: String,
    /// Empty unless the simulator cannot detect this mutant. It then says which capability the
    /// simulator lacks.
    pub lacks: String,
    /// Empty unless the mutant changes no behaviour. It then says why.
    pub equivalent: String,
}

impl Mutant {
    /// Returns the number by which `switch.rs` knows this mutant.
    pub fn id(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write(self.name.as_bytes());
        hasher.finish()
    }

    /// Returns whether two generated mutants change the same code.
    pub fn overlaps(&self, other: &Mutant) -> bool {
        let (Some(a), Some(b)) = (&self.at, &other.at) else { return false };
        self.file == other.file && a.start <= b.end && b.start <= a.end
    }
}

/// Reads the list `file`.
pub fn read(root: &Path, file: &str) -> Result<Vec<Mutant>, String> {
    let text = crate::read(&root.join("sim/mutants").join(file))?;
    parse(&text).map_err(|error| format!("{file}: {error}"))
}

pub fn check_names(mutants: &[Mutant], names: &[String]) -> Result<(), String> {
    match names.iter().find(|name| mutants.iter().all(|it| it.name != **name)) {
        Some(name) => Err(format!("no mutant of this run is named {name}")),
        None => Ok(()),
    }
}

/// An error names the line or the mutant.
fn parse(text: &str) -> Result<Vec<Mutant>, String> {
    let mut mutants: Vec<Mutant> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let wrong = |what: &str| format!("line {}: {what}", number + 1);
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let (word, rest) =
            line.split_once(' ').ok_or_else(|| wrong("expected a keyword and a text"))?;
        if word == "mutant" {
            mutants.push(Mutant { name: rest.to_string(), ..Mutant::default() });
            continue;
        }
        let mutant = mutants.last_mut().ok_or_else(|| wrong("expected a `mutant` line first"))?;
        let field = match word {
            "area" => &mut mutant.area,
            "file" => &mut mutant.file,
            "-" => &mut mutant.find,
            "+" => &mut mutant.replace,
            "why" => &mut mutant.why,
            "by" => &mut mutant.by,
            "lacks" => &mut mutant.lacks,
            "equivalent" => &mut mutant.equivalent,
            _ => return Err(wrong("unknown keyword")),
        };
        if !field.is_empty() {
            field.push('\n');
        }
        field.push_str(rest);
    }
    for mutant in &mutants {
        let Mutant { name, area, file, find, replace, why, .. } = mutant;
        if [area, file, find, why].iter().any(|field| field.is_empty()) {
            return Err(format!("{name}: a field is missing"));
        }
        if !replace.contains("MUTANT") {
            return Err(format!("{name}: the replacement does not mention MUTANT"));
        }
        if mutants.iter().filter(|other| other.name == *name).count() > 1 {
            return Err(format!("{name}: two mutants have this name"));
        }
    }
    Ok(mutants)
}

pub fn by_file(mutants: &[Mutant]) -> BTreeMap<&str, Vec<&Mutant>> {
    let mut files: BTreeMap<&str, Vec<&Mutant>> = BTreeMap::new();
    for mutant in mutants {
        files.entry(&mutant.file).or_default().push(mutant);
    }
    files
}

/// A source text with mutants, and the place of each mutant in it.
type Mutated<'a> = (String, Vec<(Range<usize>, &'a Mutant)>);

/// Returns `source` with all of `mutants` inserted.
pub fn insert_mutants<'a>(source: &str, mutants: &[&'a Mutant]) -> Result<Mutated<'a>, String> {
    let places = mutants.iter().map(|mutant| Ok((place(source, mutant)?, *mutant)));
    let mut places = places.collect::<Result<Vec<_>, String>>()?;
    places.sort_by_key(|(at, _)| (at.start, at.end));
    let (mut text, mut copied) = (String::new(), 0);
    for (at, mutant) in &mut places {
        if at.start < copied {
            return Err(format!("two mutants share the text {:?}", &source[at.clone()]));
        }
        let switch = format!(
            "({{ use std::sync::atomic::AtomicBool; \
             static REACHED: AtomicBool = AtomicBool::new(false); \
             quorate_raft::mutant::is_active({}, &REACHED) }})",
            mutant.id()
        );
        text += &source[copied..at.start];
        let start = text.len();
        text += &mutant.replace.replace("MUTANT", &switch);
        (copied, *at) = (at.end, start..text.len());
    }
    Ok((text + &source[copied..], places))
}

fn place(source: &str, mutant: &Mutant) -> Result<Range<usize>, String> {
    if let Some(at) = &mutant.at {
        return Ok(at.clone());
    }
    let Mutant { name, file, find, .. } = mutant;
    let visible = |text: &str| -> Vec<(usize, char)> {
        text.char_indices().filter(|(_, letter)| !letter.is_whitespace()).collect()
    };
    let (letters, wanted) = (visible(source), visible(find));
    let is_here = |here: &&[(usize, char)]| here.iter().zip(&wanted).all(|(a, b)| a.1 == b.1);
    let mut found = letters.windows(wanted.len()).filter(is_here);
    match (found.next(), found.next()) {
        (Some(here), None) => {
            let (last, letter) = here[here.len() - 1];
            Ok(here[0].0..last + letter.len_utf8())
        }
        (None, _) => Err(format!("{name}: {file} does not contain: {find}")),
        (Some(_), Some(_)) => {
            Err(format!("{name}: {file} contains more than one occurrence of: {find}"))
        }
    }
}
