//! How the tools print: as etcd's do.

use crate::go_text::escape_controls;

/// Sizes in powers of 1000, two digits.
pub fn human_bytes(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut units = ["B", "kB", "MB", "GB", "TB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    while value >= 999.5 {
        let Some(next) = units.next() else { break };
        (value, unit) = (value / 1000.0, next);
    }
    let digits = if unit != "B" && value < 9.95 { 1 } else { 0 };
    format!("{value:.digits$} {unit}")
}

/// Centred headers over cells that stand to the right.
pub fn table(names: &[&str], rows: &[Vec<String>]) -> String {
    let escaped = |row: &Vec<String>| row.iter().map(|cell| escape_controls(cell, &[])).collect();
    let rows: &Vec<Vec<String>> = &rows.iter().map(escaped).collect();
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([names[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..names.len()).map(width).collect();
    let line: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    let line = format!("{line}+\n");
    let headers = names.iter().zip(&widths).map(|(name, width)| format!("| {name:^width$} "));
    let mut out = format!("{line}{}|\n{line}", headers.collect::<String>());
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("| {cell:>width$} "));
        out.push_str(&format!("{}|\n", cells.collect::<String>()));
    }
    out + &line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        for (bytes, text) in
            [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (20_480, "20 kB"), (999_999, "1.0 MB")]
        {
            assert_eq!(human_bytes(bytes), text);
        }
    }

    #[test]
    fn tables_are_etcds() {
        let text = table(&["HASH", "REVISION"], &[vec!["fe01cf57".into(), "10".into()]]);
        let expected = "+----------+----------+\n|   HASH   | REVISION |\n+----------+----------+\n\
                        | fe01cf57 |       10 |\n+----------+----------+\n";
        assert_eq!(text, expected);
    }
}
