//! Parses the list of mutants (deliberate bugs), and inserts them into the source.
//!
//! Each mutant has a `find` text, which is the code that it replaces. That text must occur exactly
//! once in its file, ignoring whitespace. The texts of two mutants must not overlap, because all
//! mutants go into one copy of the source tree, each behind a run-time switch.

use std::collections::BTreeMap;
use std::ops::Range;

/// One deliberate bug, as `list.txt` describes it.
#[derive(Clone, Debug, Default)]
pub struct Mutant {
    pub name: String,
    pub area: String,
    pub file: String,
    pub find: String,
    pub replace: String,
    pub why: String,
    /// The invariants that should detect the mutant.
    pub by: String,
    /// Empty unless the simulator cannot detect this mutant. It then says which capability the
    /// simulator lacks.
    pub lacks: String,
}

/// Parses the text of `list.txt`. An error names the line or the mutant.
pub fn parse(text: &str) -> Result<Vec<Mutant>, String> {
    let mut mutants: Vec<Mutant> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let wrong = |what: &str| format!("list.txt, line {}: {what}", number + 1);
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
            _ => return Err(wrong("unknown keyword")),
        };
        if !field.is_empty() {
            field.push('\n');
        }
        field.push_str(rest);
    }
    for mutant in &mutants {
        let Mutant { name, area, file, find, replace, why, by, .. } = mutant;
        if [area, file, find, why, by].iter().any(|field| field.is_empty()) {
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

/// Groups the mutants by source file. Each comes with its index in `mutants`, by which the inserted
/// code tests whether that mutant is active.
pub fn by_file(mutants: &[Mutant]) -> BTreeMap<&str, Vec<(usize, &Mutant)>> {
    let mut files: BTreeMap<&str, Vec<(usize, &Mutant)>> = BTreeMap::new();
    for (number, mutant) in mutants.iter().enumerate() {
        files.entry(&mutant.file).or_default().push((number, mutant));
    }
    files
}

/// Returns `source` with all of `mutants` inserted.
pub fn insert_mutants(source: &str, mutants: &[(usize, &Mutant)]) -> Result<String, String> {
    let mut places: Vec<(Range<usize>, String)> = Vec::new();
    for (number, mutant) in mutants {
        let at = place(source, mutant)?;
        let switch = format!("quorate_raft::mutant::on({number})");
        places.push((at, mutant.replace.replace("MUTANT", &switch)));
    }
    places.sort_by_key(|(at, _)| at.start);
    if let Some(pair) = places.windows(2).find(|pair| pair[0].0.end > pair[1].0.start) {
        return Err(format!("two mutants share the text {:?}", &source[pair[1].0.clone()]));
    }
    let mut mutated = source.to_string();
    for (at, text) in places.into_iter().rev() {
        mutated.replace_range(at, &text);
    }
    Ok(mutated)
}

fn place(source: &str, mutant: &Mutant) -> Result<Range<usize>, String> {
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

/// Returns the source of the `mutant` module that is added to the copied source tree. It reads the
/// active mutant from the environment once.
pub fn switch_module(mutants: &[Mutant]) -> String {
    let names: Vec<&str> = mutants.iter().map(|mutant| mutant.name.as_str()).collect();
    format!(
        "use std::sync::LazyLock;\n\
         const NAMES: [&str; {}] = {names:?};\n\
         static ON: LazyLock<usize> = LazyLock::new(|| {{\n\
             let wanted = std::env::var(\"MUTANT\").unwrap_or_default();\n\
             NAMES.iter().position(|name| *name == wanted).unwrap_or(usize::MAX)\n\
         }});\n\
         #[inline]\n\
         pub fn on(number: usize) -> bool {{\n\
             *ON == number\n\
         }}\n",
        names.len()
    )
}
